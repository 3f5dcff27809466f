//! One process of a service that pays and books an order.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use axum::body::Body;
use http::{Request, Response};
use tokio::time::Instant;
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{
    Attempt, IdempotencyKey, IdempotencyLayer, MemoryStore, OnAbandoned, Once, OnceFuture, Outcome, Ran, Settled,
    StepError, store::RecordId,
};

use super::plan::{Plan, Start};
use crate::{ledger::Ledger, network::Link, shop_ledger::HOUR, world::World};

const SCOPE: &str = "shop";
const KEY: &str = "order";

/// What has really happened at the bank and at the booking service.
#[derive(Debug, Default)]
pub(super) struct SideEffects {
    /// The times of the payouts that stand, by their batch and person.
    pub(super) payouts: BTreeMap<(u32, usize), Vec<Instant>>,
    /// The keys of the bookings, by which that service deduplicates.
    pub(super) bookings: BTreeSet<String>,
    pub(super) refunds: usize,
    /// Whether an attempt has tried to refund because the booking has failed with `StepError::Store`.
    pub(super) has_ignored_store_error: bool,
    pub(super) attempts: u32,
    /// Whether the work's own calls have stopped failing.
    pub(super) is_healed: bool,
}

#[derive(Clone)]
pub(super) struct Process {
    pub(super) link: Link,
    work: Work,
    layer: IdempotencyLayer<Link>,
    once: Option<Once>,
}

#[derive(Clone)]
struct Work {
    plan: Plan,
    link: Link,
    effects: Arc<Mutex<SideEffects>>,
    payouts: Once,
}

pub(super) fn id() -> RecordId {
    RecordId::new(SCOPE.into(), IdempotencyKey::new(KEY).unwrap())
}

impl SideEffects {
    pub(super) fn payouts_to(&self, person: usize) -> usize {
        self.payouts.iter().filter(|((_, paid), _)| *paid == person).map(|(_, times)| times.len()).sum()
    }
}

impl Process {
    pub(super) fn start(
        plan: Plan,
        ledger: &Ledger,
        store: &Arc<MemoryStore>,
        effects: &Arc<Mutex<SideEffects>>,
    ) -> Self {
        let link = Link::new(0, ledger.clone(), Arc::clone(store));
        let (lease, store_timeout) = link.limits();
        let new = || IdempotencyLayer::new(link.clone()).without_purge().lease(lease).store_timeout(store_timeout);
        let work = Work { plan, link: link.clone(), effects: Arc::clone(effects), payouts: Once::from(new()) };
        // The booking service never forgets a key.
        let layer = new().recommended().repeat_steps_for(10_000 * HOUR).scope(|_| Some(SCOPE.into()));
        // A nested key is no step, so only this policy lets plain work continue after a crash.
        let mut layer = if plan.is_resumable { layer.resumable() } else { layer.on_abandoned(OnAbandoned::Rerun) };
        let mut once = plan.is_once.then(|| Once::from(layer.clone()));
        let own = work.clone();
        let finish = move |attempt, batch| own.recover(attempt, batch);
        if plan.has_recovery && plan.is_once {
            once = once.map(|once| once.recover_from(KEY, finish));
        } else if plan.has_recovery {
            layer = layer.recover_from(KEY, async move |attempt, batch| respond(finish(attempt, batch).await.is_ok()));
        }
        Self { link, work, layer, once }
    }

    pub(super) async fn call(self) {
        let work = self.work;
        if let Some(once) = self.once {
            return drop(once.key(SCOPE, KEY).run(|attempt| work.handle(attempt)).await);
        }
        let is_resumable = work.plan.is_resumable;
        let service = self.layer.layer(service_fn(move |request: Request<_>| {
            let handled = work.clone().handle(request.extensions().get::<Attempt>().unwrap().clone());
            async move {
                let mut response = respond(handled.await.is_ok());
                if !is_resumable && !response.status().is_success() {
                    response.extensions_mut().insert(Outcome::Interrupted);
                }
                Ok::<_, Infallible>(response)
            }
        }));
        let request = Request::post("/").header("idempotency-key", KEY).body(Body::empty()).unwrap();
        drop(service.oneshot(request).await);
    }

    pub(super) async fn is_idle(&self) -> bool {
        self.layer.drain(Duration::ZERO).await + self.work.payouts.drain(Duration::ZERO).await == 0
    }
}

fn respond(has_succeeded: bool) -> Response<Body> {
    let head = Response::builder();
    if has_succeeded { head } else { head.status(502) }.body(Body::empty()).unwrap()
}

impl Work {
    async fn handle(self, attempt: Attempt) -> Result<(), &'static str> {
        self.begin(&attempt)?;
        if self.plan.start == Start::SpawnBesideDecision {
            let payout = tokio::spawn(self.payout(0, 0));
            let batch = self.decide(&attempt, 0).await;
            payout.await.unwrap().map_err(|_| "the payout has failed")?;
            let batch = batch?;
            return self.clean_up_after(self.book(&attempt).await, batch).await;
        }
        // Only resumable work keeps a decision for its nested runs. If it lost one, it would pay under new keys.
        let batch = if self.plan.is_resumable { self.effects().attempts } else { 0 };
        let batch = self.decide(&attempt, batch).await?;
        self.fulfil(&attempt, batch).await
    }

    async fn recover(self, attempt: Attempt, batch: u32) -> Result<(), &'static str> {
        self.begin(&attempt)?;
        self.fulfil(&attempt, batch).await.inspect(|()| self.link.ledger.occurs("a recovery finishes the order"))
    }

    fn begin(&self, attempt: &Attempt) -> Result<(), &'static str> {
        self.effects().attempts += 1;
        self.link.ledger.note(format!("attempt {} begins", attempt.number()));
        self.may_fail(if attempt.is_rerun() { 4 } else { 1 }, "an attempt fails before the payouts")
    }

    async fn decide(&self, attempt: &Attempt, batch: u32) -> Result<u32, &'static str> {
        let read = async || {
            self.link.work().await;
            tokio::time::sleep(Duration::from_millis(5)).await;
            Ok::<_, ()>(batch)
        };
        attempt.decide(KEY, read).await.map_err(|_| "the decision has failed")
    }

    async fn fulfil(&self, attempt: &Attempt, batch: u32) -> Result<(), &'static str> {
        let result = async {
            for person in 0..self.plan.people {
                self.may_fail(if person > 0 { 3 } else { 0 }, "an attempt fails between two payouts")?;
                let run = self.payout(batch, person);
                let ran = if self.plan.start == Start::Await { run.await } else { tokio::spawn(run).await.unwrap() };
                self.note_payout(batch, person, ran.map_err(|_| "a payout has failed")?);
                self.link.hazard().await;
            }
            self.book(attempt).await
        };
        self.clean_up_after(result.await, batch).await
    }

    /// The bank has no idempotency keys, so only a rerun looks for its earlier payout.
    fn payout(&self, batch: u32, person: usize) -> OnceFuture<(), ()> {
        let work = self.clone();
        self.payouts.key("payouts", format!("{batch}/{person}")).run(async move |own| {
            work.link.hazard().await;
            if !own.is_rerun() || !work.effects().payouts.contains_key(&(batch, person)) {
                work.effects().payouts.entry((batch, person)).or_default().push(Instant::now());
                work.link.ledger.note(format!("person {person} is paid in batch {batch}"));
            }
            work.link.work().await;
            Ok(())
        })
    }

    fn note_payout(&self, batch: u32, person: usize, ran: Ran<()>) {
        let is_old = self.effects().payouts.get(&(batch, person)).is_some_and(|times| times[0].elapsed() > 25 * HOUR);
        if is_old && matches!(ran, Ran::Earlier(())) {
            let mode = if self.plan.is_resumable { "resumable" } else { "recommended" };
            self.link.ledger.occurs(format!("{mode} work replays a payout after its key has expired"));
        }
    }

    async fn book(&self, attempt: &Attempt) -> Result<(), &'static str> {
        let call = async |key| {
            self.may_fail(3, "the booking is never sent").inspect_err(|_| attempt.retract_step("book"))?;
            self.may_fail(1, "the booking is rejected")?;
            self.effects().bookings.insert(key);
            self.link.hazard().await;
            self.may_fail(2, "the reply to the booking is lost")
        };
        let booking = async {
            let booked = attempt.step("book", call).await;
            if booked.is_err() && self.plan.refunds_in_item {
                self.effects().has_ignored_store_error |= matches!(booked, Err(StepError::Store(_)));
                self.link.ledger.occurs("an item tries to refund after a failed booking");
                let refund = async |_| {
                    self.effects().refunds += 1;
                    Ok::<_, ()>(())
                };
                let _ = attempt.step("refund", refund).await;
            }
            booked.map_err(|_| "the booking has failed")
        };
        if self.plan.refunds_in_item {
            attempt.item("line", |_| booking).await.map_err(|_| "the item has failed")?;
        } else {
            booking.await?;
        }
        self.may_fail(3, "an attempt fails after the booking")
    }

    async fn clean_up_after(&self, result: Result<(), &'static str>, batch: u32) -> Result<(), &'static str> {
        for person in (0..self.plan.people).filter(|_| self.plan.forgets && result.is_err()) {
            let id = self.payouts.key("payouts", format!("{batch}/{person}")).id().unwrap();
            if self.payouts.forget(&id).await.unwrap() == Settled::Done {
                self.effects().payouts.remove(&(batch, person));
                self.link.ledger.note(format!("the payout to person {person} is taken back"));
                self.link.ledger.occurs("a payout is taken back and forgotten");
            }
        }
        result
    }

    /// Fails in so many of eight calls.
    fn may_fail(&self, eighths: u8, how: &'static str) -> Result<(), &'static str> {
        let ledger = &self.link.ledger;
        if self.effects().is_healed || ledger.lock().dice(how).u8(..8) >= eighths {
            return Ok(());
        }
        ledger.note(how.to_owned());
        ledger.occurs(how);
        Err(how)
    }

    fn effects(&self) -> MutexGuard<'_, SideEffects> {
        self.effects.lock().unwrap()
    }
}
