//! The code of each log event. Alerts match these, so a code never changes. docs/observability.md lists them all.

use super::{Event, Outcome, Sent};

/// The codes of the events that are logged without an [`Event`].
#[cfg(feature = "tracing")]
pub(super) const REQUEST_ENDED: &str = "request_ended";
pub(super) const WARNINGS_LEFT_OUT: &str = "warnings_left_out";
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) const STORE_CONFIGURATION: &str = "store_configuration";

impl Event<'_> {
    /// Returns the value of the field `event`. Only metrics report the events that have none.
    pub(super) fn code(&self) -> Option<&'static str> {
        Some(match self {
            Self::TakenOver(..) => "key_taken_over",
            Self::EndedBadly { outcome: Outcome::Interrupted, .. } => "run_stopped_by_shutdown",
            Self::EndedBadly { outcome: Outcome::Pending, .. } => "write_pending",
            Self::EndedBadly { outcome: Outcome::Superseded, .. } => "run_superseded",
            Self::EndedBadly { outcome: Outcome::Unprotected, .. } => "run_unprotected",
            Self::EndedBadly { .. } => "run_abandoned",
            Self::Unreachable(_) => "store_unreachable",
            Self::LeaseLost(_) => "lease_lost",
            Self::RenewalTooSlow(_) => "renewal_too_slow",
            Self::GivenUp(_) => "write_given_up",
            Self::ResultNotStored(_) => "result_not_stored",
            Self::StepsChanged(..) => "step_rejected",
            Self::ReceiptOverError(..) => "commit_despite_error",
            Self::RefusalCommits(..) => "business_error_committed",
            Self::StepLeftOut(..) => "step_left_out",
            Self::StepUnfinished(..) => "stored_over_unresolved_step",
            Self::StepOvertaken(..) => "step_overtaken",
            Self::StepOwed(..) => "step_not_replayed",
            Self::FailurePassedOn(..) => "step_failed",
            Self::Unrecoverable(..) => "decision_missing",
            Self::RepeatRefused(..) => "step_repeat_blocked",
            Self::NestedExpired(_) => "nested_keys_expired",
            Self::NestedReleased(_) => "nested_work_released",
            Self::FindingReplaced(..) => "finding_replaced",
            Self::StepsErased(..) => "steps_erased",
            Self::SettledWrongly(..) => "settled_with_wrong_type",
            Self::OptionsIgnored(_) => "inner_options_ignored",
            Self::StepTooOld { is_refused: true, .. } => "step_too_old",
            Self::StepTooOld { is_refused: false, .. } => "old_step_repeated",
            Self::SavedInTransaction(..) => "step_in_transaction",
            Self::StepMayBeUndone(..) => "step_rolled_back",
            Self::WritesAborted(_) => "writes_rolled_back",
            Self::TransactionHeld(_) => "transaction_held",
            Self::SlowRun(_) => "run_slow",
            Self::TransactionMisused(_) => "transaction_misused",
            Self::Purged(_) => "records_purged",
            Self::HalfDoneFound(_) => "half_done_counted",
            Self::HalfDoneOverdue(_) => "steps_overdue",
            Self::ReceiptsOverdue(_) => "commits_overdue",
            Self::Stuck { .. } => "key_stuck",
            Self::RetryBlocked(_) => "retry_blocked",
            Self::Recovered(..) => "recovery_succeeded",
            Self::NotRecovered(..) => "recovery_failed",
            Self::UnlistedStore => "store_cannot_list",
            Self::Unscoped => "scope_missing",
            Self::PasswordHashed(_) => "password_in_fingerprint",
            Self::ScopeReplaced => "scope_replaced",
            Self::CookiesReplayed => "cookies_replayed",
            Self::CookieLost => "cookie_not_replayed",
            Self::DeliveryRefused(..) => "webhook_rejected",
            Self::Sent(Sent::BadSignature) => "webhook_signature_invalid",
            Self::Sent(Sent::UncheckedSignature(_)) => "webhook_signature_unchecked",
            Self::Sent(Sent::UnguardedMethod(_)) => "method_unguarded",
            Self::Sent(Sent::UnreadHeader(_)) => "key_header_unread",
            Self::Sent(Sent::SpacesAroundKey) => "key_has_spaces",
            Self::Sent(Sent::FormWithoutHttps) => "form_without_https",
            Self::DeliveryWithoutId => "webhook_without_id",
            Self::EndpointsShareScope => "webhook_scope_shared",
            Self::ErrorStoredOverSteps(_) => "error_stored_over_steps",
            Self::DenialStored(_) => "auth_error_stored",
            Self::ForgetfulStore => "store_in_memory",
            Self::KeylessPassed => "key_missing",
            Self::WaitedInVain(_) => "duplicate_rejected",
            Self::OnlyStatusStored(_) => "only_status_stored",
            Self::FailureStored(_) => "server_error_stored",
            Self::Mismatch => "key_reused",
            Self::Called { failure: Some(failure), operation, error, .. } => {
                if super::cause::is_routine(operation, failure, *error) {
                    "store_call_stopped"
                } else {
                    "store_call_failed"
                }
            }
            Self::Called { .. } | Self::Claimed(_) | Self::Ended(_) | Self::Entered(_) | Self::Left(_) => return None,
        })
    }
}
