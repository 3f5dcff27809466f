//! Resumable handlers whose errors and futures are not `Send`.

use actix_web::error::{ErrorInternalServerError, ErrorPaymentRequired};
use tower_idempotency::{IdempotencyKey, KeyStatus, StepError, store::RecordId};

use crate::support::*;

/// The charge fails in the first two attempts, with an error that looks like a final refusal.
async fn fulfil(attempt: Attempt, cents: u32) -> Result<HttpResponse, Error> {
    let local = Rc::new(cents);
    let reply = if attempt.number() > 2 { Ok(()) } else { Err("no reply") };
    attempt.step("charge", async |_| reply).await.map_err(ErrorPaymentRequired)?;
    Ok(HttpResponse::Created().body(format!("{local} cents in attempt {}", attempt.number())))
}

fn resumable() -> IdempotencyLayer<MemoryStore> {
    layer().resumable().scope(|_| Some("shop".into()))
}

#[actix_web::test]
async fn a_failure_before_the_first_step_is_not_stored() {
    let server = guarded(&resumable(), async |gate: Data<Gate>| match gate.count() {
        1 => Err(ErrorInternalServerError("the first read has failed")),
        _ => Ok("paid"),
    });
    assert_eq!([server.pay().await.status, server.pay().await.status], [500, 200]);
}

#[actix_web::test]
async fn an_error_after_a_charge_is_final_neither_in_the_handler_nor_in_the_recovery() {
    let layer = resumable().recover_after(Duration::from_millis(100)).actix_recover_from("order", fulfil);
    let server = guarded(&layer, async |attempt: Attempt| {
        let cents = attempt.decide("order", async || Ok::<_, Error>(1999)).await.map_err(ErrorInternalServerError)?;
        fulfil(attempt, cents).await
    });
    assert_eq!(server.pay().await.status, 503);
    let id = RecordId::new("shop".into(), IdempotencyKey::new("k").unwrap());
    eventually(async || matches!(layer.status(&id).await, Ok(KeyStatus::Completed(_)))).await;
    assert_eq!(server.pay().await.replayed(), Some("1999 cents in attempt 3"));
}

#[actix_web::test]
async fn a_resumable_layer_within_a_plain_one_rejects_its_requests_with_or_without_a_key_of_its_own() {
    for has_key in [true, false] {
        let outer = layer().scope(|_| Some("shop".into()));
        let inner = outer.clone().resumable();
        let inner = if has_key { inner } else { inner.key_headers(["etag".parse().unwrap()]).scope(|_| None) };
        let server = serve(move |app| {
            let buy = web::resource("/{path:.*}").to(async |gate: Data<Gate>| gate.count().to_string());
            app.service(buy.wrap(inner.clone()).wrap(outer.clone()));
        });
        for response in [server.pay().await, server.pay().await] {
            assert_eq!((response.status, response.replayed()), (500, None));
            assert!(response.body.contains("problem:unguarded"), "{response:?}");
        }
        assert_eq!(server.gate.count(), 1, "no handler has counted before");
    }
}

#[actix_web::test]
async fn a_plain_layer_refuses_a_step_and_no_retry_runs_its_handler() {
    let server = guarded(&layer(), async |attempt: Attempt, gate: Data<Gate>| {
        gate.count();
        let charge = attempt.step("charge", async |_| io::Result::Ok(gate.count())).await;
        assert!(matches!(charge, Err(StepError::Changed(_))), "{charge:?}");
        HttpResponse::ServiceUnavailable().finish()
    });
    assert_eq!(server.pay().await.status, 503);
    server.pay().await.assert_blocked();
    assert_eq!(server.gate.count(), 2, "the handler has counted once, and its step never");
}
