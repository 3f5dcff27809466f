//! The ways to leave a login unguarded, as "Which routes are guarded" in `docs/actix.md` describes them.

use std::sync::OnceLock;

use actix_web::post;

use crate::support::*;

fn guard() -> IdempotencyLayer<MemoryStore> {
    static LAYER: OnceLock<IdempotencyLayer<MemoryStore>> = OnceLock::new();
    LAYER.get_or_init(|| recommended(MemoryStore::new())).clone()
}

#[post("/comments", wrap = "guard()")]
async fn add_comment(_: Attempt) -> &'static str {
    "added"
}

#[post("/login")]
async fn log_in() -> &'static str {
    "welcome"
}

#[actix_web::test]
async fn the_route_macro_guards_only_its_own_route() {
    let server = serve(|app| {
        app.service(add_comment).service(log_in);
    });
    let headers = format!("{KEY}{ANNA}");
    assert_eq!(server.post("/comments", &headers, "").await.body, "added");
    assert_eq!(server.post("/comments", &headers, "").await.replayed(), Some("added"));
    assert_eq!(server.post("/login", KEY, "").await.body, "welcome");
}

#[actix_web::test]
async fn wrap_also_guards_a_later_login_and_a_second_scope_with_the_same_prefix_is_never_reached() {
    let wrapped = serve(|app| {
        app.service(web::scope("").wrap(guard()).service(log_in));
    });
    assert_eq!(wrapped.post("/login", KEY, "").await.status, 401);
    let shadowed = serve(|app| {
        app.service(web::scope("").service(add_comment)).service(web::scope("").service(log_in));
    });
    assert_eq!(shadowed.post("/login", KEY, "").await.status, 404);
}
