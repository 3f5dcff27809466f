//! What the background scan does with a crashed request that has had side effects.
//!
//! A handler has charged a card and crashed, so the request is *partially completed*. Its record may name a *recovery
//! function*, which the user has registered to finish such requests. There are three cases:
//!
//! | the record names | the scan |
//! | --- | --- |
//! | a function that this scan has | schedules a call of it, unless that is bound to fail (`assess_and_schedule`) |
//! | a function that this scan lacks | leaves it to another layer or process for a while (`assess_foreign_record`) |
//! | no function | can only wait for the client to retry |
//!
//! Each case ends with an [`Assessment`], which answers two questions:
//!
//! * Is the request *overdue*, so that a retry or a recovery should have finished it by now? That causes a warning.
//! * Is it *stuck*, so that no recovery can finish it? The [`Obstacle`] says why, and is logged with the key.
//!
//! The scan examines each record about once a minute (a *round*). It keeps what it knows in the record's [`Finding`].
//! `recover_after` is the user's option for how long a crashed request is left to its client's retries.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::Examiner;
use crate::{
    run::{
        recovery::{
            ScanTarget,
            job::RecoveryJob,
            scan::{
                abandoned::{AbandonedRecord, StartedWork},
                duties::Duty,
                finding::{Finding, Status, UnfinishedWork},
                stuck::{self, Obstacle},
            },
        },
        rules::policy::Policy,
        state::coordinator::Coordinator,
    },
    store::{
        Fenced, Lease, StoreError,
        lifetime::{Kept, LATE_RETRIES, Stuck},
    },
};

/// How long the warnings about a record wait for a recovery that has not been tried yet. Retries that keep failing can
/// prevent that recovery forever, and another scan may have to work through a backlog first.
const RECOVERY_GRACE: Duration = Duration::from_secs(60 * 60);

/// How long before its expiry [`extend_legacy_lifetime`] extends the life of a record.
const EXPIRY_MARGIN: Duration = Duration::from_secs(24 * 60 * 60);

/// What has to be reported about a partially completed record.
struct Assessment<'a> {
    /// Whether a retry or a recovery should have finished the work by now.
    is_overdue: bool,
    /// Why the key is stuck, if it is.
    obstacle: Option<Obstacle<'a>>,
}

impl Examiner {
    /// Schedules the recovery of a partially completed record, and reports the key if it is stuck.
    pub(super) async fn examine_partially_completed(
        &self,
        coordinator: &Coordinator,
        finding: &mut Finding,
        abandoned: &AbandonedRecord,
    ) -> Result<Status, StoreError> {
        let policy = &coordinator.policy;
        let is_retry_overdue = finding.age() >= policy.recover_after;
        let is_refused = self.are_retries_refused(finding, &abandoned.record);
        extend_legacy_lifetime(coordinator, finding, abandoned).await?;

        let Assessment { is_overdue, obstacle } = if let Some(owner) = &abandoned.owner {
            match self.targets.responsible_for(&owner.name) {
                Some(target) => self.assess_and_schedule(&target, &owner.name, finding, abandoned),
                None => self.assess_foreign_record(policy, &owner.name, finding, abandoned),
            }
        } else {
            // The record names no recovery function, so only a retry can finish it. A job that is nested in another
            // request is not stuck as long as that request keeps retrying it.
            let expects_retry = !is_refused && stuck::awaits_outer_work(abandoned, policy);
            let is_stuck = is_retry_overdue && !expects_retry;
            let reason = if is_refused { Stuck::Blocked } else { Stuck::NoRecovery };
            Assessment { is_overdue: is_retry_overdue, obstacle: is_stuck.then_some(Obstacle::of_record(reason)) }
        };

        let is_stuck = obstacle.is_some();
        if let Some(obstacle) = obstacle {
            stuck::report(coordinator, finding, abandoned, obstacle).await;
        }
        let has_steps = abandoned.work != StartedWork::OnlyCommits;
        Ok(Status::PartiallyCompleted(UnfinishedWork { is_overdue, is_stuck, has_steps }))
    }

    /// Assesses a record whose recovery function belongs to the layer `target`, and schedules a recovery unless an
    /// earlier one has already shown that it would fail.
    fn assess_and_schedule<'a>(
        &self,
        target: &Arc<ScanTarget>,
        function_name: &Arc<str>,
        finding: &mut Finding,
        abandoned: &'a AbandonedRecord,
    ) -> Assessment<'a> {
        // This keeps the other scans of this process from reporting the record as having no recovery.
        finding.duty = Some(Duty::Record(abandoned.record.token).register());

        let policy = &target.coordinator.policy;
        let obstacle = Obstacle::find(abandoned, policy, function_name, finding.stuck_mark(&abandoned.record));
        let is_bound_to_fail = obstacle.as_ref().is_some_and(|obstacle| obstacle.is_confirmed);
        if !is_bound_to_fail {
            self.schedule_recovery(target, function_name, finding, abandoned);
        }

        if is_bound_to_fail || abandoned.has_failed_recovery() {
            finding.has_missed_recovery = true;
        }
        Assessment { is_overdue: is_recovery_overdue(finding, policy), obstacle }
    }

    /// Schedules a recovery, unless one is waiting or running. Sets `has_missed_recovery` if an earlier one was not on
    /// time.
    ///
    /// `finding.ticket` is the handle of the job that was scheduled last. Dropping it cancels that job.
    fn schedule_recovery(
        &self,
        target: &Arc<ScanTarget>,
        function_name: &Arc<str>,
        finding: &mut Finding,
        abandoned: &AbandonedRecord,
    ) {
        let AbandonedRecord { id, record, abandoned_for, .. } = abandoned;

        // The token identifies the record's last owner. If it has changed, the scheduled job can no longer get the
        // record.
        if finding.ticket.as_ref().is_some_and(|ticket| ticket.token != record.token) {
            finding.ticket = None;
        }
        if let Some(ticket) = &finding.ticket
            && !ticket.has_ended()
        {
            if ticket.is_late_by(self.targets.scan_interval()) {
                finding.has_missed_recovery = true;
            }
            return;
        }

        // The delay counts from the moment at which the record was abandoned, so part of it has already passed.
        let delay = target.coordinator.policy.jittered_pause(id, record, self.backlog);
        let due_in = delay.saturating_sub(*abandoned_for);

        // A ticket that is still here belongs to a job that has ended, and the token is unchanged. So that job never
        // got the record, for example because the limit `max_runs` was reached. That is a missed recovery, unless the
        // handler has shown a sign of life since, so that none is due yet.
        let has_earlier_job_given_up = finding.ticket.is_some();
        if has_earlier_job_given_up && due_in.is_zero() {
            finding.has_missed_recovery = true;
        }

        let now = Instant::now();
        let job = RecoveryJob {
            target: Arc::downgrade(target),
            function_name: Arc::clone(function_name),
            transactions: self.targets.transactions_for(function_name),
            id: id.clone(),
            token: record.token,
            fingerprint: record.fingerprint,
            has_unfinished_step: abandoned.work == StartedWork::UnfinishedStep,
            read_at: now,
            age: finding.age().max(*abandoned_for),
            abandoned_for: *abandoned_for,
        };
        finding.ticket = Some(self.queue.add(job, now + due_in));
    }

    /// Assesses a record whose recovery function this scan lacks. Another layer or another process may have it.
    fn assess_foreign_record(
        &self,
        policy: &Policy,
        function_name: &Arc<str>,
        finding: &mut Finding,
        abandoned: &AbandonedRecord,
    ) -> Assessment<'static> {
        let AbandonedRecord { record, abandoned_for, .. } = abandoned;

        // This scan's own registration is dropped first, so any that remains is another scan's. That scan reports the
        // record according to its own options.
        finding.duty = None;
        if Duty::Record(record.token).is_registered() {
            return Assessment { is_overdue: false, obstacle: None };
        }

        // A scan of this process that has the function needs time to reach the record.
        let is_other_scan_expected =
            finding.found_at.elapsed() < RECOVERY_GRACE && Duty::Function(Arc::clone(function_name)).is_registered();
        // Another process may have the function, but it would have used it by now.
        let is_long_past_due = *abandoned_for >= policy.recovery_pause(record).saturating_add(RECOVERY_GRACE);
        let has_no_recovery_anywhere = is_long_past_due && !is_other_scan_expected;
        // The scan that has the function may have written a more precise reason to the record.
        let reason = finding.stuck_mark(record).or(has_no_recovery_anywhere.then_some(Stuck::NoRecovery));

        // The scan that has the function gets two rounds to find the record and start its recovery.
        let start_expected_within = policy.recover_after.saturating_add(2 * self.targets.scan_interval());
        if *abandoned_for >= start_expected_within || abandoned.has_failed_recovery() {
            finding.has_missed_recovery = true;
        }
        Assessment { is_overdue: is_recovery_overdue(finding, policy), obstacle: reason.map(Obstacle::of_record) }
    }
}

/// Returns whether a record's recovery function has had its chance, so that the scan should warn about the record.
fn is_recovery_overdue(finding: &Finding, policy: &Policy) -> bool {
    finding.has_missed_recovery || finding.found_at.elapsed() >= policy.recover_after.saturating_add(RECOVERY_GRACE)
}

/// Keeps a partially completed record that version 0.1.3 of this crate has written from expiring.
///
/// That version gave such a record a lifetime of seven days ([`LATE_RETRIES`]). After that, nothing would show that the
/// customer has paid. Later versions keep the record until it is finished, and this gives old records the same
/// lifetime.
async fn extend_legacy_lifetime(
    coordinator: &Coordinator,
    finding: &mut Finding,
    abandoned: &AbandonedRecord,
) -> Result<(), StoreError> {
    let AbandonedRecord { id, record, abandoned_for, .. } = abandoned;

    let expires_in = finding.time_until_expiry();
    if !finding.is_summary_current(record) || expires_in >= EXPIRY_MARGIN {
        return Ok(());
    }
    // The record does not name its version. But a lifetime that is clearly below seven days is an ordinary TTL.
    let lifetime = *abandoned_for + expires_in;
    if lifetime <= LATE_RETRIES - EXPIRY_MARGIN {
        return Ok(());
    }

    let can_set_lifetime = abandoned.set_lifetime(coordinator, Kept::UntilFinished).await?.is_some();
    if !can_set_lifetime {
        // A custom store may only be able to change the lifetime together with the owner's lease. So the lease is
        // renewed for zero seconds. This is only the fallback, because it resets `abandoned_for`, from which the age of
        // a step without a start time is estimated.
        let ended_lease = Lease::new(Duration::ZERO, Kept::UntilFinished);
        let renewal = coordinator.store.renew(id, record.token, ended_lease, None);
        let _: Fenced = coordinator.with_timeout("renew", renewal).await?;
    }
    // The next round would otherwise see the old expiry, and write again.
    finding.summary.expires_in = Kept::UntilFinished.lifetime().saturating_sub(*abandoned_for);
    Ok(())
}
