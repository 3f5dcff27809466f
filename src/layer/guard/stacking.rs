//! Stacked layers: an inner layer adds its rules to the outer layer's run.

mod ignored_options;

use std::{
    any::Any,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use http::{Response, request, response};

use crate::{
    layer::{
        config::shared::Shared,
        framing::{frame, has},
        outcome::Outcome,
        response::{
            classify::response_kind,
            rejection::{OtherRun, RequestInfo},
        },
    },
    run::{Attempt, OuterRun, ResponseKind},
};

/// Where an outer layer's claim for a request is stored, as far as this layer knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OuterClaim {
    /// This layer's own claim has found it.
    InThisStore,
    /// This layer's own claim has acquired another record.
    Separate,
    /// This layer has sent no claim.
    Unknown,
}

impl Shared {
    /// Returns what [`Attempt::layer`] holds for the runs of this layer.
    pub(crate) fn as_outer(self: &Arc<Self>) -> Weak<dyn Any + Send + Sync> {
        Arc::<Self>::downgrade(self)
    }

    /// Returns whether a request in which this layer finds no key still needs its rules, because an outer layer has
    /// one. Also logs the options that cannot apply to it.
    pub(crate) fn tightens_without_key(&self, method: &str, path: &str, outer: &Attempt) -> bool {
        let is_guarded = self.rules.methods.iter().any(|guarded| guarded == method) && !self.rules.exempts(path);
        if is_guarded {
            self.warn_of_ignored_options(outer, OuterClaim::Unknown);
        }
        is_guarded && OuterRun::weaker_than(&self.engine, outer).is_some()
    }

    /// Returns whether this layer handles a request only to add its rules to an outer run. In that case, it neither
    /// reads nor authenticates the request.
    #[inline]
    pub(crate) fn defers_to_outer_layer(&self, head: &request::Parts) -> bool {
        head.extensions.get::<Attempt>().is_some()
            && !self.rules.guards(head.method.as_str(), head.uri.path(), |name| has(&head.headers, name))
    }

    /// Returns the run of an outer layer that needs the rules of this one, and logs the options that cannot apply to
    /// it.
    pub(super) fn outer_run(&self, attempt: Option<&Attempt>, outer_claim: OuterClaim) -> Option<OuterRun> {
        self.engine.note_outer_layer(attempt?);
        self.warn_of_ignored_options(attempt?, outer_claim);
        OuterRun::weaker_than(&self.engine, attempt?)
    }

    /// Logs the options that an outer layer defeats, although this layer has a record of its own.
    pub(super) fn check_outer_layer(&self, head: &request::Parts) {
        head.extensions.get().inspect(|outer| self.warn_of_ignored_options(outer, OuterClaim::Separate));
    }

    /// Adds the rules of this layer to the outer run. Returns a response if the handler must not be called.
    pub(crate) async fn tighten(&self, outer: &OuterRun, info: RequestInfo) -> Option<Response<Bytes>> {
        let (mut head, data) = match outer.tighten(&self.engine).await {
            Ok(asked) => asked?.into_parts(),
            Err((rejection, _)) => {
                let mut response = self.rejection_response(&rejection, info, OtherRun::default());
                response.extensions_mut().insert(Outcome::NothingDone);
                return Some(response);
            }
        };
        head.extensions.insert(Outcome::Done);
        outer.accept(ResponseKind::StatedError);
        let data = frame(&mut head, data, info.is_head);
        Some(Response::from_parts(head, data))
    }

    /// Reports the result directly to the outer run, because middleware between the layers may replace the response.
    pub(crate) async fn report_to(&self, outer: &OuterRun, head: &mut response::Parts) {
        if self.rules.unstored_by_head(head, outer.progress().await).is_none() {
            outer.accept(response_kind(head, None));
        }
    }
}
