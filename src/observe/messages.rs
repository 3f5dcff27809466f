//! The message of each log event. `code.rs` has its code, and `log.rs` its level and fields.

use std::fmt;

use super::{Event, cause::is_routine};
use crate::store::TransactionMonitor;

const FINAL_ERRORS: &str = "If the error is final, add `Outcome::Done`. In transactional mode, that mark also commits the \
    handler's writes, so call `rollback` first";

const LOOK_UP: &str = "`idempotency list --half-done` shows the key that the step has sent. Look it up, and tell the \
    outcome with `idempotency settle-step` or `retract-step`, so the work goes on";

impl fmt::Display for Event<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self {
            Self::TakenOver(..) => "a key was taken over after an interrupted run",
            Self::EndedBadly { outcome, .. } => {
                return write!(f, "a guarded request ended {}", outcome.alarm().unwrap_or_default());
            }
            Self::Unreachable(..) => "the store cannot connect to its database, so its calls fail or time out",
            Self::LeaseLost(..) => "a run ended after another run had taken over its key",
            Self::RenewalTooSlow(..) => {
                "the store has not renewed a lease within a third of its time, so the run may lose its key. Check the \
                 latency of the store, or raise `lease`"
            }
            Self::GivenUp(..) => "the store failed for too long, so the outcome of a run was never stored",
            Self::StepsChanged(..) => "a step has no result",
            Self::ReceiptOverError(..) => {
                "a receipt has committed although its work returned an error, so the call succeeds. That is right if \
                 only the reply to the commit was lost. If the statement was executed outside of your transaction, for \
                 example on the pool, your writes are missing"
            }
            Self::RefusalCommits(..) => {
                "a transaction has got a receipt for an `Err`, so its writes commit. If that is a refusal such as \
                 \"sold out\", roll back and return it without a statement. If the writes are meant, use a type other \
                 than `Result`"
            }
            Self::StepLeftOut(..) => {
                "an earlier attempt has finished a step that this one has left out, so the two took different paths, \
                 such as a refund and a booking. Check this key. Make such a choice in `decide`, and take the list of \
                 a loop from there too. To try one way after another, use `step` in place of `item`. Call \
                 `Attempt::skip_step` if the step may be left out"
            }
            Self::StepUnfinished(..) => {
                "a response was stored although a step has begun and not finished, so that step may have taken effect \
                 unnoticed. Check this key. Let each attempt call the step until it returns `Ok`, or call \
                 `Attempt::skip_step` if it may be left out"
            }
            Self::StepOvertaken(..) => {
                "a step or an item begins before this attempt has come back to a step of an earlier one. If it is \
                 another way to do the same, such as a second payment, both take effect. Check this key"
            }
            Self::StepOwed(..) => {
                "this attempt has not come back to a step that an earlier one has begun, so its response is not final, \
                 and the key stays half done. Make the checks and choices before that step in `decide`, and take the \
                 list of a loop from there too. If the step was renamed, restore its name. If a deployment has added a \
                 step before it, guard that with a field of the decision that has `#[serde(default)]`. If it may be \
                 left out, call `Attempt::skip_step`"
            }
            Self::FailurePassedOn(..) => {
                "a call has failed, so the response is not final, and the key stays half done until a retry or a \
                 recovery gets past that call. If the failure is an answer, such as a declined card, return it as an \
                 `Ok` value. If the work can do without the call, use `Attempt::skip_step`"
            }
            Self::Unrecoverable(..) => {
                "a run begins its first step without a decision that `recover_from` can read, so no recovery can \
                 finish it if it is interrupted before that decision is saved. Call `decide` before that step, with \
                 the name and the type that `recover_from` takes"
            }
            Self::RepeatRefused(..) => {
                return write!(
                    f,
                    "this key needs a person, and stays half done. A step has begun and not finished, and \
                     `on_abandoned` does not let the recovery repeat it. {LOOK_UP}"
                );
            }
            Self::NestedExpired(..) => {
                "this key needs a person, and stays half done. Keys of a `Once` within its work may have expired, so \
                 they would run again. Store the result of each nested key that has run, and then let the others run \
                 with `idempotency retract-step`; see \"Nested work\" in the guide"
            }
            Self::SettledWrongly(..) => {
                "this key needs a person, and stays half done. The result that an operator has given a step is not of \
                 the type that the step returns. Repeat `idempotency settle-step` with the JSON of that type"
            }
            Self::StepsErased(..) => {
                "`release` has erased finished steps, so the next retry runs them again. Undo their side effects. To \
                 keep such steps, use `retract_step` or `resume` instead"
            }
            Self::OptionsIgnored(..) => {
                "some options of an inner layer do not apply, or only in part, because the layer around it owns the \
                 record of each request. Set these options on the outer layer too, or add the route after the outer \
                 layer"
            }
            Self::StepTooOld { is_refused: true, .. } => {
                return write!(
                    f,
                    "this key needs a person, and stays half done. A step began longer ago than `repeat_steps_for` and \
                     has not finished, so it is not repeated, because its gateway may have forgotten its key. \
                     {LOOK_UP}"
                );
            }
            Self::StepTooOld { is_refused: false, .. } => {
                "a retry repeats a step that began longer ago than `repeat_steps_for`. If its gateway has forgotten \
                 its key, it takes effect twice. Check this key"
            }
            Self::SavedInTransaction(..) => {
                "a step or a nested run is saved while a transaction is open around it. If it writes in that \
                 transaction, a rollback undoes its writes, and the retry skips it all the same. Write outside of \
                 steps, or borrow `&mut *tx` within the step. Call other services before the transaction begins"
            }
            Self::StepMayBeUndone(..) => {
                "a retry skips a step that finished within a transaction which was then rolled back. If the step wrote \
                 in that transaction, its writes are missing. Check this key"
            }
            Self::WritesAborted(..) => {
                "an error response with `Outcome::Done` asks for a commit, but a statement has failed, so the response \
                 is stored and all writes are rolled back. To keep the other writes, run that statement in a savepoint"
            }
            Self::TransactionHeld(..) => TransactionMonitor::HELD,
            Self::SlowRun(..) => {
                "a run has lasted unusually long, and keeps its key until it ends. If it hangs, set `run_timeout`"
            }
            Self::TransactionMisused(..) => return write!(f, "a run cannot complete: {}", TransactionMonitor::MISUSE),
            Self::ResultNotStored(..) => {
                "a result was not stored, because it is too large or cannot be written as JSON"
            }
            Self::Purged(..) => "expired records were removed",
            Self::HalfDoneFound(..) => "half-done records were counted",
            Self::HalfDoneOverdue(..) => {
                "work was interrupted after it had begun a step, and nothing has finished it, so a customer may be \
                 charged without an order. `idempotency list --half-done` shows the keys. Let a recovery finish such \
                 work, and tell it the outcome of an unfinished step with `idempotency settle-step` or `retract-step`. \
                 If none is unfinished, `idempotency resume` lets a retry go on"
            }
            Self::ReceiptsOverdue(..) => {
                "work was interrupted after it had committed a transaction, and nothing has finished the rest. \
                 `idempotency list --half-done` shows the keys. Settle them, or let a recovery finish such work"
            }
            Self::Recovered(..) => "a recovery has finished its work",
            Self::Stuck { .. } => {
                "this key is stuck, and stays half done or blocked, because no recovery can finish it. `idempotency \
                 list` marks it. Look up what it has done, and then use `idempotency settle-step`, `retract-step`, \
                 `resume` or `settle`"
            }
            Self::RetryBlocked(..) => {
                "a retry was blocked by `on_abandoned`, because the outcome of an interrupted run is unknown. Look up \
                 what that run has done, and then settle, resume or release the key"
            }
            Self::NotRecovered(..) => "a recovery has not finished its work, and leaves it for another try",
            Self::UnlistedStore => {
                "this store cannot list its records, so half-done work is neither reported nor recovered. Implement \
                 `Inspect` and `Store::as_inspect` for it. A wrapper has to forward `as_inspect`"
            }
            Self::Mismatch => {
                "a key came back with a different request. If this was a retry, its client may have reordered JSON \
                 members, form fields or query parameters, sent `+` for `%20`, or added a charset. \
                 `Fingerprinter::semantic` accepts such retries"
            }
            Self::Unscoped => {
                "requests carry credentials, but the layer has no `scope`. If two callers use the same key, the second \
                 one is refused. A retry is also refused if its token or cookie has changed. Set a scope with \
                 `IdempotencyLayer::scope_from`, `actix_scope_from`, `scope_async` or `scope`"
            }
            Self::ScopeReplaced => {
                "a preset (`webhook` or `agentic_commerce`) has replaced the scope function that was set before it, so \
                 that function neither separates nor checks callers. Set it after the preset, or give this route a \
                 layer of its own"
            }
            Self::CookiesReplayed => {
                "the list passed to `never_replay` lacks `Set-Cookie`, so cookies are stored and replayed, including \
                 those of a session. Unless you want that, add `Set-Cookie` to the list, or pass each name on its own"
            }
            Self::DeliveryRefused(..) => {
                "a webhook was refused, and its sender cannot correct it, so the event may be lost. For a large one, \
                 raise `request_limit`. For a batch, use `Once`. Otherwise check the layer's key source, scope and \
                 fingerprint"
            }
            Self::Sent(ref sent) => return write!(f, "{}", sent.text()),
            Self::DeliveryWithoutId => {
                "a verified webhook has no ID, so each of its deliveries runs. That is right for a handshake. \
                 Otherwise correct the key source, and set `require_key` to refuse such deliveries"
            }
            Self::EndpointsShareScope => {
                "webhooks arrive on several paths that share one scope, so an event that is sent to two of them runs \
                 only for the first. If the paths stand for different receivers, set a `scope` after `webhook`"
            }
            Self::ErrorStoredOverSteps(..) => {
                return write!(
                    f,
                    "an error response was stored over finished steps, so no retry will finish their work. To let a \
                     retry continue, respond with 5xx in a `recommended` layer, or add `Outcome::Interrupted` to the \
                     response. {FINAL_ERRORS}"
                );
            }
            Self::DenialStored(..) => {
                return write!(
                    f,
                    "a 401 or 403 was stored, so a retry with valid credentials gets it too. Check the caller in the \
                     scope function (`scope_from`), or before the first step in a `recommended` layer. {FINAL_ERRORS}"
                );
            }
            Self::ForgetfulStore => {
                "`MemoryStore` forgets its keys at a restart and shares them with no other instance, so a retry can \
                 run again. In production, use a store in a database"
            }
            Self::KeylessPassed => {
                "a request without a key has passed the layer and its scope function, so its retry runs again. Refuse \
                 such requests with `require_key`, or accept them with `guard_keyless`"
            }
            Self::WaitedInVain(..) => {
                "a duplicate got 409 while the first request was still running, and few clients retry that. If the \
                 handler is slower than the wait, raise `wait` or set `run_timeout`. If many requests wait, raise \
                 `max_waiters`"
            }
            Self::OnlyStatusStored(..) => {
                "only the status of a response was stored, so a retry gets `not-replayable`. Raise `response_limit` \
                 for a large response, or `stream_grace_period` for a stream that outlasts its client. A stream with \
                 an open transaction is stored only if it ends at once"
            }
            Self::FailureStored(..) => {
                return write!(
                    f,
                    "a server error or timeout was stored, so every retry gets it. If the handler has done nothing, \
                     respond with 503. If it is safe to run again, add `Outcome::Interrupted` to the response, or keep \
                     its effects in steps. {FINAL_ERRORS}"
                );
            }
            Self::Called { operation, failure: Some(failure), error, .. } if is_routine(operation, failure, error) => {
                "a store call was stopped"
            }
            Self::Called { failure: Some(_), .. } => "a store call failed",
            // These are not logged.
            Self::Called { .. } | Self::Claimed(_) | Self::Ended(_) | Self::Entered(_) | Self::Left(_) => "",
        })
    }
}
