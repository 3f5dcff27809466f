//! The part of the shop that commits a debit and then ships, under a plain layer, a resumable one, or both.

use std::{future, sync::Arc};

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, StatusCode};
use tower::ServiceExt;
use tower_idempotency::{Attempt, Store};

use super::{Layer, bookings::POOL, text};

pub(super) async fn serve(store: Arc<dyn Store>, layer: Layer, request: Request) -> Response {
    let options = text(request.headers(), "x-options");
    let mut routes: Router = Router::new().fallback(debit).layer(layer);
    if options.contains("stacked") {
        routes = routes.layer(super::layer(store, &options.replace("resumable", "")));
    }
    routes.oneshot(request).await.into_response()
}

/// Responds with the note of the run that has committed, and the step's key. A failed step responds with only its key.
async fn debit(attempt: Attempt, headers: HeaderMap) -> Result<String, (StatusCode, String)> {
    let note = text(&headers, "x-note");
    let ending = text(&headers, "x-ending");
    let mut debited_by = "nobody".to_owned();
    if let Some(pool) = POOL.get().filter(|_| text(&headers, "x-options").contains("receipts")) {
        let entry = attempt.key().as_str().to_owned();
        let commit = |receipt| pool.commit(entry, receipt, note.to_owned());
        debited_by = attempt.commit_once("debit", commit).await.unwrap();
    }
    if ending == "after-commit" {
        hang("").await;
    }
    let ship = async |key: String| {
        if ending == "in-step" {
            hang(&key).await;
        }
        if ending == "step-fails" { Err(key) } else { Ok(key) }
    };
    let shipped = attempt.step("ship", ship).await;
    let key = shipped.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
    Ok(format!("debit {debited_by}, ship {key}"))
}

async fn hang(report: &str) {
    println!("running: {report}");
    future::pending().await
}
