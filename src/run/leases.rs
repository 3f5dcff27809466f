//! Renews the leases of running handlers. Each runtime has one task for all of them, which ends when there are none.

use std::{
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::{Semaphore, oneshot},
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{Engine, Executions, StepError, executions::Schedule, writes::Reclaimed};
use crate::{
    store::{Claim, Fenced, RecordId, StoreError, Token},
    task::RuntimeId,
};

/// The maximum number of renewals that start at the same time. A slow renewal passes its turn on, so if a part of the
/// store hangs, the other leases are still renewed.
const CONCURRENT: usize = 1024;

/// A lease is renewed after this fraction of it: one third.
pub(super) const RENEWALS_PER_LEASE: u32 = 3;

/// Starts to renew the leases of this runtime's executions.
///
/// This is a separate task instead of a part of the request's future. Otherwise a handler that blocks its thread or is
/// not polled would lose its key.
pub(super) async fn start(engine: &Arc<Engine>, dropped: oneshot::Receiver<()>) {
    let has_workers = Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread;
    let awake = has_workers.then(|| keep_awake(engine.policy.lease / (4 * RENEWALS_PER_LEASE)));
    let schedule = (RuntimeId::current(), engine.policy.lease);
    tokio::spawn(run(Arc::downgrade(&engine.executions), schedule, dropped, awake));
    // The current worker keeps a task that it has just spawned. If the handler blocked the thread now, no other worker
    // would start the task.
    yield_now().await;
}

/// Renews leases until there are none, or until the last layer is dropped. It keeps no store alive while it sleeps.
async fn run(
    executions: Weak<Executions>,
    schedule: Schedule,
    mut dropped: oneshot::Receiver<()>,
    _awake: Option<Sender<()>>,
) {
    let (_, term) = schedule;
    let permits = Arc::new(Semaphore::new(CONCURRENT));
    let mut renewals = JoinSet::new();
    while let Some(executions) = executions.upgrade() {
        let now = Instant::now();
        let (due, next) = executions.take_due(schedule, now);
        for (engine, id, claim) in due {
            renewals.spawn(renew(engine, id, claim, Arc::clone(&permits)));
        }
        while renewals.try_join_next().is_some() {}
        if next.is_none() && renewals.is_empty() && executions.stop_renewing(schedule) {
            return;
        }
        drop(executions);
        // A renewal in progress may fail, and its retry must not come too late.
        let at_latest =
            now + if renewals.is_empty() { term / RENEWALS_PER_LEASE } else { term / (4 * RENEWALS_PER_LEASE) };
        let not_before = now + term / (4 * RENEWALS_PER_LEASE);
        let _ = timeout_at(next.map_or(at_latest, |next| next.clamp(not_before, at_latest)), &mut dropped).await;
    }
}

async fn renew(engine: Arc<Engine>, id: RecordId, claim: Claim, permits: Arc<Semaphore>) {
    let Claim { token, lease, .. } = claim;
    let permit = permits.acquire().await;
    let sent = Instant::now();
    // If a renewal hangs, it is given up early enough for another one before the lease ends.
    let renewal = timeout(
        lease.term / RENEWALS_PER_LEASE,
        engine.with_timeout("renew", engine.store.renew(&id, token, lease, None)),
    );
    let mut renewal = pin!(renewal);
    let outcome = match timeout(lease.term / (4 * RENEWALS_PER_LEASE), &mut renewal).await {
        Ok(outcome) => outcome,
        Err(_) => {
            drop(permit);
            renewal.await
        }
    };
    let soon = Instant::now() + lease.term / (4 * RENEWALS_PER_LEASE);
    if let Ok(Ok(fenced)) = outcome {
        engine.executions.set_lease_start(&id, token, (fenced == Fenced::Applied).then_some(sent));
    }
    let (next, is_lost) = match outcome {
        Ok(Ok(Fenced::Applied)) => (Some(sent + lease.term / RENEWALS_PER_LEASE), false),
        // The store may have lost the steps together with the record.
        Ok(Ok(Fenced::Lost)) if engine.executions.used_steps(&id, token).is_some() => {
            match engine.save_steps(&id, token).await {
                Err(StepError::Lost) => (Some(Instant::now() + lease.term / RENEWALS_PER_LEASE), true),
                Ok(()) | Err(_) => (Some(soon), false),
            }
        }
        Ok(Ok(Fenced::Lost)) => match engine.recover(&id, &claim).await {
            Ok(Reclaimed::Ours) | Err(_) => (Some(soon), false),
            // That run may end without a response, and this one continues.
            Ok(Reclaimed::Taken) => (Some(Instant::now() + lease.term / RENEWALS_PER_LEASE), true),
            Ok(Reclaimed::Over) => (None, true),
        },
        Ok(Err(_)) | Err(_) => (Some(soon), false),
    };
    engine.executions.renew_at(&id, token, next, is_lost);
}

impl Engine {
    /// Waits for the end of a renewal that is under way, because it could revive a lease that was ended before it. Waits
    /// for at most the time limit of one call, because the renewal ends without a word if its runtime does.
    pub(super) async fn stop_renewing(&self, id: &RecordId, token: Token) {
        let begun = Instant::now();
        while self.executions.is_renewing(id, token) && begun.elapsed() < self.policy.store_timeout {
            // Boxed, because it is rare.
            Box::pin(sleep(Duration::from_millis(1))).await;
        }
        if let Some(steps) = self.executions.used_steps(id, token) {
            // They are written with a renewal, too.
            let _ = Box::pin(timeout(self.policy.store_timeout, steps.written())).await;
        }
    }

    /// Renews a lease that may have ended, before any work is done under it. Returns the latest possible start of the
    /// new lease, or `None` if the record is lost. If the store takes too long for such a lease, it is asked again, for
    /// at most the time limit of one call.
    pub(super) async fn confirm(&self, id: &RecordId, token: Token) -> Result<Option<Instant>, StoreError> {
        let lease = self.policy.lease();
        let begun = Instant::now();
        loop {
            let sent = Instant::now();
            if self.with_timeout("renew", self.store.renew(id, token, lease, None)).await? == Fenced::Lost {
                return Ok(None);
            }
            if sent.elapsed() < lease.term / RENEWALS_PER_LEASE {
                return Ok(Some(sent));
            }
            if begun.elapsed() >= self.policy.store_timeout {
                return Err(StoreError::unavailable("its responses take longer than the lease allows"));
            }
        }
    }
}

/// Wakes up this runtime about every `interval`, so that its timers run even if a task blocks a thread. Ends when the
/// result is dropped.
///
/// In a multi-threaded runtime, the thread that watches timers and sockets also runs tasks. While a task blocks it and
/// nothing else happens, the idle threads sleep, and no timer runs. A task from outside of the runtime wakes up one of
/// them.
fn keep_awake(interval: Duration) -> Sender<()> {
    let (awake, dropped) = mpsc::channel();
    let (runtime, is_waiting) = (Handle::current(), Arc::<AtomicBool>::default());
    // If no thread can be started, leases are only renewed when the runtime's own timers run.
    let _ = thread::Builder::new().name("idempotency-kick".to_owned()).spawn(move || {
        while dropped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            // One at a time, because a blocked runtime would collect them.
            if !is_waiting.swap(true, Ordering::AcqRel) {
                let is_waiting = Arc::clone(&is_waiting);
                runtime.spawn(async move { is_waiting.store(false, Ordering::Release) });
            }
        }
    });
    awake
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_that_stands_still_collects_no_tasks() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _awake = runtime.block_on(async { keep_awake(Duration::from_micros(100)) });
        while runtime.metrics().global_queue_depth() == 0 {
            thread::yield_now();
        }
        thread::sleep(Duration::from_millis(20));
        assert_eq!(runtime.metrics().global_queue_depth(), 1);
    }
}
