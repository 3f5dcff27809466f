//! The store returns to a service whose runtime always has other ready tasks, as it does when all clients retry.

use std::{fmt, future::poll_fn, sync::Arc, task::Poll, time::Duration};

use fastrand::Rng;
use futures_util::FutureExt;
use support::hooks::Hooked;
use tokio::time::{Instant, advance, sleep, sleep_until};
use tower_idempotency::{IdempotencyKey, OnAbandoned, Once, Store, store::RecordId};

use super::{
    plan::{FAULTS, Fault, pick},
    store::Pooled,
};
use crate::ledger::Ledger;

const SCOPE: &str = "backlog";

/// So long that only a release frees a key.
const LEASE: Duration = Duration::from_secs(180);

/// Covers a release that hangs for the store timeout, the longest pause before its repeat, and the window's growth.
const TIME_TO_FREE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Plan {
    failed_claims: u32,
    fault: Fault,
    ready_tasks: u32,
    /// The time in which each ready task is polled once. A task that is woken waits this long.
    round: Duration,
    blocks_retries: bool,
}

impl Plan {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed).fork();
        Self {
            failed_claims: pick(rng, &[500, 2000, 3000]),
            fault: pick(rng, &FAULTS),
            // Tokio fires timers only after 61 polls. With fewer tasks, each poll would be so long that a store call
            // takes more than a tenth of the store timeout, which the promise rules out.
            ready_tasks: pick(rng, &[4, 10, 25]),
            round: Duration::from_millis(pick(rng, &[10, 20])),
            blocks_retries: rng.bool(),
        }
    }
}

pub(super) async fn play(seed: u64, plan: &Plan) -> Ledger {
    let ledger = Ledger::new(seed);
    ledger.occurs(format!("{:?}", plan.fault));
    let outage = Instant::now()..Instant::now() + Duration::from_secs(10);
    let store = Arc::new(Hooked(Pooled::new(100, Duration::from_millis(1), plan.fault, outage.clone(), &ledger)));
    let policy = if plan.blocks_retries { OnAbandoned::Refuse } else { OnAbandoned::Rerun };
    let once = Once::new(Arc::clone(&store)).lease(LEASE).on_abandoned(policy).without_purge();
    for number in 0..plan.failed_claims {
        tokio::spawn(once.key(SCOPE, number.to_string()).run(async |_| Ok::<_, ()>(())));
    }
    sleep_until(outage.end).await;
    assert!(blocked_keys(&store.0, plan).await > 0, "claims have arrived during the outage");

    let tasks = Vec::from_iter((0..plan.ready_tasks).map(|_| tokio::spawn(stay_ready(plan.round / plan.ready_tasks))));
    sleep(TIME_TO_FREE).await;
    tasks.iter().for_each(|task| task.abort());
    let blocked = blocked_keys(&store.0, plan).await;
    ledger.note(format!("{blocked} keys are blocked {TIME_TO_FREE:?} after the outage"));
    ledger.lock().require(blocked == 0, "a busy runtime frees its keys when the store is back");
    ledger
}

pub(super) fn all_choices() -> impl Iterator<Item = String> {
    FAULTS.into_iter().map(|fault| format!("{fault:?}"))
}

async fn blocked_keys(store: &Pooled, plan: &Plan) -> usize {
    let mut blocked = 0;
    for number in 0..plan.failed_claims {
        let id = RecordId::new(SCOPE.into(), IdempotencyKey::new(&number.to_string()).unwrap());
        blocked += usize::from(store.records.lookup(&id).await.unwrap().is_some());
    }
    blocked
}

/// Uses this much CPU time in each poll. It wakes itself, because `yield_now` would let all other tasks go first.
async fn stay_ready(each_poll: Duration) {
    poll_fn(|cx| {
        advance(each_poll).now_or_never();
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{self:?}")
    }
}
