//! When a plain handler runs again after it has already written.

use std::sync::Mutex;

use axum::{response::IntoResponse, routing::put};
use support::prelude::*;

use super::{layer, send};

type Writes = Arc<Mutex<Vec<&'static str>>>;

#[tokio::test]
async fn a_retry_finishes_a_half_applied_put_only_if_its_500_is_marked_as_interrupted() {
    let stored = StatusCode::INTERNAL_SERVER_ERROR.into_response();
    let marked = (StatusCode::INTERNAL_SERVER_ERROR, Outcome::Interrupted, "Try again.").into_response();
    for (error, retry, expected) in [(stored, 500, &["name"][..]), (marked, 200, &["name", "name", "address"])] {
        let writes = Writes::default();
        let written = Arc::clone(&writes);
        let error = Arc::new(Mutex::new(Some(error)));
        let handler = async move || {
            writes.lock().unwrap().push("name");
            if let Some(error) = error.lock().unwrap().take() {
                return error;
            }
            writes.lock().unwrap().push("address");
            StatusCode::OK.into_response()
        };
        let layer = layer(MemoryStore::new()).scope(|_| Some("user/7".into()));
        let app = Router::new().route("/", put(handler)).route_layer(layer);
        for status in [500, retry] {
            assert_eq!(send(&app, "PUT /", "", "k", "{}").await.status, status);
        }
        assert_eq!(*written.lock().unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_run_timeout_no_retry_repeats_a_commit_whose_reply_never_came() {
    let writes = Writes::default();
    let written = Arc::clone(&writes);
    let handler = async move || {
        writes.lock().unwrap().push("note");
        std::future::pending::<()>().await;
    };
    let layer = layer(MemoryStore::new()).run_timeout(Duration::from_secs(20)).scope(|_| Some("user/7".into()));
    let app = Router::new().route("/", post(handler)).route_layer(layer);
    for rejection in ["timed-out", "outcome-unknown"] {
        assert_eq!(send(&app, "POST /", "", "k", "{}").await.problem(), rejection);
    }
    assert_eq!(*written.lock().unwrap(), ["note"]);
}

#[tokio::test]
async fn after_a_panic_a_422_no_longer_lets_the_client_correct_its_request() {
    let handler = async |attempt: Attempt, body: String| {
        assert!(attempt.is_rerun(), "the first run panics");
        if body == "{}" { StatusCode::UNPROCESSABLE_ENTITY } else { StatusCode::CREATED }
    };
    let layer = layer(MemoryStore::new()).on_abandoned(OnAbandoned::Rerun).scope(|_| Some("user/7".into()));
    let app = Router::new().route("/", post(handler)).route_layer(layer).layer(CatchPanicLayer::new());
    for status in [500, 422, 422] {
        let answer = send(&app, "POST /", "", "k", "{}").await;
        assert_eq!((answer.status.as_u16(), answer.is_replay()), (status, false));
    }
    assert_eq!(send(&app, "POST /", "", "k", r#"{"text":"corrected"}"#).await.problem(), "key-reused");
}
