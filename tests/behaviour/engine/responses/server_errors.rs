//! A 408 or 5xx of a plain handler is stored unless it follows a step.

use std::panic::resume_unwind;

use crate::engine::harness::*;

type Layer = IdempotencyLayer<Fresh>;

fn plain() -> Layer {
    IdempotencyLayer::new(fresh_store()).scope(|_| Some("tenant".into())).store_timeout(PATIENCE)
}

/// Returns the layers without `recommended` that have steps, and resume them after a failure.
fn with_steps() -> [Layer; 3] {
    let recover = async |_| Ok(Response::new(Bytes::new()));
    [
        plain().on_abandoned(OnAbandoned::Rerun),
        plain().on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun)),
        plain().recover("orders", recover).without_search(),
    ]
}

#[tokio::test]
async fn an_error_after_a_step_is_not_stored_so_the_retry_finishes_without_a_second_charge() {
    for code in [408, 500, 504] {
        for layer in with_steps() {
            let charges = Runs::default();
            let counted = charges.clone();
            // The second attempt fails before it reaches the step.
            let handler = async move |attempt: Attempt| {
                if attempt.number() != 2 {
                    step(&attempt, "charge", &counted).await.unwrap();
                }
                status(if attempt.number() < 3 { code } else { 201 })
            };
            assert_eq!(send(&layer, handler).await, [code, code, 201, 201]);
            assert_eq!(charges.total(), 1);
        }
    }
}

#[tokio::test]
async fn an_error_after_a_step_blocks_the_key_of_a_layer_that_refuses_reruns() {
    let handler = async |attempt: Attempt| step(&attempt, "charge", &Runs::default()).await.and(FAILED);
    let layer = plain().on_abandoned(OnAbandoned::Refuse);
    assert_eq!(send(&layer, handler).await, [500, 409]);
    assert_eq!(fate(&layer).await, "interrupted");
}

#[tokio::test]
async fn an_error_after_a_step_is_stored_if_the_handler_asks_for_that() {
    for layer in with_steps() {
        let handler = async |attempt: Attempt| {
            step(&attempt, "charge", &Runs::default()).await.unwrap();
            (status(500), Outcome::Done, ())
        };
        assert_eq!(send(&layer, handler).await, [500]);
        assert_eq!(fate(&layer).await, "stored");
    }
}

#[tokio::test]
async fn the_error_of_a_handler_without_steps_is_stored_after_a_resume() {
    let refusing = || plain().on_abandoned(OnAbandoned::Refuse);
    for code in [408, 500] {
        for layer in [plain(), plain().recommended(), refusing(), refusing().recommended()] {
            let runs = Runs::default();
            let counted = runs.clone();
            let once = Once::new(MemoryStore::new());
            let handler = post_boxed(async move |attempt: Attempt| {
                attempt.decide("price", async || Ok::<_, ()>(7)).await.unwrap();
                once.key("mails", "anna").run(async |_| Ok::<_, ()>(())).await.unwrap();
                if counted.count() == 1 {
                    resume_unwind(Box::new(()));
                }
                status(code)
            });
            let app = Router::new().route("/", handler).route_layer(layer.clone()).layer(CatchPanicLayer::new());
            assert_eq!(request(&app, "/", Some("k")).await, 500);
            assert_eq!(layer.resume(&id("k")).await.unwrap(), Settled::Done);
            for _ in 0..3 {
                assert_eq!(request(&app, "/", Some("k")).await, code);
            }
            assert_eq!((runs.total(), fate(&layer).await), (2, "stored"));
        }
    }
}
