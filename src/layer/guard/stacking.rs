//! Stacked layers: an inner layer adds its rules to the outer layer's run.

use std::{
    any::Any,
    mem::discriminant,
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
    observe::{self, Event},
    options::SetUp,
    run::{Attempt, OuterRun, ResponseKind},
};

impl Shared {
    /// Returns what [`Attempt::layer`] holds for the runs of this layer.
    pub(crate) fn as_outer(self: &Arc<Self>) -> Weak<dyn Any + Send + Sync> {
        Arc::<Self>::downgrade(self)
    }

    /// Returns whether a request in which this layer finds no key still needs its rules, because an outer layer has
    /// one.
    pub(crate) fn tightens_without_key(&self, method: &str, path: &str, outer: &Attempt) -> bool {
        let is_guarded = self.rules.methods.iter().any(|guarded| guarded == method) && !self.rules.exempts(path);
        is_guarded && OuterRun::weaker_than(&self.engine, outer).is_some()
    }

    /// Returns whether this layer handles a request only to add its rules to an outer run. In that case, it neither
    /// reads nor authenticates the request.
    #[inline]
    pub(crate) fn only_tightens(&self, head: &request::Parts) -> bool {
        head.extensions.get::<Attempt>().is_some()
            && !self.rules.guards(head.method.as_str(), head.uri.path(), |name| has(&head.headers, name))
    }

    /// Returns the run of an outer layer that needs the rules of this one, and logs the options that cannot apply to
    /// it.
    pub(crate) fn outer_run(&self, attempt: Option<&Attempt>, has_record: bool) -> Option<OuterRun> {
        self.warn_of_ignored_options(attempt?, has_record);
        OuterRun::weaker_than(&self.engine, attempt?)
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

    fn warn_of_ignored_options(&self, attempt: &Attempt, has_record: bool) {
        let outer = || attempt.layer.as_ref()?.upgrade()?.downcast::<Self>().ok();
        if self.has_met_outer.get().is_none()
            && let Some(outer) = outer().filter(|_| attempt.has_own_key())
            && self.has_met_outer.set(()).is_ok()
        {
            let ignored = self.ignored_within(&outer, has_record);
            if !ignored.is_empty() {
                observe::emit(&Event::OptionsIgnored(&ignored.join(", ")));
            }
        }
    }

    /// Returns the options that the user has set for this layer, and that only the owner of a record can apply in full.
    fn ignored_within(&self, outer: &Self, has_record: bool) -> Vec<&'static str> {
        let (set, own, other) = (&self.options.run, &self.engine.policy, &outer.engine.policy);
        let replaceable = [&self.options.own, &self.options.before_preset];
        let is_resumable = set.set_up == SetUp::Resumable;
        // The recovery scan of this layer reads only its own store.
        let is_scanned = has_record || Arc::ptr_eq(&self.engine.store, &outer.engine.store);
        let recovers = is_resumable && is_scanned || own.is_recovered_by(other);
        let has_permits = |own| other.max_runs.as_ref().is_some_and(|other| Arc::ptr_eq(own, other));
        let fingerprint = |layer: &Self| format!("{:?}", layer.rules.fingerprint);
        let options = [
            ("recommended", set.set_up == SetUp::Recommended && !outer.rules.resumes_after_failure),
            ("transactional", self.engine.transactions.is_some() && outer.engine.transactions.is_none()),
            ("lease", set.lease.is_some() && own.lease != other.lease),
            ("retention", replaceable.iter().any(|set| set.retention.is_some()) && own.retention != other.retention),
            (
                "on_abandoned",
                set.on_abandoned.is_some() && discriminant(&own.abandoned) != discriminant(&other.abandoned),
            ),
            ("on_outage", set.on_outage.is_some() && own.outage != other.outage),
            ("wait", set.wait.is_some() && own.wait != other.wait),
            ("max_waiters", set.max_waiters.is_some() && own.max_waiters != other.max_waiters),
            ("max_runs", !own.max_runs.as_ref().is_none_or(has_permits)),
            ("max_steps", set.max_steps.is_some() && own.max_steps != other.max_steps),
            ("run_timeout", set.run_timeout.is_some() && own.run_timeout != other.run_timeout),
            ("response_limit", set.response_limit.is_some() && own.response_limit != other.response_limit),
            ("never_replay", self.rules.never_replay.iter().any(|name| !outer.rules.never_replay.contains(name))),
            ("outcome", self.rules.outcome.is_some() && outer.rules.outcome.is_none()),
            (
                "fingerprint",
                replaceable.iter().any(|set| !set.fingerprints.is_empty()) && fingerprint(self) != fingerprint(outer),
            ),
            ("repeat_steps_for", !is_resumable && own.repeat_steps_for < other.repeat_steps_for),
            ("recover_from or recover", !recovers),
        ];
        options.into_iter().filter_map(|(name, is_ignored)| is_ignored.then_some(name)).collect()
    }
}
