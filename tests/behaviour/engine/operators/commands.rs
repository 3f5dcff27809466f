//! An operator settles or retracts an unfinished step, and the handler's own code then finishes the work.

use std::sync::Mutex;

use support::fresh::KINDS;
use tokio::sync::Notify;
use tower_idempotency::store::StoreError;

use crate::engine::harness::*;

/// A bank without keys, so each call is a payout. The replies to its first `lost` calls get lost.
#[derive(Clone, Default)]
struct Bank {
    lost: usize,
    keys: Arc<Mutex<Vec<String>>>,
    booked: Arc<Mutex<Vec<String>>>,
}

impl Bank {
    fn losing(lost: usize) -> Self {
        Self { lost, ..Self::default() }
    }

    async fn pay(&self, key: String) -> Result<String, StatusCode> {
        self.keys.lock().unwrap().push(key);
        if self.calls() > self.lost { Ok(format!("po_{}", self.calls())) } else { Err(StatusCode::GATEWAY_TIMEOUT) }
    }

    fn calls(&self) -> usize {
        self.keys.lock().unwrap().len()
    }

    fn booked(&self) -> Vec<String> {
        self.booked.lock().unwrap().clone()
    }

    async fn fulfil(self, attempt: Attempt) -> Reply {
        let payout = attempt.step("payout", |key| self.pay(key)).await?;
        let book = async |_| {
            self.booked.lock().unwrap().push(payout);
            Ok(())
        };
        attempt.step("book", book).await.and(CREATED)
    }

    async fn handle(self, attempt: Attempt) -> Reply {
        attempt.decide("order", async || Ok(())).await?;
        self.fulfil(attempt).await
    }

    async fn send(&self, layer: &IdempotencyLayer<impl Store>) -> u16 {
        let own = self.clone();
        send::<1, _>(layer, |attempt| own.handle(attempt)).await[0]
    }

    fn recovering<S: Store>(&self, layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
        let own = self.clone();
        layer.recover_from("order", |attempt, ()| own.fulfil(attempt))
    }
}

fn refusing<S: Store>(store: S) -> IdempotencyLayer<S> {
    resumable(store).on_abandoned(OnAbandoned::Refuse)
}

#[track_caller]
fn done(settled: Result<Settled, StoreError>) {
    assert_eq!(settled.unwrap(), Settled::Done);
}

#[tokio::test(start_paused = true)]
async fn the_next_retry_or_search_finishes_a_stuck_key_whatever_has_kept_it() {
    let policies = [OnAbandoned::Rerun, OnAbandoned::Refuse, OnAbandoned::ask(async |_| Verdict::Refuse)];
    for (policy, case) in policies.iter().flat_map(|policy| (0..4).map(move |case| (policy, case))) {
        let (is_paid, is_retried) = (case & 1 > 0, case & 2 > 0);
        let (bank, store) = (Bank::losing(1), Arc::new(MemoryStore::new()));
        let layer = resumable(store.clone()).on_abandoned(policy.clone()).repeat_steps_for(MINUTE);
        let layer = if is_retried { layer } else { bank.recovering(layer) };
        assert_eq!(bank.send(&layer).await, 504);
        // Only `ask` still gets recoveries. Their backoff has grown to an hour, and one has just failed.
        fast_forward(30 * HOUR).await;
        let attempts = async || store.lookup(&id("k")).await.unwrap().unwrap().attempt;
        let earlier = attempts().await;
        while !is_retried && matches!(policy, OnAbandoned::Ask(_)) && attempts().await == earlier {
            sleep(MINUTE).await;
        }
        assert_eq!((fate(&layer).await, bank.calls()), ("interrupted", 1));

        // As the program, it knows none of the service's options.
        let operator = IdempotencyLayer::new(store.clone());
        done(match is_paid {
            true => operator.settle_step(&id("k"), "payout", "po_1").await,
            false => operator.retract_step(&id("k"), "payout").await,
        });
        if !is_retried {
            sleep(MINUTE + MINUTE / 60).await;
            assert_eq!(fate(&layer).await, "stored", "{policy:?}, {case}");
        }
        assert_eq!(bank.send(&layer).await, 201, "{policy:?}, {case}");
        let calls = if is_paid { 1 } else { 2 };
        assert_eq!((bank.calls(), bank.booked()), (calls, vec![format!("po_{calls}")]));
        assert!(bank.keys.lock().unwrap().windows(2).all(|keys| keys[0] == keys[1]));
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_of_the_operators_own_layer_begins_at_once() {
    let bank = Bank::losing(1);
    let layer = bank.recovering(refusing(MemoryStore::new()));
    bank.send(&layer).await;
    sleep(MINUTE / 2).await;
    done(layer.settle_step(&id("k"), "payout", "po_1").await);
    sleep(MINUTE / 60).await;
    assert_eq!(bank.booked(), ["po_1"]);
}

#[tokio::test(start_paused = true)]
async fn a_retraction_allows_one_call() {
    let bank = Bank::losing(2);
    let layer = bank.recovering(refusing(MemoryStore::new()));
    bank.send(&layer).await;
    done(layer.retract_step(&id("k"), "payout").await);
    sleep(3 * HOUR).await;
    assert_eq!((bank.send(&layer).await, bank.calls()), (409, 2));
    done(layer.resume(&id("k")).await);
    sleep(3 * HOUR).await;
    assert_eq!((bank.send(&layer).await, bank.calls()), (409, 2));
}

#[tokio::test(start_paused = true)]
async fn under_refuse_no_attempt_begins_while_another_step_is_unfinished() {
    let (bank, layer) = (Bank::losing(2), refusing(MemoryStore::new()));
    let own = bank.clone();
    let handler = async move |attempt: Attempt| {
        let first = attempt.item("payout 1", |key| own.pay(key)).await;
        attempt.item("payout 2", |key| own.pay(key)).await.and(first).and(CREATED)
    };
    assert_eq!(send(&layer, handler.clone()).await, [504, 409]);
    done(layer.settle_step(&id("k"), "payout 1", "po_1").await);
    assert_eq!(send(&layer, handler.clone()).await, [409]);
    done(layer.retract_step(&id("k"), "payout 2").await);
    assert_eq!((send(&layer, handler).await, bank.calls()), ([201], 3));
}

#[tokio::test(start_paused = true)]
async fn a_retracted_step_goes_on_after_the_finished_steps_within_it() {
    let (bank, reservations, layer) = (Bank::losing(1), Runs::default(), refusing(MemoryStore::new()));
    let (own, counted) = (bank.clone(), reservations.clone());
    let handler = async move |attempt: Attempt| {
        let within = async |_| {
            step(&attempt, "reserve", &counted).await?;
            attempt.step("payout", |key| own.pay(key)).await
        };
        if attempt.step("all", within).await.is_ok() { CREATED } else { FAILED }
    };
    assert_eq!(send(&layer, handler.clone()).await, [500]);
    done(layer.settle_step(&id("k"), "payout", "po_1").await);
    assert_eq!(send(&layer, handler.clone()).await, [409]);
    done(layer.retract_step(&id("k"), "all").await);
    assert_eq!((send(&layer, handler).await, bank.calls(), reservations.total()), ([201], 1, 1));
}

#[tokio::test(start_paused = true)]
async fn resuming_allows_one_attempt_after_finished_steps() {
    for layer in [in_memory(), IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into()))] {
        let (layer, charges) = (layer.on_abandoned(OnAbandoned::Refuse), Runs::default());
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            step(&attempt, "charge", &own).await.unwrap();
            if attempt.number() < 4 { (status(500), Outcome::Interrupted) } else { (status(201), Outcome::Done) }
        };
        assert_eq!(send(&layer, handler.clone()).await, [500, 409]);
        for expected in [[500, 409], [201, 201]] {
            done(layer.resume(&id("k")).await);
            assert_eq!(send(&layer, handler.clone()).await, expected);
        }
        assert_eq!(charges.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_does_not_fit_says_why_and_changes_nothing() {
    let store = Arc::new(MemoryStore::new());
    let layer = resumable(store.clone());
    assert_eq!(layer.settle_step(&id("k"), "charge", &1).await.unwrap(), Settled::Absent);
    let own = layer.clone();
    let handler = async move |attempt: Attempt| {
        attempt.decide("order", async || Ok(())).await?;
        step(&attempt, "reserve", &Runs::default()).await?;
        let charge = async |_| {
            assert_eq!(own.settle_step(&id("k"), "charge", &1).await.unwrap(), Settled::InFlight);
            assert_eq!(own.retract_step(&id("k"), "charge").await.unwrap(), Settled::InFlight);
            if attempt.is_rerun() { Ok(()) } else { Err(StatusCode::BAD_GATEWAY) }
        };
        attempt.step("charge", charge).await.and(CREATED)
    };
    assert_eq!(send(&layer, handler.clone()).await, [502]);
    let before = store.lookup(&id("k")).await.unwrap();
    for (name, why) in [("reserve", "`resume`"), ("order", "decision"), ("Charge", "\"charge\"")] {
        for refused in [layer.settle_step(&id("k"), name, &1).await, layer.retract_step(&id("k"), name).await] {
            let error = refused.unwrap_err();
            assert!(error.is_rejected() && error.to_string().contains(why), "{error}");
        }
    }
    let large = layer.settle_step(&id("k"), "charge", &"x".repeat(1 << 20)).await.unwrap_err();
    let no_json = std::collections::BTreeMap::from([((1, 2), 3)]);
    let no_json = layer.settle_step(&id("k"), "charge", &no_json).await.unwrap_err();
    assert!(large.to_string().contains("1048576") && no_json.to_string().contains("JSON"));
    assert_eq!(store.lookup(&id("k")).await.unwrap(), before);
    assert_eq!(send(&layer, handler).await, [201]);
    assert_eq!(layer.resume(&id("k")).await.unwrap(), Settled::Completed);
}

#[tokio::test(start_paused = true)]
async fn a_result_can_be_corrected_until_an_attempt_has_read_it() {
    let ((log, _guard), bank, store) = (Log::start(), Bank::losing(1), Arc::new(MemoryStore::new()));
    let layer = bank.recovering(refusing(store.clone())).recover_after(MINUTE / 6);
    bank.send(&layer).await;
    // The recovery has just logged that the key needs a person, and that must not hide the next error.
    sleep(MINUTE / 4 + MINUTE / 8).await;
    assert_eq!(log.lines(&["ERROR"]).len(), 1);
    let layer = layer.without_search();
    done(layer.settle_step(&id("k"), "payout", &7).await);
    assert_eq!([bank.send(&layer).await, bank.send(&layer).await], [500, 409]);
    assert_eq!(log.events("settled_with_wrong_type", &["ERROR", "settle-step", "payout", "String"]).len(), 1);

    done(layer.settle_step(&id("k"), "payout", "po_1").await);
    let (own, operator) = (bank.clone(), IdempotencyLayer::new(store.clone()));
    // Its process stands still after it has read the result, so it has no last write.
    let handler = async move |attempt: Attempt| {
        assert_eq!(attempt.step("payout", |key| own.pay(key)).await.unwrap(), "po_1");
        end_lease_of(&*store, &id("k")).await;
        let error = operator.settle_step(&id("k"), "payout", "po_2").await.unwrap_err();
        assert!(error.to_string().contains("`resume`"), "{error}");
        CREATED
    };
    assert_eq!((send(&layer, handler).await, bank.calls()), ([201], 1));
}

#[tokio::test(start_paused = true)]
async fn a_command_that_the_store_interrupts_allows_no_repeat() {
    let faults = [Fault::BeforeEffect, Fault::AfterEffect, Fault::HangBefore, Fault::HangAfter];
    for operation in [Operation::Lookup, Operation::Claim, Operation::Renew] {
        for fault in faults {
            let (bank, store) = (Bank::losing(1), Arc::new(Faulty::new(MemoryStore::new())));
            let layer = refusing(store.clone()).without_search();
            bank.send(&layer).await;
            store.fail_next(operation, fault);
            layer.settle_step(&id("k"), "payout", "po_1").await.unwrap_err();
            if bank.send(&layer).await == 409 {
                done(layer.settle_step(&id("k"), "payout", "po_1").await);
            }
            assert_eq!((bank.send(&layer).await, bank.calls(), bank.booked()), (201, 1, vec!["po_1".into()]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_run_cannot_go_on_from_a_step_that_was_settled() {
    let (bank, store, reply) = (Bank::default(), Arc::new(MemoryStore::new()), Arc::new(Notify::new()));
    let (paused, own, awaited) = (refusing(store.clone()), bank.clone(), reply.clone());
    let late = tokio::spawn(async move {
        let handler = async move |attempt: Attempt| {
            let wait = async |_| {
                awaited.notified().await;
                Ok("late".to_owned())
            };
            attempt.step("payout", wait).await?;
            attempt.step("book", |key| own.pay(key)).await.and(CREATED)
        };
        send::<1, _>(&paused, handler).await
    });
    sleep(MINUTE / 60).await;
    end_lease_of(&*store, &id("k")).await;
    let layer = refusing(store);
    done(layer.settle_step(&id("k"), "payout", "po_1").await);
    reply.notify_one();
    assert_ne!(late.await.unwrap(), [201]);
    assert_eq!((bank.send(&layer).await, bank.calls(), bank.booked()), (201, 0, vec!["po_1".into()]));
}

#[tokio::test(start_paused = true)]
async fn a_key_whose_refund_has_begun_stays_with_its_recovery() {
    let store = Arc::new(MemoryStore::new());
    let layer = resumable(store.clone()).recover("refunds", async |attempt| {
        attempt.skip_step("charge");
        attempt.step("refund", async |_| Err::<(), _>("a stored 500")).await?;
        Ok(http::Response::builder().status(410).body("".into())?)
    });
    let handler = async |attempt: Attempt| step(&attempt, "charge", &Runs::default()).await.and(FAILED);
    send::<1, _>(&layer, handler).await;
    sleep(8 * MINUTE + MINUTE / 2).await;
    done(IdempotencyLayer::new(store).settle_step(&id("k"), "refund", &()).await);
    assert_eq!(send(&layer, handler).await, [409]);
    sleep(MINUTE).await;
    assert_eq!(send(&layer, handler).await, [410]);
}

#[tokio::test(start_paused = true)]
async fn once_has_the_same_commands() {
    let bank = Bank::losing(2);
    let once = Once::new(MemoryStore::new()).resumable().on_abandoned(OnAbandoned::Refuse);
    let run = async || {
        let own = bank.clone();
        once.key("tenant", "k").run(async |attempt| own.handle(attempt).await.map(drop)).await
    };
    run().await.unwrap_err();
    done(once.retract_step(&id("k"), "payout").await);
    run().await.unwrap_err();
    done(once.resume(&id("k")).await);
    assert!(matches!(run().await, Err(OnceError::Refused(Rejection::OutcomeUnknown))));
    done(once.settle_step(&id("k"), "payout", "po_2").await);
    run().await.unwrap();
    assert_eq!((bank.calls(), bank.booked()), (2, vec!["po_2".into()]));
}

/// A retraction lowers the number of results, from which the version of the next list follows.
#[tokio::test]
async fn on_each_store_a_call_after_a_retracted_result_is_announced() {
    let stores = KINDS.iter().copied().map(Fresh::of);
    futures_util::future::join_all(stores.map(async |store| {
        let (bank, layer) = (Bank::losing(2), refusing(store.clone()).store_timeout(MINUTE));
        assert_eq!(bank.send(&layer).await, 504);
        done(layer.settle_step(&id("k"), "payout", &7).await);
        assert_eq!(bank.send(&layer).await, 500);
        done(layer.retract_step(&id("k"), "payout").await);
        assert_eq!([bank.send(&layer).await, bank.send(&layer).await], [504, 409]);
        assert!(stored_steps(&store).await.iter().any(|it| it.may_have_taken_effect() && !it.is_finished()));
        done(layer.settle_step(&id("k"), "payout", "po_2").await);
        assert_eq!((bank.send(&layer).await, bank.calls(), bank.booked()), (201, 2, vec!["po_2".into()]));
    }))
    .await;
}

/// A recovery of 0.1.4 gives each unfinished step the age of its record.
#[tokio::test(start_paused = true)]
async fn a_retracted_step_is_called_although_an_earlier_release_has_dated_it() {
    let (bank, store) = (Bank::losing(1), Arc::new(MemoryStore::new()));
    let layer = resumable(store.clone());
    assert_eq!(bank.send(&layer).await, 504);
    done(layer.retract_step(&id("k"), "payout").await);
    let record = store.lookup(&id("k")).await.unwrap().unwrap();
    let mut steps = record.steps.unwrap().to_response().unwrap();
    let notes = steps.headers_mut().insert("steps-notes", "dr,enrw1".try_into().unwrap()).unwrap();
    assert_eq!(notes.to_str().unwrap().trim_end_matches(|it: char| it.is_ascii_digit()), "dr,enrw");
    let ended = Lease { term: Duration::ZERO, unsettled: HOUR };
    let dated = store.renew(&id("k"), record.token, ended, Some(&StoredResponse::of(&steps))).await;
    assert_eq!((dated.unwrap(), bank.send(&layer).await, bank.calls()), (Fenced::Applied, 201, 2));
}

#[tokio::test(start_paused = true)]
async fn the_retracted_branches_of_a_join_do_not_wait_for_each_other() {
    let (layer, bank) = (refusing(MemoryStore::new()), Bank::losing(2));
    let own = bank.clone();
    let handler = async move |attempt: Attempt| {
        let line = |number: u8| {
            let (attempt, bank) = (attempt.clone(), own.clone());
            let work = async move |attempt: Attempt| {
                sleep(MINUTE / 60).await;
                attempt.step(&format!("payout {number}"), |key| bank.pay(key)).await.map_err(|_| status(504))
            };
            async move { attempt.step(&format!("line {number}"), |_| work(attempt.clone())).await }
        };
        let (first, second) = tokio::join!(line(1), line(2));
        first.and(second).and(CREATED)
    };
    assert_eq!((send(&layer, handler.clone()).await, bank.calls()), ([504], 2));
    for number in [1, 2] {
        done(layer.settle_step(&id("k"), &format!("payout {number}"), "po").await);
        done(layer.retract_step(&id("k"), &format!("line {number}")).await);
    }
    assert_eq!((send(&layer, handler).await, bank.calls()), ([201], 2));
}
