//! Where a permission has to be checked, and why test and live mode need separate scopes.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use axum::extract::FromRequestParts;
use http::request::Parts;
use support::prelude::*;

use super::{layer, send};

type IsAdmin = Arc<AtomicBool>;

struct Admin;

impl FromRequestParts<IsAdmin> for Admin {
    type Rejection = StatusCode;

    async fn from_request_parts(_: &mut Parts, is_admin: &IsAdmin) -> Result<Self, StatusCode> {
        is_admin.load(SeqCst).then_some(Self).ok_or(StatusCode::FORBIDDEN)
    }
}

#[tokio::test]
async fn a_former_admin_gets_a_replay_unless_the_scope_checks_the_role() {
    let is_admin = IsAdmin::new(true.into());
    let users = layer(MemoryStore::new()).scope_from((), |(): ()| "user/7");
    let admins = users.clone().scope_from(Arc::clone(&is_admin), |_: Admin| "user/7");
    let export = post(async |_: Admin| "all customers");
    let app = Router::new()
        .route("/control", export.clone())
        .route_layer(users)
        .merge(Router::new().route("/advised", export).route_layer(admins))
        .with_state(Arc::clone(&is_admin));
    for (route, retry) in [("control", 200), ("advised", 403)] {
        let target = format!("POST /{route}");
        is_admin.store(true, SeqCst);
        assert_eq!(send(&app, &target, "", route, "{}").await.status, 200);
        is_admin.store(false, SeqCst);
        assert_eq!(send(&app, &target, "", route, "{}").await.status, retry);
    }
}

#[tokio::test]
async fn a_live_request_gets_the_response_of_a_test_unless_the_scope_has_the_mode() {
    for (scope, is_replay) in [("user/7", true), ("MODE/user/7", false)] {
        let layer = layer(MemoryStore::new()).scope(move |head| {
            let mode = head.headers["authorization"].to_str().ok()?.strip_prefix("Bearer ")?;
            Some(Scope::new(scope.replace("MODE", mode)))
        });
        let app = Router::new().route("/", post(async || "paid")).route_layer(layer);
        send(&app, "POST /", "test", "order-1", "{}").await;
        assert_eq!(send(&app, "POST /", "live", "order-1", "{}").await.is_replay(), is_replay);
    }
}
