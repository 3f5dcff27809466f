//! A resumable layer within another layer. If both find the same key, the outer one owns the record.

use std::future::pending;

use axum::{
    extract::Request,
    middleware::{Next, from_fn},
    response::Response,
    routing::MethodRouter,
};
use http::header::{ETAG, SET_COOKIE};
use support::calls::until;
use tower_idempotency::{Fingerprinter, KeySource};

use crate::engine::harness::*;

type Layer = IdempotencyLayer<Arc<dyn Store>>;
type Change = fn(Layer) -> Layer;

const SAME: Change = |layer| layer;
const IGNORED: [&str; 2] = ["WARN", "outer"];

/// The outer layers that own the record of a resumable one, and what makes the inner one find no key.
const STACKS: [(Change, Change); 5] = [
    (SAME, SAME),
    (Layer::recommended, SAME),
    (Layer::resumable, SAME),
    (SAME, |layer| layer.key_headers([ETAG])),
    (SAME, |layer| layer.key_source(KeySource::json("/id"))),
];

fn plain() -> Layer {
    on(MemoryStore::new())
}

/// A plain layer that blocks no rerun of a layer inside it.
fn rerunning() -> Layer {
    plain().on_abandoned(OnAbandoned::Rerun).lease(30 * SECOND)
}

fn on(store: impl Store) -> Layer {
    IdempotencyLayer::new(Arc::new(store) as Arc<dyn Store>).scope(|_| Some("tenant".into()))
}

fn stack(outer: &Layer, inner: Layer, route: MethodRouter) -> Router {
    Router::new().route("/", route.route_layer(inner)).route_layer(outer.clone())
}

/// Puts middleware between the two layers.
fn stack_around<F>(
    outer: &Layer,
    between: impl Fn(Attempt, Request, Next) -> F + Clone + Send + Sync + 'static,
    inner: Layer,
    route: MethodRouter,
) -> Router
where
    F: Future<Output = Response> + Send + 'static,
{
    Router::new().route("/", route.route_layer(inner)).route_layer(from_fn(between)).route_layer(outer.clone())
}

async fn pay(app: &Router) -> u16 {
    request(app, "/", Some("k")).await
}

/// The reply to the first charge gets lost, and the handler responds with this status then.
async fn fulfil(attempt: Attempt, charges: Runs, code: u16) -> Reply {
    let charge = async |_| if charges.count() == 1 { Err(status(code)) } else { Ok(()) };
    attempt.step("charge", charge).await.and(CREATED)
}

fn buy(charges: &Runs, code: u16) -> MethodRouter {
    let charges = charges.clone();
    post(async move |attempt: Attempt| {
        attempt.decide("order", async || Ok(())).await?;
        fulfil(attempt, charges, code).await
    })
}

fn recovering(layer: Layer, charges: &Runs) -> Layer {
    let charges = charges.clone();
    layer.resumable().recover_from("order", move |attempt, ()| fulfil(attempt, charges, 500))
}

#[tokio::test(start_paused = true)]
async fn a_retry_or_a_recovery_finishes_the_work_of_the_inner_layer() {
    for (number, (outer, inner)) in STACKS.into_iter().enumerate() {
        for (code, sent, retries) in [(500, 500, true), (402, 503, true), (200, 503, true), (500, 500, false)] {
            let ((log, _guard), layer, charges) = (Log::start(), rerunning(), Runs::default());
            let app = stack(&outer(layer.clone()), inner(recovering(layer.clone(), &charges)), buy(&charges, code));
            assert_eq!(pay(&app).await, sent, "stack {number}");
            sleep(if retries { MINUTE } else { HOUR }).await;
            assert_eq!(fate(&layer).await, if retries { "interrupted" } else { "stored" }, "stack {number}");
            assert_eq!([pay(&app).await, pay(&app).await], [201; 2], "stack {number}");
            assert_eq!((charges.total(), log.events("inner_options_ignored", &IGNORED)), (2, vec![]), "stack {number}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_recover_function_of_the_inner_layer_gets_the_record_even_if_the_outer_layer_has_one() {
    let with_function: Change = |layer| layer.recover("others", async |_| Err("this is not its record".into()));
    for outer in [SAME, with_function] {
        let layer = plain();
        let charges = Runs::default();
        let own = charges.clone();
        let inner = layer.clone().resumable().recover("orders", async move |attempt| {
            step(&attempt, "charge", &own).await.unwrap();
            Ok(http::Response::default())
        });
        let app = stack(&outer(layer), inner, buy(&charges, 500));
        assert_eq!(pay(&app).await, 500);
        sleep(10 * MINUTE).await;
        // The handler would respond with 201.
        assert_eq!((pay(&app).await, charges.total()), (200, 2));
    }
}

#[tokio::test]
async fn each_store_lets_the_recovery_of_the_inner_layer_find_the_record() {
    let (layer, charges) = (on(fresh_store()), Runs::default());
    let inner = recovering(layer.clone(), &charges).recover_after(Duration::from_millis(100));
    let app = stack(&layer, inner, buy(&charges, 500));
    assert_eq!(pay(&app).await, 500);
    let is_completed = async || matches!(layer.status(&id("k")).await, Ok(KeyStatus::Completed(_))).then_some(());
    until("the recovery has finished", is_completed).await;
    assert_eq!((pay(&app).await, charges.total()), (201, 2));
}

#[tokio::test(start_paused = true)]
async fn a_retryable_response_after_a_finished_step_is_not_stored() {
    let locked: Change =
        |layer| layer.outcome(|head| if head.status == 423 { Outcome::Interrupted } else { Outcome::of(head) });
    for (inner, code, sent) in [(SAME, 500, 500), (SAME, 401, 401), (locked, 423, 503)] {
        let (layer, charges) = (plain(), Runs::default());
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            step(&attempt, "charge", &own).await?;
            if attempt.is_rerun() { CREATED } else { Ok(status(code)) }
        };
        let app = stack(&layer, inner(layer.clone().resumable()), post(handler));
        assert_eq!((pay(&app).await, pay(&app).await, charges.total()), (sent, 201, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn middleware_between_the_layers_cannot_end_a_retry_over_an_unresolved_step() {
    for (outer, inner) in STACKS {
        for (code, sent) in [(403, 503), (303, 503), (500, 500)] {
            let between = move |attempt: Attempt, request, next: Next| async move {
                if attempt.number() == 2 { status(code).into_response() } else { next.run(request).await }
            };
            let (layer, charges) = (plain(), Runs::default());
            let inner = inner(recovering(layer.clone(), &charges));
            let app = stack_around(&outer(layer.clone()), between, inner, buy(&charges, 500));
            assert_eq!([pay(&app).await, pay(&app).await], [500, sent]);
            sleep(HOUR).await;
            assert_eq!((fate(&layer).await, pay(&app).await, charges.total()), ("stored", 201, 2));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn middleware_between_the_layers_cannot_store_its_own_response_over_a_stopped_handler() {
    for (hangs, code, sent) in [(true, 504, 504), (true, 404, 503), (false, 404, 503)] {
        let between = move |_, request, next: Next| async move {
            let response = timeout(MINUTE, next.run(request)).await.ok();
            response.filter(|response| response.status() == 201).unwrap_or(status(code).into_response())
        };
        let (layer, charges) = (plain(), Runs::default());
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            step(&attempt, "charge", &own).await?;
            match attempt.is_rerun() {
                true => CREATED,
                false if hangs => pending().await,
                false => FAILED,
            }
        };
        let app = stack_around(&layer, between, layer.clone().resumable(), post(handler));
        assert_eq!((pay(&app).await, pay(&app).await, charges.total()), (sent, 201, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn middleware_between_the_layers_never_runs_twice_as_a_first_attempt() {
    for (code, retracts, expected) in [(404, false, "stored"), (500, false, "stored"), (502, true, "interrupted")] {
        let (layer, first_attempts) = (plain(), Runs::default());
        let own = first_attempts.clone();
        let between = move |attempt: Attempt, request, next: Next| {
            if !attempt.is_rerun() {
                own.count();
            }
            next.run(request)
        };
        let handler = async move |attempt: Attempt| {
            if retracts {
                return failing(&attempt, "charge", code).await.inspect_err(|_| attempt.retract_step("charge"));
            }
            attempt.decide("order", async || Err(status(code))).await
        };
        let app = stack_around(&layer, between, layer.clone().resumable(), post(handler));
        assert_eq!([pay(&app).await, pay(&app).await], [code; 2]);
        assert_eq!((first_attempts.total(), fate(&layer).await), (1, expected));
    }
}

#[tokio::test(start_paused = true)]
async fn partially_completed_work_outlasts_the_retention_of_the_outer_layer() {
    let ((log, _guard), layer, charges) = (Log::start(), plain(), Runs::default());
    let app = stack(&layer, layer.clone().resumable().repeat_steps_for(HOUR), buy(&charges, 500));
    assert_eq!(pay(&app).await, 500);
    fast_forward(30 * HOUR).await;
    assert_eq!((pay(&app).await, charges.total(), fate(&layer).await), (500, 1, "interrupted"));
    assert_eq!(log.events("step_too_old", &["ERROR", "charge"]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unresolved_step_is_repeated_only_with_the_consent_that_the_inner_layer_needs() {
    let respond = || Verdict::Respond(http::Response::builder().status(202).body("".into()).unwrap());
    for (policy, expected, calls) in [
        (OnAbandoned::Refuse, 500, 1),
        (OnAbandoned::ask(async |_| Verdict::Refuse), 500, 1),
        (OnAbandoned::ask(move |_| async move { respond() }), 202, 1),
        (OnAbandoned::ask(async |_| Verdict::Rerun), 201, 2),
    ] {
        let (layer, charges) = (plain(), Runs::default());
        let app = stack(&layer, layer.clone().resumable().on_abandoned(policy), buy(&charges, 500));
        assert_eq!([pay(&app).await, pay(&app).await, pay(&app).await], [500, expected, expected]);
        assert_eq!(charges.total(), calls);
        if expected == 500 {
            assert_eq!(layer.retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
            assert_eq!((pay(&app).await, charges.total()), (201, 2));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_inner_layer_asks_only_about_an_earlier_attempts_unfinished_step_that_the_outer_layer_has_not_cleared() {
    let consenting: Change = |layer| layer.on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun));
    for (outer, is_finished, expected) in [(SAME, false, 200), (SAME, true, 201), (consenting, false, 201)] {
        let layer = plain().recommended();
        let between = |attempt: Attempt, request, next: Next| async move {
            let _ = attempt.item("audit", async |_| attempt.is_rerun().then_some(()).ok_or(())).await;
            attempt.skip_step("audit");
            next.run(request).await
        };
        let handler = async move |attempt: Attempt| {
            attempt
                .step("charge", async |_| (is_finished || attempt.is_rerun()).then_some(()).ok_or(status(500)))
                .await?;
            if attempt.is_rerun() { CREATED } else { FAILED }
        };
        let respond = OnAbandoned::ask(async |_| Verdict::Respond(http::Response::default()));
        let app =
            stack_around(&outer(layer.clone()), between, layer.resumable().on_abandoned(respond), post_boxed(handler));
        assert_eq!([pay(&app).await, pay(&app).await], [500, expected], "{is_finished}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_stricter_options_of_the_inner_layer_apply_although_both_layers_are_resumable() {
    let cases: [(Change, u16); 4] = [
        (SAME, 201),
        (|layer| layer.on_abandoned(OnAbandoned::Refuse), 500),
        (|layer| layer.repeat_steps_for(HOUR), 500),
        (|layer| layer.repeat_steps_for(3 * HOUR), 201),
    ];
    for (number, (inner, expected)) in cases.into_iter().enumerate() {
        let layer = plain().resumable();
        let charges = Runs::default();
        let app = stack(&layer, inner(layer.clone()), buy(&charges, 500));
        assert_eq!(pay(&app).await, 500);
        advance(2 * HOUR).await;
        assert_eq!((pay(&app).await, charges.total()), (expected, 1 + usize::from(expected == 201)), "case {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn behind_two_equal_layers_a_blocked_retry_does_not_outdate_an_operators_lookup() {
    for policy in [OnAbandoned::Rerun, OnAbandoned::ask(async |_| Verdict::Rerun)] {
        let store = Arc::new(MemoryStore::new());
        let layer = on(store.clone()).resumable().on_abandoned(policy);
        let app = stack(&layer, layer.clone(), buy(&Runs::default(), 500));
        assert_eq!(pay(&app).await, 500);
        advance(24 * HOUR).await;
        let seen = store.lookup(&id("k")).await.unwrap().unwrap();
        assert_eq!(pay(&app).await, 500);
        assert_eq!(layer.as_of(&seen).release(&id("k")).await.unwrap(), Settled::Done);
    }
}

#[tokio::test(start_paused = true)]
async fn the_inner_layer_never_finishes_a_request_whose_key_the_outer_layer_has_generated() {
    let layer = plain();
    let charges = Runs::default();
    let app = stack(&layer.clone().guard_keyless(), recovering(layer, &charges), buy(&charges, 500));
    assert_eq!(request(&app, "/", None).await, 500);
    sleep(HOUR).await;
    assert_eq!(charges.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn middleware_between_the_layers_cannot_end_a_retry_over_a_nested_once() {
    let between = |attempt: Attempt, request, next: Next| async move {
        if attempt.number() == 2 { status(403).into_response() } else { next.run(request).await }
    };
    let layer = plain();
    let once = Once::new(MemoryStore::new());
    let handler = async move |attempt: Attempt| {
        once.key("payouts", "anna").run(async |_| Ok::<_, ()>(())).await.unwrap();
        if attempt.is_rerun() { CREATED } else { FAILED }
    };
    let app = stack_around(&layer, between, layer.clone().resumable(), post_boxed(handler));
    assert_eq!([pay(&app).await, pay(&app).await, pay(&app).await], [500, 503, 201]);
}

#[tokio::test(start_paused = true)]
async fn a_nested_once_keeps_the_decision_of_the_inner_layer() {
    let (layer, once, plans) = (plain(), Once::new(MemoryStore::new()), Runs::default());
    let own = plans.clone();
    let handler = async move |attempt: Attempt| {
        let plan = attempt.decide("payroll", async || Ok(own.count())).await?;
        once.key("payouts", plan.to_string()).run(async |_| Ok::<_, ()>(())).await.unwrap();
        if attempt.is_rerun() { CREATED } else { FAILED }
    };
    let app = stack(&layer, layer.clone().resumable(), post(handler));
    assert_eq!((pay(&app).await, pay(&app).await, plans.total()), (500, 201, 1));
}

#[tokio::test(start_paused = true)]
async fn a_retry_finishes_the_work_after_the_inner_layer_was_removed() {
    let (layer, charges) = (plain(), Runs::default());
    assert_eq!(pay(&stack(&layer, layer.clone().resumable(), buy(&charges, 500))).await, 500);
    let app = Router::new().route("/", buy(&charges, 500)).route_layer(layer.clone());
    assert_eq!((pay(&app).await, fate(&layer).await), (201, "stored"));
}

#[tokio::test(start_paused = true)]
async fn the_options_that_cannot_apply_are_logged_at_the_first_request() {
    let cases: [(Change, &str); 11] = [
        (|layer| layer.resumable().lease(MINUTE).retention(HOUR), "lease, retention"),
        (|layer| layer.resumable().on_abandoned(OnAbandoned::Refuse), "on_abandoned"),
        (|layer| layer.resumable().max_runs(1).run_timeout(MINUTE), "max_runs, run_timeout"),
        (|layer| layer.resumable().never_replay([SET_COOKIE, ETAG]), "never_replay"),
        (|layer| layer.resumable().fingerprint(Fingerprinter::new().bytes()), "fingerprint"),
        (|_| plain().resumable().key_headers([ETAG]).recover_from("order", async |_, ()| ()), "recover_from"),
        (Layer::recommended, "recommended"),
        (|layer| layer.recover("orders", async |_| Ok(http::Response::default())), "recover"),
        (|layer| layer.wait(MINUTE), "wait"),
        (|layer| layer.response_time(MINUTE).stream_grace_period(MINUTE), "response_time, stream_grace_period"),
        (|layer| layer.store_timeout(MINUTE), "store_timeout"),
    ];
    for (inner, options) in cases {
        let ((log, _guard), layer) = (Log::start(), rerunning());
        let app = stack(&layer, inner(layer.clone()), post(async || StatusCode::CREATED));
        for key in ["a", "b"] {
            assert_eq!(request(&app, "/", Some(key)).await, 201);
            let logged = log.events("inner_options_ignored", &IGNORED);
            assert!(logged.len() == 1 && logged[0].contains(&format!("options=\"{options}")), "{options}: {logged:?}");
            sleep(HOUR).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outer_layer_with_a_record_of_its_own_stores_nothing_that_the_inner_one_has_left_open() {
    let outers: [fn(Arc<MemoryStore>) -> IdempotencyLayer<_>; 2] =
        [IdempotencyLayer::new, |store| IdempotencyLayer::new(store).recommended().scope(|_| Some("other".into()))];
    for outer in outers {
        let store = Arc::new(MemoryStore::new());
        let route = buy(&Runs::default(), 500).route_layer(resumable(store.clone()));
        let app = Router::new().route("/", route).route_layer(outer(store));
        assert_eq!([pay(&app).await, pay(&app).await], [500, 201]);
    }
}
