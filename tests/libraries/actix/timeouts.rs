//! The order of a timeout and `RunToEndLayer`, as `docs/actix.md` advises it.

use actix_web::{
    dev::ServiceRequest,
    error::ErrorGatewayTimeout,
    middleware::{Condition, Next, from_fn},
};
use tokio::sync::mpsc;
use tower_idempotency::RunToEndLayer;

use crate::support::*;

#[actix_web::test]
async fn outer_middleware_finishes_after_a_timeout_only_if_run_to_end_is_inside_of_that_timeout() {
    for is_inside in [true, false] {
        let layer = layer().wait(PATIENCE);
        let (save, mut saved) = mpsc::channel(2);
        let server = serve(move |app| {
            let save = save.clone();
            let sessions = from_fn(move |request: ServiceRequest, next: Next<_>| {
                let save = save.clone();
                async move {
                    let response = next.call(request).await?;
                    save.send(response.headers().contains_key("idempotent-replayed")).await.unwrap();
                    Ok::<_, Error>(response)
                }
            });
            // The time is up as soon as the handler waits.
            let timeout = from_fn(async |gate: Data<Gate>, request: ServiceRequest, next: Next<_>| {
                tokio::select! {
                    response = next.call(request) => response,
                    () = gate.reached(), if !gate.is_open() => Err(ErrorGatewayTimeout("too slow")),
                }
            });
            let payments = web::resource("/").to(gated).wrap(layer.clone()).wrap(sessions);
            let payments = payments.wrap(Condition::new(is_inside, RunToEndLayer)).wrap(timeout);
            app.service(payments.wrap(Condition::new(!is_inside, RunToEndLayer)));
        });
        assert_eq!(server.pay().await.status, 504);
        server.gate.open();
        if is_inside {
            // A replay could overtake this save.
            let first = tokio::time::timeout(PATIENCE, saved.recv()).await;
            assert_eq!(first, Ok(Some(false)), "the request that timed out still saves");
        }
        assert!(server.pay().await.replayed().is_some());
        assert_eq!(saved.recv().await, Some(true), "the next save is that of the replay");
    }
}
