//! A resumable layer inside another layer, which tightens the rules of the outer run.
//!
//! The outer run keeps its record and its fingerprint, so its steps get the same keys as with the outer layer alone.
//!
//! The steps follow `RunContext::policy`, to which the inner layer adds its rules. They carry a flag in the record,
//! because middleware between the layers may respond to a retry before the inner layer sees it.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;

use crate::{
    run::{
        lifecycle::rerun::StepsUnreadable,
        rules::{
            final_write::ResponseKind,
            policy::{Abandoned, OnAbandoned, Verdict},
        },
        state::{
            attempt::Attempt,
            context::{InnerResponse, Progress, RunContext},
            engine::Engine,
        },
        steps::{RESUMABLE, TRACKED},
    },
    store::StoredStep,
};

/// The run of an outer layer, as a resumable layer within it sees it.
pub(crate) struct OuterRun(Arc<RunContext>);

impl OuterRun {
    /// Returns `None` unless the run of this attempt lacks a rule of the inner engine.
    pub(crate) fn weaker_than(inner: &Engine, attempt: &Attempt) -> Option<Self> {
        attempt.run.as_ref().filter(|run| inner.policy.tightens(&run.engine.policy)).cloned().map(Self)
    }

    /// Adds the rules of the inner engine. Returns the response of its `ask` callback, if that replaces the work.
    pub(crate) async fn tighten(&self, inner: &Engine) -> Result<Option<Response<Bytes>>, StepsUnreadable> {
        let run = &self.0;
        let inner = &inner.policy;
        run.tighten(|policy| policy.add_rules_of(inner));
        run.state().inner_response = InnerResponse::Open;
        if run.attempt == 1 {
            return Ok(None);
        }
        run.read_earlier_steps().await?;
        // The outer layer has already admitted this retry, so the inner layer only decides whether a step may be
        // repeated.
        let has_consent = !matches!(run.engine.policy.abandoned, OnAbandoned::Rerun);
        if has_consent || !run.journal().stored_steps().any(StoredStep::is_in_doubt) {
            return Ok(None);
        }
        let verdict = match &inner.abandoned {
            OnAbandoned::Rerun => Verdict::Rerun,
            OnAbandoned::Refuse => Verdict::Refuse,
            OnAbandoned::Ask(ask) => ask.verdict(Abandoned { id: run.id.clone(), attempt: run.attempt }).await,
        };
        match verdict {
            Verdict::Rerun => {}
            Verdict::Refuse => run.tighten(|policy| policy.repeats_steps = false),
            Verdict::Respond(response) => {
                let mut journal = run.journal();
                let names = Vec::from_iter(journal.stored_steps().map(|step| step.name().to_owned()));
                names.iter().for_each(|name| journal.skip(name));
                return Ok(Some(response));
            }
        }
        Ok(None)
    }

    /// Lets a `Once` within the work find the run.
    pub(crate) fn enclose<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        TRACKED.scope(Some(Arc::clone(&self.0)), RESUMABLE.scope(Arc::clone(&self.0), work))
    }

    pub(crate) async fn progress(&self) -> Progress {
        self.0.progress().await
    }

    /// Records that the inner layer would store a response with this meaning.
    pub(crate) fn accept(&self, response_kind: ResponseKind) {
        self.0.state().inner_response = InnerResponse::Final(response_kind);
    }
}
