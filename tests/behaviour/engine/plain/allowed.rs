//! Steps work in a layer that has declared reruns, and in a record that already has some.

use std::future::pending;

use axum::routing::MethodRouter;
use support::charges::post_to;
use tower_idempotency::KeySource;

use crate::engine::harness::*;

type Layer = IdempotencyLayer<Arc<dyn Store>>;
type Change = fn(Layer) -> Layer;

/// How a charge fails.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Trouble {
    Unavailable,
    Interrupted,
    Panic,
    Timeout,
}

const TROUBLES: [Trouble; 4] = [Trouble::Unavailable, Trouble::Interrupted, Trouble::Panic, Trouble::Timeout];

const RERUN: Change = |layer| layer.on_abandoned(OnAbandoned::Rerun);

fn plain() -> Layer {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    IdempotencyLayer::new(store).scope(|_| Some("tenant".into())).run_timeout(MINUTE)
}

/// Reserves and charges, and records the step keys of both. The first charges fail in the given ways.
#[derive(Clone, Default)]
struct Checkout {
    reservations: CountingGateway,
    charges: CountingGateway,
}

impl Checkout {
    fn route(&self, troubles: &[Trouble]) -> MethodRouter {
        let (Self { reservations, charges }, troubles) = (self.clone(), troubles.to_vec());
        post_boxed(async move |attempt: Attempt| {
            attempt.step("reserve", |key| reservations.charge(key)).await.unwrap();
            let charge = async |key| match troubles.get(charges.charge(key).await.unwrap() - 1) {
                Some(Trouble::Unavailable) => Err((status(503), None, ())),
                Some(Trouble::Interrupted) => Err((status(502), Some(Outcome::Interrupted), ())),
                Some(Trouble::Panic) => panic!("the gateway's reply is malformed"),
                Some(Trouble::Timeout) => pending().await,
                None => Ok(()),
            };
            attempt.step("charge", charge).await.map(|()| StatusCode::CREATED)
        })
    }

    /// Checks that the reservation has run once, and that all of these charges had the same step key.
    #[track_caller]
    fn assert_finished_after(&self, charges: usize, case: &str) {
        assert_eq!((self.reservations.charges(), self.charges.charges()), (1, charges), "{case}");
        let keys = self.charges.0.lock().unwrap();
        assert!(keys.iter().all(|key| *key == keys[0]), "{case}: {keys:?}");
    }
}

async fn pay(route: MethodRouter, layer: &Layer) -> u16 {
    let app = Router::new().route("/pay", route).route_layer(layer.clone()).layer(CatchPanicLayer::new());
    post_to(&app, &[("content-type", "application/json")], r#"{"id": "k"}"#).await.status.as_u16()
}

#[tokio::test(start_paused = true)]
async fn a_retry_finishes_the_steps_of_each_layer_that_has_declared_reruns() {
    let layers: [(&str, Change); 9] = [
        ("resumable", Layer::resumable),
        ("resumable grpc", |layer| layer.grpc().resumable()),
        ("Rerun", RERUN),
        ("recommended with Rerun", |layer| RERUN(layer.recommended())),
        ("ask", |layer| layer.on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun))),
        ("recover", |layer| layer.recover("orders", |_| pending())),
        ("recover_from", |layer| layer.recover_from("order", async |_, (): ()| ())),
        ("webhook", |layer| layer.webhook("bank", KeySource::json("/id"), |_, _| true)),
        ("agentic_commerce", |layer| layer.agentic_commerce(|_| Some("agent".into()))),
    ];
    for (name, change) in layers {
        for trouble in TROUBLES {
            let (layer, checkout, case) = (change(plain()), Checkout::default(), format!("{name}, {trouble:?}"));
            assert!(pay(checkout.route(&[trouble]), &layer).await >= 500, "{case}");
            assert_eq!(pay(checkout.route(&[trouble]), &layer).await, 201, "{case}");
            checkout.assert_finished_after(2, &case);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_with_refuse_has_steps_that_an_operator_can_resume() {
    let (layer, checkout) = (plain().on_abandoned(OnAbandoned::Refuse), Checkout::default());
    let route = || checkout.route(&[Trouble::Interrupted]);
    assert_eq!([pay(route(), &layer).await, pay(route(), &layer).await], [502, 409]);
    assert_eq!(layer.retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
    assert_eq!(pay(route(), &layer).await, 201);
    checkout.assert_finished_after(2, "Refuse");
}

#[tokio::test(start_paused = true)]
async fn a_route_whose_own_layer_reruns_has_steps_inside_a_plain_layer_that_claims_its_record() {
    for trouble in TROUBLES {
        let (outer, checkout) = (plain(), Checkout::default());
        let route = || checkout.route(&[trouble]).route_layer(RERUN(outer.clone()));
        assert!(pay(route(), &outer).await >= 500, "{trouble:?}");
        assert_eq!(pay(route(), &outer).await, 201, "{trouble:?}");
        checkout.assert_finished_after(2, &format!("{trouble:?}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_plain_layer_gives_a_route_no_steps() {
    let (layer, charges) = (plain(), Runs::default());
    let own = charges.clone();
    let route = post_boxed(async move |attempt| step(&attempt, "charge", &own).await.and(CREATED));
    assert_eq!((pay(route.route_layer(layer.clone()), &layer).await, charges.total()), (500, 0));
}

#[tokio::test(start_paused = true)]
async fn a_plain_layer_that_reruns_keeps_its_steps_when_it_fails_open() {
    let (store, charges) = (shared(), Runs::default());
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    let own = charges.clone();
    let handler = async move |attempt| step(&attempt, "charge", &own).await.and(CREATED);
    assert_eq!((send(&rerunning(store).on_outage(OnOutage::Proceed), handler).await, charges.total()), ([201], 1));
}

/// The layer that reruns stands for a plain layer of version 0.2.0, which had steps.
#[tokio::test(start_paused = true)]
async fn a_half_finished_record_is_finished_with_the_same_step_keys_under_a_plain_or_a_resumable_layer() {
    let layers: [(&str, Change); 3] =
        [("new", |layer| layer), ("recommended", Layer::recommended), ("resumable", Layer::resumable)];
    for (name, change) in layers {
        for troubles in TROUBLES.into_iter().flat_map(|first| TROUBLES.map(|second| [first, second])) {
            let (layer, checkout, case) = (plain(), Checkout::default(), format!("{name}, {troubles:?}"));
            assert!(pay(checkout.route(&troubles), &RERUN(layer.clone())).await >= 500, "{case}");
            let layer = change(layer);
            assert!(pay(checkout.route(&troubles), &layer).await >= 500, "{case}");
            assert_eq!(pay(checkout.route(&troubles), &layer).await, 201, "{case}");
            checkout.assert_finished_after(3, &case);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_half_finished_record_may_start_new_calls_even_if_it_has_only_a_receipt() {
    for mode in [PLAIN.without_rerun(), RECOMMENDED.without_rerun(), RESUMABLE] {
        for (first, retry) in [
            (("commit debit; crash", "ran debit, committed debit, 500"), "ran ship, 500"),
            (("commit debit { fail }", "ran debit, 500"), "ran debit, committed debit, ran ship, 500"),
            (("commit debit; step ship { crash }", "ran debit, committed debit, ran ship, 500"), "ran ship, 500"),
        ] {
            let mut scenario = check(PLAIN, &[first]).await;
            scenario.mode = mode;
            let last = ("commit debit; step ship; item mail", "ran ship, ran mail, 201");
            scenario.check(&[("commit debit; step ship { fail }", retry), last]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rerun_of_a_record_without_steps_has_none_either() {
    for first in [("decide order; fail", "ran order, 500"), ("once mail; fail", "ran mail, 500")] {
        check(PLAIN.without_rerun(), &[first, ("step charge", "charge got Changed, 500"), ("", "409")]).await;
    }
}
