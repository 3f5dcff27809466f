//! The keys of a nested `Once` are kept as long as the outer work is unfinished, and no longer.

use std::sync::Mutex;

use futures_util::future::BoxFuture;
use tower_idempotency::store::RecordId;

use crate::engine::harness::*;

/// Pays four people at a bank without idempotency keys.
#[derive(Clone)]
struct Payroll {
    store: Arc<Faulty<MemoryStore>>,
    once: Once,
    shape: Shape,
    bank: Arc<Mutex<Bank>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Shape {
    Bare,
    Spawned,
    InStep,
    InItem,
    InPlainOnce,
    InResumableOnce,
}

struct Bank {
    /// The payout that fails, without a side effect.
    failing: Option<usize>,
    paid: [usize; 4],
}

impl Payroll {
    fn new(shape: Shape) -> Self {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        let bank = Arc::new(Mutex::new(Bank { failing: Some(2), paid: [0; 4] }));
        Self { once: Once::new(store.clone()), store, shape, bank }
    }

    fn pay(&self, person: usize) -> Result<usize, ()> {
        let mut bank = self.bank.lock().unwrap();
        (bank.failing != Some(person)).then(|| bank.paid[person] += 1).map(|()| person).ok_or(())
    }

    async fn pay_all(self) -> Result<(), ()> {
        for person in 0..4 {
            let own = self.clone();
            let run = self.once.key_from("payouts", person).run(async move |_| own.pay(person));
            let ran = if self.shape == Shape::Spawned { tokio::spawn(run).await.unwrap() } else { run.await };
            assert_eq!(ran.map_err(drop)?.into_result(), person);
        }
        Ok(())
    }

    fn run(self, attempt: Attempt) -> BoxFuture<'static, StatusCode> {
        let work = async move {
            attempt.decide("payroll", async || Ok::<_, ()>(())).await.map_err(drop)?;
            let within = |once: Once, own: Self| once.key("lists", "all").run(|_| own.pay_all());
            match self.shape {
                Shape::Bare | Shape::Spawned => self.pay_all().await,
                Shape::InStep => attempt.step("all", |_| self.pay_all()).await.map_err(drop),
                Shape::InItem => attempt.item("all", |_| self.pay_all()).await.map_err(drop),
                Shape::InPlainOnce => within(self.once.clone(), self).await.map(drop).map_err(drop),
                Shape::InResumableOnce => within(self.once.clone().resumable(), self).await.map(drop).map_err(drop),
            }
        };
        work.map(|done| status(if done.is_ok() { 201 } else { 502 })).boxed()
    }

    async fn send(&self, layer: &IdempotencyLayer<impl Store>) -> u16 {
        let own = self.clone();
        send::<1, _>(layer, |attempt| own.run(attempt)).await[0]
    }

    fn repair(&self) {
        self.bank.lock().unwrap().failing = None;
    }

    fn paid(&self) -> [usize; 4] {
        self.bank.lock().unwrap().paid
    }

    fn id(&self, person: usize) -> RecordId {
        self.once.key_from("payouts", person).id().unwrap()
    }

    async fn records_after(&self, time: Duration) -> usize {
        assert_eq!(self.once.drain(MINUTE).await, 0);
        sleep(MINUTE).await;
        advance(time).await;
        self.store.purge(1000).await.unwrap();
        self.store.inner().len()
    }
}

#[tokio::test(start_paused = true)]
async fn a_payroll_pays_everybody_once_however_long_it_waits() {
    use Shape::*;
    for shape in [Bare, Spawned, InStep, InItem, InPlainOnce, InResumableOnce] {
        for shares_store in [false, true] {
            let payroll = Payroll::new(shape);
            let store = if shares_store { payroll.store.clone() } else { Arc::new(Faulty::new(MemoryStore::new())) };
            let layer = resumable(store);
            for days in [2, 30, 100] {
                assert_eq!(payroll.send(&layer).await, 502);
                advance(days * DAY).await;
                if matches!(shape, InStep | InItem) {
                    assert_eq!(layer.retract_step(&id("k"), "all").await.unwrap(), Settled::Done);
                }
            }
            payroll.repair();
            assert_eq!((payroll.send(&layer).await, payroll.paid()), (201, [1; 4]), "{shape:?}");
            assert_eq!(payroll.records_after(DAY).await, 0, "{shape:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_pays_nobody_twice() {
    for is_completer in [true, false] {
        let payroll = Payroll::new(Shape::Bare);
        let own = payroll.clone();
        let layer = match is_completer {
            true => in_memory().recover_from("payroll", move |attempt, (): ()| own.run(attempt)),
            false => in_memory().recover("payroll", move |_| {
                own.clone()
                    .pay_all()
                    .map(|done| done.map(|()| Response::new(bytes::Bytes::new())).map_err(|()| "down".into()))
            }),
        };
        assert_eq!(payroll.send(&layer).await, 502);
        for _ in 0..3 {
            advance(2 * DAY).await;
            sleep(5 * MINUTE).await;
        }
        payroll.repair();
        sleep(180 * MINUTE).await;
        assert_eq!((fate(&layer).await, payroll.paid()), ("stored", [1; 4]));
        assert_eq!(payroll.records_after(DAY).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn recommended_work_keeps_its_nested_keys_too() {
    let (payroll, layer) = (Payroll::new(Shape::InStep), rerunning(MemoryStore::new()).recommended());
    assert_eq!(payroll.send(&layer).await, 502);
    advance(3 * DAY).await;
    assert_eq!(layer.retract_step(&id("k"), "all").await.unwrap(), Settled::Done);
    payroll.repair();
    assert_eq!((payroll.send(&layer).await, payroll.paid()), (201, [1; 4]));
}

#[tokio::test(start_paused = true)]
async fn a_nested_key_that_an_operator_or_a_recovery_has_finished_waits_for_the_outer_work() {
    for is_recovered in [false, true] {
        let (store, paid, layer) = (Arc::new(MemoryStore::new()), Runs::default(), in_memory());
        let once = Once::new(store.clone()).resumable();
        let recovery = async |attempt: Attempt| {
            attempt.skip_step("pay");
            Ok(())
        };
        let once = if is_recovered { once.recover("payouts", recovery) } else { once };
        let (key, own) = (once.key("payouts", "anna"), paid.clone());
        let payout = key.id().unwrap();
        let handler = async move |_: Attempt| {
            let run = key.run(async move |own_attempt| {
                own_attempt.step("pay", async |_| if own.count() == 1 { Err(()) } else { Ok(()) }).await
            });
            status(if run.await.is_ok() { 201 } else { 502 })
        };
        assert_eq!(send(&layer, handler.clone()).await, [502]);
        if !is_recovered {
            assert_eq!(Once::new(store.clone()).settle(&payout, &()).await.unwrap(), Settled::Done);
        }
        sleep(20 * MINUTE).await;
        assert!(matches!(once.status::<()>(&payout).await.unwrap(), KeyStatus::Completed(())));
        advance(60 * DAY).await;
        assert_eq!((send(&layer, handler).await, paid.total()), ([201], 1));
        advance(366 * DAY).await;
        assert!(store.lookup(&payout).await.unwrap().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_has_failed_in_a_plain_request_keeps_its_own_retention() {
    for is_recommended in [false, true] {
        let (store, mails) = (Arc::new(MemoryStore::new()), Runs::default());
        let (once, own) = (Once::new(store.clone()).retention(HOUR), mails.clone());
        let remind = move |is_down: bool| {
            let mails = own.clone();
            once.key("reminders", "anna").run(async move |_| if is_down { Err(()) } else { Ok(mails.count()) })
        };
        let layer = IdempotencyLayer::new(store).scope(|_| Some("tenant".into()));
        let layer = if is_recommended { layer.recommended() } else { layer };
        let nested = remind.clone();
        assert_eq!(send(&layer, move |_| nested(true).map(|_| status(201))).await, [201]);
        assert_eq!(remind(false).await.unwrap(), Ran::Now(1));
        advance(2 * HOUR).await;
        assert_eq!(remind(false).await.unwrap(), Ran::Now(2), "recommended: {is_recommended}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_ran_elsewhere_is_kept_once_the_outer_work_has_replayed_it() {
    let (payroll, layer) = (Payroll::new(Shape::Bare), in_memory());
    assert!(payroll.clone().pay_all().await.is_err());
    assert_eq!(payroll.send(&layer).await, 502);
    advance(2 * DAY).await;
    payroll.repair();
    assert_eq!((payroll.send(&layer).await, payroll.paid()), (201, [1; 4]));
}

#[tokio::test(start_paused = true)]
async fn a_result_outlasts_a_failure_to_write_or_read_its_copy() {
    let (payroll, layer) = (Payroll::new(Shape::Bare), in_memory());
    payroll.store.fail_next(Operation::Complete, Fault::BeforeEffect);
    assert_eq!(payroll.send(&layer).await, 502);
    advance(2 * DAY).await;
    payroll.repair();
    payroll.store.fail_next(Operation::Lookup, Fault::BeforeEffect);
    assert_eq!([payroll.send(&layer).await, payroll.send(&layer).await], [502, 201]);
    assert_eq!(payroll.paid(), [1; 4]);
}

#[tokio::test(start_paused = true)]
async fn the_copies_of_a_finished_step_are_removed_although_the_work_goes_on() {
    let payroll = Payroll::new(Shape::InStep);
    payroll.repair();
    let own = payroll.clone();
    assert_eq!(send(&in_memory(), |attempt| own.run(attempt).map(|_| FAILED)).await, [500]);
    assert_eq!(payroll.records_after(Duration::ZERO).await, 4);
}

#[tokio::test(start_paused = true)]
async fn work_that_has_outlasted_its_nested_keys_waits_for_an_operator() {
    for is_of_earlier_release in [true, false] {
        let (payroll, store) = (Payroll::new(Shape::Bare), Arc::new(MemoryStore::new()));
        let (layer, (log, _guard)) = (resumable(store.clone()), Log::start());
        if is_of_earlier_release {
            // Version 0.1.5 writes this list, and its nested keys have no copies.
            assert!(payroll.clone().pay_all().await.is_err());
            assert_eq!(send(&layer, async |attempt| failing(&attempt, "a", 502).await).await, [502]);
            let mut list = Response::new(bytes::Bytes::from(r#" "(nested Once)" 0 null"#));
            list.headers_mut().insert("steps-within", HeaderValue::from_static("-"));
            let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
            let lease = Lease { term: Duration::ZERO, unsettled: 1000 * DAY };
            let written = store.renew(&id("k"), token, lease, Some(&StoredResponse::of(&list))).await;
            assert_eq!(written.unwrap(), Fenced::Applied);
        } else {
            assert_eq!(payroll.send(&layer).await, 502);
        }
        advance(if is_of_earlier_release { 2 } else { 366 } * DAY).await;
        payroll.repair();
        assert_eq!([payroll.send(&layer).await, payroll.send(&layer).await], [502; 2]);
        assert_eq!(payroll.paid(), [1, 1, 0, 0]);
        assert!(!log.events("nested_keys_expired", &["step=\"(expired Once)\""]).is_empty());

        for person in 0..2_usize {
            payroll.once.key_from("payouts", person).run(async move |_| Ok::<_, ()>(person)).await.unwrap();
        }
        assert_eq!(layer.retract_step(&id("k"), "(expired Once)").await.unwrap(), Settled::Done);
        assert_eq!((payroll.send(&layer).await, payroll.paid()), (201, [1; 4]));
        assert!(matches!(payroll.once.status(&payroll.id(3)).await.unwrap(), KeyStatus::Completed(3)));
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_gets_its_copy_also_after_an_operator_has_resumed_its_new_record() {
    let (payroll, layer) = (Payroll::new(Shape::Bare), in_memory());
    assert_eq!(payroll.send(&layer).await, 502);
    advance(2 * DAY).await;
    // This leaves the record of an attempt that dies between its claim and the lookup of the copy.
    payroll.once.key_from("payouts", 0).run(async |_| Err::<usize, _>(())).await.unwrap_err();
    assert_eq!(payroll.once.resume(&payroll.id(0)).await.unwrap(), Settled::Done);
    payroll.repair();
    assert_eq!((payroll.send(&layer).await, payroll.paid()), (201, [1; 4]));
}

#[tokio::test(start_paused = true)]
async fn a_copy_outlasts_a_day_of_attempts_that_fail_before_they_reach_its_key() {
    let payroll = Payroll::new(Shape::Bare);
    payroll.repair();
    let jobs = payroll.once.clone().recommended();
    for hour in 0..=25 {
        let own = payroll.clone();
        let job = jobs.key("jobs", "december").run(async move |_| {
            matches!(hour, 0 | 25).then_some(()).ok_or(())?;
            own.pay_all().await?;
            (hour == 25).then_some(()).ok_or(())
        });
        assert_eq!(job.await.is_ok(), hour == 25);
        advance(60 * MINUTE).await;
    }
    assert_eq!(payroll.paid(), [1; 4]);
    assert_eq!(payroll.records_after(DAY).await, 0);
}

/// The runbook's table of the data that remains says this.
#[tokio::test(start_paused = true)]
async fn only_erasing_the_scope_keeps_a_retry_from_restoring_an_erased_result() {
    for erases_scope in [false, true] {
        let payroll = Payroll::new(Shape::Bare);
        let layer = in_memory();
        assert_eq!(payroll.send(&layer).await, 502);
        if erases_scope {
            assert_eq!(payroll.once.erase_scope(&"payouts".into()).await.unwrap().abandoned, 1);
        } else {
            assert_eq!(payroll.once.erase(&payroll.id(0)).await.unwrap(), Settled::Done);
        }
        advance(2 * DAY).await;
        payroll.send(&layer).await;
        let is_restored = matches!(payroll.once.status(&payroll.id(0)).await.unwrap(), KeyStatus::Completed(0));
        assert_eq!((is_restored, payroll.paid()), (!erases_scope, [1, 1, 0, 0]));
    }
}

#[tokio::test(start_paused = true)]
async fn equal_outer_and_nested_keys_in_two_scopes_keep_their_own_copies() {
    let once = Once::new(MemoryStore::new());
    let payouts = Runs::default();
    let pay_both = |scope| {
        let people = ["anna", "bert"].map(|person| once.key(person, "payout"));
        let payouts = payouts.clone();
        once.clone().resumable().key(scope, "payroll").run(async move |attempt| {
            attempt.step("debit", async |_| Ok::<_, ()>(())).await.unwrap();
            let mut paid = Vec::new();
            for person in people {
                let payouts = payouts.clone();
                paid.push(person.run(async move |_| Ok::<_, ()>(payouts.count())).await.unwrap().into_result());
            }
            if attempt.is_rerun() { Ok(paid) } else { Err("the booking has failed") }
        })
    };
    for scope in ["north", "south"] {
        pay_both(scope).await.unwrap_err();
    }
    // The nested keys expire, and each payroll removes its copies when it ends.
    for scope in ["north", "south"] {
        fast_forward(2 * DAY).await;
        assert_eq!(pay_both(scope).await.unwrap().into_result(), [1, 2], "{scope}");
    }
}
