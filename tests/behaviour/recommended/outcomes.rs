//! Which error responses are stored, which interrupt the run, and which release the key.

use std::future::pending;

use axum::{Json, extract::Request};
use tower_idempotency::{
    KeyStatus,
    testing::{Fault, Faulty, Operation},
};

use super::app::*;

const CORRECTABLE: [u16; 6] = [400, 401, 403, 413, 415, 422];

#[tokio::test]
async fn without_a_step_only_what_can_be_corrected_frees_the_key() {
    for status in CORRECTABLE.into_iter().chain([429, 503]) {
        assert_eq!(fate(&in_memory(), false, status).await, "free", "{status}");
    }
    for status in [201, 402, 404, 408, 409, 500, 504] {
        assert_eq!(fate(&in_memory(), false, status).await, "stored", "{status}");
    }
}

#[tokio::test]
async fn after_a_step_a_failure_is_an_interruption_and_a_refusal_is_final() {
    for status in [408, 429, 500, 502, 503, 504] {
        assert_eq!(fate(&in_memory(), true, status).await, "interrupted", "{status}");
    }
    for status in CORRECTABLE.into_iter().chain([201, 402, 409]) {
        assert_eq!(fate(&in_memory(), true, status).await, "stored", "{status}");
    }
}

#[tokio::test]
async fn a_layer_that_is_not_recommended_stores_an_invalid_request_but_no_failure_after_a_step() {
    for (has_step, status, expected) in
        [(false, 403, "stored"), (false, 422, "stored"), (true, 408, "interrupted"), (true, 500, "interrupted")]
    {
        let layer = IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("anna".into()));
        assert_eq!(fate(&layer, has_step, status).await, expected);
    }
}

#[tokio::test]
async fn an_outcome_in_the_response_wins() {
    for (status, outcome, has_step) in [(500, Outcome::Done, true), (422, Outcome::Done, false)] {
        let handler = async move |attempt: Attempt| {
            if has_step {
                step(&attempt, "charge", &Runs::default()).await;
            }
            (StatusCode::from_u16(status).unwrap(), outcome)
        };
        let app = Router::new().route("/", post(handler)).route_layer(with_steps(in_memory()));
        assert_eq!([pay(&app, "k").await, pay(&app, "k").await], [(status, false), (status, true)]);
    }
}

#[tokio::test]
async fn a_step_that_has_failed_counts_as_begun() {
    let handler = async |attempt: Attempt| {
        let is_first = !attempt.is_rerun();
        attempt.step("charge", async |_| if is_first { Err(StatusCode::BAD_GATEWAY) } else { Ok(()) }).await
    };
    let app = Router::new().route("/", post(handler)).route_layer(with_steps(in_memory()));
    assert_eq!([pay(&app, "k").await, pay(&app, "k").await], [(502, false), (200, false)]);
}

/// The second attempt fails before it reaches the step, for example in an extractor.
#[tokio::test]
async fn an_early_error_of_a_later_attempt_is_not_stored_over_the_steps_of_the_first() {
    // A client would take a 422 for final.
    for (early, sent) in [(500, 500), (408, 408), (401, 401), (422, 503)] {
        let charges = Runs::default();
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            if attempt.number() != 2 {
                step(&attempt, "charge", &own).await;
            }
            StatusCode::from_u16([500, early, 201][attempt.number() as usize - 1]).unwrap()
        };
        let app = Router::new().route("/", post(handler)).route_layer(with_steps(in_memory()));
        for status in [500, sent, 201] {
            assert_eq!(pay(&app, "k").await, (status, false));
        }
        assert_eq!(charges.total(), 1);
    }
}

#[test]
fn after_a_crash_within_the_first_step_an_early_error_is_not_stored() {
    let store = Arc::new(MemoryStore::new());
    let layer = || {
        let layer = recommended(IdempotencyLayer::new(store.clone()), &Sessions::default());
        layer.lease(Duration::from_millis(100)).wait(PATIENCE)
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let charges = Runs::default();
    let own = charges.clone();
    let hang = async move |attempt: Attempt| {
        let charge = async |_| {
            own.count();
            pending::<Result<(), ()>>().await
        };
        attempt.step("charge", charge).await
    };
    let app = Router::new().route("/", post(hang)).route_layer(with_steps(layer()));
    runtime().block_on(async {
        tokio::select! {
            ended = pay(&app, "500") => panic!("{ended:?}"),
            () = charges.reach(1) => {}
        }
    });
    assert_eq!(runtime().block_on(async { fate(&layer(), false, 500).await }), "interrupted");
}

#[tokio::test]
async fn a_later_attempt_of_a_handler_without_steps_keeps_its_500() {
    let handler = async |attempt: Attempt| match attempt.number() {
        1 => Outcome::Interrupted.into_response(),
        _ => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    };
    let app = Router::new().route("/", post(handler)).route_layer(in_memory());
    pay(&app, "k").await;
    assert_eq!([pay(&app, "k").await, pay(&app, "k").await], [(500, false), (500, true)]);
}

#[tokio::test]
async fn if_the_record_cannot_be_read_a_later_attempt_does_not_run() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = recommended(IdempotencyLayer::new(store.clone()), &Sessions::default());
    assert_eq!(fate(&layer, true, 500).await, "interrupted");
    store.fail_next(Operation::Lookup, Fault::BeforeEffect);
    assert_eq!(pay(&responding(layer.clone(), false), "500").await, (503, false));
    assert_eq!(fate(&layer, false, 500).await, "interrupted");
}

#[cfg(feature = "sql")]
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_counts_once_it_has_begun() {
    for home in support::sql::Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(1).await);
        pool.run("create table orders (id int)").await;
        let layer = recommended(IdempotencyLayer::transactional(store), &Sessions::default());
        let own = pool.clone();
        let handler = async move |attempt: Attempt, request: Request| {
            let extensions = request.extensions().clone();
            let order = <Json<serde_json::Value> as axum::extract::FromRequest<()>>::from_request(request, &()).await;
            if let Err(invalid) = order {
                return invalid.status();
            }
            if attempt.number() != 2 {
                own.write(&extensions, "insert into orders values (1)").await.unwrap();
            }
            if attempt.number() < 3 { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::CREATED }
        };
        let app = Router::new().route("/", post(handler)).route_layer(layer.clone());
        assert_eq!(order(&app, "k", "anna.1", "{").await, (400, false));
        assert!(matches!(layer.status(&id("anna", "k")).await, Ok(KeyStatus::Unknown)));
        for expected in [(500, false), (500, false), (201, false), (201, true)] {
            assert_eq!(pay(&app, "k").await, expected);
        }
        assert_eq!(pool.number("select count(*) from orders").await, 1);
    }
}

#[cfg(feature = "sql")]
#[tokio::test(flavor = "multi_thread")]
async fn the_error_of_a_transaction_does_not_deny_the_steps_before_it() {
    for home in support::sql::Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(1).await);
        let handler = async move |attempt: Attempt, request: Request| {
            step(&attempt, "charge", &Runs::default()).await;
            let extensions = request.extensions().clone();
            pool.write(&extensions, "insert into no_such_table values (1)").await
        };
        let layer = recommended(IdempotencyLayer::transactional(store), &Sessions::default());
        let app = Router::new().route("/", post(handler)).route_layer(layer);
        let answer = send(&app, request("anna.1").header("idempotency-key", "k").body(ORDER.into()).unwrap()).await;
        assert_eq!(answer.problem(), "transaction-failed");
        let detail = answer.detail().to_lowercase();
        assert!(detail.contains("steps") && !detail.contains("nothing"), "{detail}");
    }
}

#[cfg(feature = "sql")]
#[tokio::test(flavor = "multi_thread")]
async fn a_booking_does_not_commit_over_the_refund_of_an_earlier_attempt_unless_it_is_skipped() {
    for home in support::sql::Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(1).await);
        pool.run("create table orders (id int)").await;
        let own = pool.clone();
        let handler = async move |attempt: Attempt, request: Request| {
            let extensions = request.extensions().clone();
            step(&attempt, "charge", &Runs::default()).await;
            match attempt.number() {
                1 => {
                    step(&attempt, "refund", &Runs::default()).await;
                    return StatusCode::INTERNAL_SERVER_ERROR;
                }
                2 => {}
                _ => attempt.skip_step("refund"),
            }
            own.write(&extensions, "insert into orders values (1)").await.unwrap();
            StatusCode::CREATED
        };
        let layer = recommended(IdempotencyLayer::transactional(store), &Sessions::default());
        let app = Router::new().route("/", post(handler)).route_layer(layer);
        for (status, orders) in [(500, 0), (503, 0), (201, 1)] {
            assert_eq!((pay(&app, "k").await.0, pool.number("select count(*) from orders").await), (status, orders));
        }
    }
}
