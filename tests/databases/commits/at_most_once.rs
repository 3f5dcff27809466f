//! A layer that runs requests at most once has no commits, although its store could save their receipts.

use std::sync::Arc;

use http::StatusCode;
use support::sockets::{PATIENCE, Runs};
use tower_idempotency::{Attempt, IdempotencyLayer, StepError};

use super::app::{CommitShop, Do, send};

#[tokio::test]
async fn a_commit_is_refused_before_its_closure_runs_and_no_retry_runs_the_handler() {
    for shop in CommitShop::each().await {
        let plain = IdempotencyLayer::new(Arc::clone(&shop.store)).scope(|_| Some("tenant".into()));
        let plain = plain.store_timeout(PATIENCE).without_search();
        for (name, layer) in [("plain", plain.clone()), ("recommended", plain.recommended())] {
            // Without the commit, these statuses would be stored, release the key, and allow a correction.
            for status in [StatusCode::INTERNAL_SERVER_ERROR, StatusCode::SERVICE_UNAVAILABLE, StatusCode::BAD_REQUEST]
            {
                let key = format!("{name}-{}", status.as_u16());
                let (runs, closures) = (Runs::default(), Runs::default());
                let script = [Do::Count(closures.clone()), Do::Insert("order")];
                let (pool, entered) = (Arc::clone(&shop.pool), runs.clone());
                let handler = async move |attempt: Attempt| {
                    entered.count();
                    let refused = pool.commit(&attempt, "book", &script).await;
                    assert!(matches!(&refused, Err(StepError::Changed(why)) if why.contains("resumable()")));
                    status
                };
                let first = send(layer.clone(), &key, handler.clone()).await;
                assert!(first >= 400, "{key}: {first}");
                for _ in 0..2 {
                    assert_eq!(send(layer.clone(), &key, handler.clone()).await, 409, "{key}");
                }
                assert_eq!((runs.total(), closures.total()), (1, 0), "{key}");
            }
        }
        assert_eq!(shop.take_rows().await, [""; 0]);
    }
}
