//! An order pays people under nested keys at a bank without idempotency keys, and is then booked. Its attempts fail
//! before, between and after the payouts, for hours or weeks. No operator helps, and the ledger must end up correct.

mod order;
mod plan;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use fastrand::Rng;
use tokio::time::{advance, timeout};
use tower_idempotency::{MemoryStore, Store, store::State};

use self::{
    order::{Process, SideEffects, id},
    plan::{Plan, STARTS},
};
use crate::{
    histories::{for_each_seed, on_paused_time},
    ledger::Ledger,
    limits::Limit,
    network::pause,
    shop_ledger::HOUR,
};

/// What the test has to see happen, besides each way to start the nested runs.
const EVENTS: [&str; 9] = [
    "an attempt fails before the payouts",
    "an attempt fails between two payouts",
    "an attempt fails after the booking",
    "the booking is never sent",
    "an item tries to refund after a failed booking",
    "a payout is taken back and forgotten",
    "a recovery finishes the order",
    "resumable work replays a payout after its key has expired",
    "recommended work replays a payout after its key has expired",
];

#[test]
fn nested_work_pays_everybody_once_however_its_attempts_fail() {
    let report = for_each_seed(400, 20_000, |seed, report| {
        let (plan, ledger) = on_paused_time(seed, simulate(seed));
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    report.require(EVENTS.into_iter().map(str::to_owned).chain(STARTS.map(|start| format!("{start:?}"))));
}

struct History {
    plan: Plan,
    ledger: Ledger,
    store: Arc<MemoryStore>,
    effects: Arc<Mutex<SideEffects>>,
    process: Process,
    /// Whether the store has had a response for the order.
    is_completed: bool,
}

async fn simulate(seed: u64) -> (Plan, Ledger) {
    let mut rng = Rng::with_seed(seed).fork();
    let plan = Plan::generate(&mut rng);
    let ledger = Ledger::new(seed);
    ledger.occurs(format!("{:?}", plan.start));
    let store = Arc::new(MemoryStore::new());
    let effects = Arc::new(Mutex::new(SideEffects::default()));
    let process = Process::start(plan, &ledger, &store, &effects);
    let mut history = History { plan, ledger, store, effects, process, is_completed: false };

    for episode in 0..rng.u8(1..6) {
        history.ledger.lock().is_healed = !plan.has_faults;
        if episode == 0 || plan.has_client {
            history.send().await;
        }
        // The record of recommended work without steps lasts for a day after each attempt.
        history.pass(rng.choice(if plan.is_resumable { [1, 26, 500] } else { [1, 13, 20] }).unwrap()).await;
    }
    history.ledger.lock().is_healed = true;
    history.effects.lock().unwrap().is_healed = true;
    if plan.has_client {
        history.send().await;
    }
    // The first pass may only give up a takeover that has arrived late.
    for _ in 0..2 {
        history.pass(2).await;
    }
    history.judge();
    (plan, history.ledger)
}

impl History {
    /// Retries until an attempt has begun. A request after the retention would be a new order, so the client sends none
    /// once the order is complete.
    async fn send(&mut self) {
        let attempts = self.effects.lock().unwrap().attempts;
        for _ in 0..20 {
            if self.is_completed || self.effects.lock().unwrap().attempts > attempts {
                return;
            }
            tokio::spawn(timeout(Duration::from_secs(60), self.process.clone().call()));
            self.come_to_rest().await;
        }
        self.ledger.lock().require(false, "a retry gets to run");
    }

    async fn pass(&mut self, hours: u32) {
        // A claim that has timed out is no run, but may still be under way, and the jump must not delay it by hours.
        pause(2000).await;
        self.ledger.note(format!("{hours} hours pass"));
        advance(hours * HOUR).await;
        self.come_to_rest().await;
    }

    /// Restarts a dead process, and waits until no run and no call of the store is under way.
    async fn come_to_rest(&mut self) {
        for _ in 0..40 {
            pause(4000).await;
            if self.process.link.is_dead() {
                self.process = Process::start(self.plan, &self.ledger, &self.store, &self.effects);
            } else if self.process.is_idle().await {
                let record = self.store.lookup(&id()).await.unwrap();
                self.is_completed |= record.is_some_and(|record| matches!(record.state, State::Completed(_)));
                return;
            }
        }
        self.ledger.lock().require(false, "every run ends");
    }

    fn judge(&self) {
        let effects = self.effects.lock().unwrap();
        let mut ledger = self.ledger.lock();
        ledger.note(format!("completed: {}, {effects:?}", self.is_completed));
        let paid: Vec<_> = (0..self.plan.people).map(|person| effects.payouts_to(person)).collect();
        ledger.require(paid.iter().all(|count| *count <= 1), "nobody is paid twice");
        let limits = [(Limit::StoreErrorIgnored, effects.has_ignored_store_error)];
        let outcomes = effects.bookings.len() + effects.refunds;
        ledger.require(effects.bookings.len() <= 1, "an order is booked under one key");
        ledger.require_unless(outcomes <= 1, "an order is booked or refunded at most once", &limits);
        let is_whole = paid.iter().all(|count| *count == 1) && effects.bookings.len() == 1;
        ledger.require(is_whole || !self.is_completed, "a completed order has all its payouts and its booking");
        let (is_answered, is_finished) =
            (self.is_completed || !self.plan.has_client, self.is_completed || effects.payouts.is_empty());
        ledger.require_unless(is_answered, "a client who keeps retrying gets a result", &limits);
        ledger.require_unless(is_finished, "an order that has paid somebody is finished", &limits);
    }
}
