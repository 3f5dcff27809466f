//! A route whose stored success loses a cookie is logged once.

use axum::{response::IntoResponse, routing::MethodRouter};
use http::header::SET_COOKIE;
use support::{log::Log, prelude::*};
use tower_idempotency::{EncryptedStore, EncryptionKeys, StatusOnly};

use crate::helpers::post_boxed;

type Layer = IdempotencyLayer<EncryptedStore<MemoryStore>>;

const LOST: &str = "cookie_not_replayed";
const COOKIE: [(HeaderName, &str); 1] = [(SET_COOKIE, "workspace=hunter2")];
const OTHER: HeaderName = HeaderName::from_static("x-other");

fn layer() -> Layer {
    let store = EncryptedStore::new(MemoryStore::new(), EncryptionKeys::new(1, [1; 32]));
    IdempotencyLayer::new(store).scope(|_| Some("anna".into()))
}

fn responding(response: impl IntoResponse + Clone + Send + Sync + 'static) -> MethodRouter {
    post_boxed(async move |_| response.into_response())
}

/// Returns whether the response sets a cookie.
async fn send(app: &Router, path: &str, key: &str) -> bool {
    let request = Request::post(path).header("idempotency-key", key).body(String::new()).unwrap();
    app.clone().oneshot(request).await.unwrap().headers().contains_key(SET_COOKIE)
}

#[tokio::test(start_paused = true)]
async fn each_route_that_loses_a_cookie_warns_once_and_names_neither_cookie_nor_path() {
    let (log, _guard) = Log::start();
    let app = Router::new()
        .route("/workspaces/{name}", responding(COOKIE))
        .route("/redirect", responding((StatusCode::SEE_OTHER, COOKIE)))
        .route("/without", responding(()))
        .route("/error", responding((StatusCode::NOT_FOUND, COOKIE)))
        .route("/unstored", responding((Outcome::NothingDone, COOKIE)))
        .route("/status-only", responding((StatusOnly, COOKIE)))
        .route_layer(layer().recommended());
    for round in 0..3 {
        let workspace = format!("/workspaces/name{round}");
        for path in [&workspace, "/redirect", "/without", "/error", "/unstored", "/status-only"] {
            assert_eq!(send(&app, path, &format!("{path}-{round}")).await, path != "/without");
        }
        for route in ["\"/workspaces/{name}\"", "\"/redirect\""] {
            assert_eq!(log.events(LOST, &["WARN", route]).len(), 1, "{route}");
        }
        sleep(Duration::from_secs(3600)).await;
    }
    assert_eq!(log.events(LOST, &[]).len(), 2);
    assert!(!log.text().contains("hunter2") && !log.text().contains("name0"));
}

#[tokio::test]
async fn a_cookie_is_noticed_however_late_and_paths_without_a_pattern_share_one_warning() {
    let (log, _guard) = Log::start();
    let late = post_boxed(async |attempt: Attempt| (attempt.key().as_str().starts_with("late").then_some(COOKIE), ()));
    let app = Router::new().fallback_service(late).layer(layer().recommended());
    for key in 0..150 {
        send(&app, "/", &key.to_string()).await;
    }
    assert!(send(&app, "/a", "late-a").await && send(&app, "/b", "late-b").await);
    assert_eq!(log.events(LOST, &[]).len(), 1);
}

#[tokio::test]
async fn the_layer_warns_only_if_the_user_has_not_chosen_what_happens_to_cookies() {
    let recommended = || layer().recommended();
    let plain_store = EncryptedStore::new(MemoryStore::new(), EncryptionKeys::new(1, [1; 32])).write_plain();
    let writes_plain = IdempotencyLayer::new(plain_store);
    for (name, layer, is_replayed, expected) in [
        ("recommended", recommended(), false, Some(LOST)),
        ("resumable", layer().resumable(), false, Some(LOST)),
        ("another header", recommended().never_replay(OTHER), false, Some(LOST)),
        ("not recommended", layer(), false, Some(LOST)),
        ("named", recommended().never_replay(SET_COOKIE), false, None),
        ("listed", layer().never_replay([OTHER, SET_COOKIE]).recommended(), false, None),
        ("empty list, recommended", recommended().never_replay([]), true, None),
        ("empty list", layer().never_replay([]), true, None),
        ("empty list, written plain", writes_plain.never_replay([]), true, Some("cookies_replayed")),
        ("list without it, recommended", recommended().never_replay([OTHER]), false, Some(LOST)),
    ] {
        let (log, _guard) = Log::start();
        let app = Router::new().route("/", responding(COOKIE)).route_layer(layer);
        assert_eq!([send(&app, "/", "k").await, send(&app, "/", "k").await], [true, is_replayed], "{name}");
        for code in [LOST, "cookies_replayed"] {
            assert_eq!(log.events(code, &[]).len(), usize::from(expected == Some(code)), "{name}: {code}");
        }
    }
}
