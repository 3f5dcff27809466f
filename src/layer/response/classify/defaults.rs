//! Chooses the [`Outcome`] of a response if the application has not chosen one.
//!
//! `Done` stores the response for all retries. `NothingDone` *releases* the idempotency key, so a retry runs like a new
//! request. `Interrupted` stores no response, but remembers that the handler may have had a side effect.
//!
//! Both mistakes are costly. Releasing the key after a charge lets the retry charge again. Storing a 500 between a
//! charge and its booking means that no retry ever books it. So the choice depends on the status, and on these facts:
//!
//! * A handler can wrap a call to another service in a *step*, and a database transaction in a *commit*. The layer
//!   records both, so that a retry can continue after them. [`Progress`] says whether the handler has started any.
//! * In a *resumable* layer, every side effect is in a step or a commit. Only there can side effects be ruled out.
//! * A *recommended* layer has the stricter defaults of `IdempotencyLayer::recommended`. A resumable one has them too.
//!
//! | example | outcome |
//! | --- | --- |
//! | 201 | `Done` |
//! | 429 | `NothingDone` |
//! | 500 from a handler without steps, in a layer with default options | `Done` |
//! | 500 after a step | `Interrupted` |
//! | 500 in a resumable layer, before any step or commit | `NothingDone` |
//! | 422 in a recommended layer, before any step, commit or transaction | `NothingDone` |
//!
//! In each function, the first rule that applies wins, so their order matters.

use http::{StatusCode, response};

use super::{invites_retry, is_error};
use crate::{
    layer::{
        config::rules::Rules,
        outcome::{Outcome, is_failure},
    },
    run::{Progress, SideEffects, Started, Steps},
};

impl Rules {
    /// Returns the outcome of a response for which neither the handler nor the outcome function has chosen one.
    pub(super) fn default_for_head(&self, head: &response::Parts, progress: Progress) -> Outcome {
        let status = self.effective_status(head);
        let default = self.default_for_status(status, progress);

        // After a 401, or a 409 with `Retry-After`, the client will send this key again. A stored error would keep that
        // retry from resuming the work.
        if default == Outcome::Done && self.is_resumable && invites_retry(status, head) {
            return Outcome::Interrupted;
        }
        default
    }

    /// Returns the default outcome of a gRPC error that follows a successful head.
    pub(super) fn default_for_trailers(&self, status: StatusCode, progress: Progress) -> Outcome {
        let default = self.default_for_status(status, progress);
        if default != Outcome::NothingDone || progress.side_effects == SideEffects::RuledOut {
            return default;
        }

        // The handler had begun to respond, so this error does not prove that it did nothing. Releasing the key could
        // run the work twice.
        if is_correctable(status) { Outcome::Done } else { Outcome::Interrupted }
    }

    fn default_for_status(&self, status: StatusCode, progress: Progress) -> Outcome {
        if is_failure(status) {
            self.default_for_server_failure(status, progress)
        } else {
            self.default_for_other_status(status, progress)
        }
    }

    /// Returns the default outcome of a 408 or a 5xx.
    fn default_for_server_failure(&self, status: StatusCode, progress: Progress) -> Outcome {
        if progress.side_effects == SideEffects::RuledOut {
            return Outcome::NothingDone;
        }

        // If a 500 were stored between a charge and its booking, every retry would get that 500, and nothing would ever
        // book the charge.
        let retry_can_finish_work = self.is_resumable
            || progress.steps == Steps::Called
            || (self.is_recommended && progress.started != Started::Never);
        if retry_can_finish_work {
            return Outcome::Interrupted;
        }

        // A 503 normally says that nothing was done. But a gRPC handler passes on the `UNAVAILABLE` of its own calls,
        // which may have taken effect.
        if self.protocol.distrusts_503 && status == StatusCode::SERVICE_UNAVAILABLE {
            return Outcome::Interrupted;
        }

        match Outcome::of_status(status) {
            // No step can have had a side effect, but the store has a list of steps for this key, for example from an
            // operator's `resume`. Releasing the key would delete that list.
            Outcome::NothingDone if progress.steps == Steps::ListOnly => Outcome::Interrupted,
            Outcome::Done if self.sender_retries_after(status) => Outcome::Interrupted,
            outcome => outcome,
        }
    }

    /// Returns the default outcome of any status except 408 and 5xx.
    fn default_for_other_status(&self, status: StatusCode, progress: Progress) -> Outcome {
        // If an error has changed nothing, the client may correct its request and use the same key. A `Once` call
        // within the handler may have failed. By responding with a 4xx, the handler treats that as a refusal without an
        // effect.
        let had_no_effect = matches!(progress.side_effects, SideEffects::RuledOut | SideEffects::OnlyNestedError);
        if is_error(status) && had_no_effect && self.allows_corrections {
            return Outcome::NothingDone;
        }

        let outcome = Outcome::of_status(status);
        if outcome != Outcome::Done {
            return outcome;
        }
        if self.sender_retries_after(status) {
            return Outcome::Interrupted;
        }

        // What remains is to guess from the status whether the request was turned away before the handler acted. A
        // resumable layer knows, and has been handled above. And a handler that has started a step or a transaction has
        // evidently been reached.
        if self.is_resumable || progress.started == Started::InThisRun {
            return Outcome::Done;
        }

        // After a 401, clients send the same key again with a fresh access token.
        let expects_new_token = status == StatusCode::UNAUTHORIZED;
        let expects_correction = self.allows_corrections && is_correctable(status);
        if expects_new_token || expects_correction { Outcome::NothingDone } else { Outcome::Done }
    }

    /// Returns whether the protocol's senders, such as webhook providers, retry after this status.
    ///
    /// Their retry has to reach the handler, so the response must not be stored. Nor may the key be released, because
    /// only the handler can know that it did nothing.
    fn sender_retries_after(&self, status: StatusCode) -> bool {
        !self.protocol.final_statuses.contains(status)
    }
}

/// Returns whether extractors or authentication use this status to turn a request away.
fn is_correctable(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST
            | StatusCode::UNAUTHORIZED
            | StatusCode::FORBIDDEN
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNSUPPORTED_MEDIA_TYPE
            | StatusCode::UNPROCESSABLE_ENTITY
    )
}
