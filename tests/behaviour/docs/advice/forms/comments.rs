use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Form, Router, extract::State, http::StatusCode};
use sqlx::PgPool;
use tower_idempotency::{EncryptedStore, EncryptionKeys};
use tower_idempotency::{IdempotencyLayer, PostgresStore};
use tower_sessions::{MemoryStore, SessionManagerLayer};

use super::forms::{form_layer, guard, hidden_field, unavailable};

pub async fn build(
    pool: PgPool,
    keys: EncryptionKeys,
) -> anyhow::Result<(Router, IdempotencyLayer<EncryptedStore<PostgresStore>>)> {
    let store = PostgresStore::new(pool.clone());
    store.migrate().await?; // Creates the store's table.
    let layer = form_layer(EncryptedStore::new(store, keys));
    let sessions = SessionManagerLayer::new(MemoryStore::default()); // Use your own.
    let routes = Router::new().route("/", get(show)).route("/comments", post(save));
    let app = guard(routes.with_state(pool), layer.clone(), sessions);
    Ok((app, layer))
}

async fn show() -> Html<String> {
    let key = hidden_field();
    let fields = r#"<input name="text" required><button>Send</button>"#;
    Html(format!(r#"<form method="post" action="/comments">{key}{fields}</form>"#))
}

#[derive(serde::Deserialize)]
struct Comment {
    text: String,
}

async fn save(State(pool): State<PgPool>, Form(comment): Form<Comment>) -> Response {
    // A 422 is not stored, so reject here whatever the database would reject.
    if comment.text.is_empty() || comment.text.contains('\0') {
        let page = "Please go back, and write a comment.";
        return (StatusCode::UNPROCESSABLE_ENTITY, page).into_response();
    }
    let Ok(mut connection) = pool.acquire().await else { return unavailable() };
    let insert = sqlx::query("insert into comments values ($1)").bind(comment.text);
    if insert.execute(&mut *connection).await.is_err() {
        // A 500 is stored, so no reload repeats an insert that may have succeeded.
        let page = "We cannot tell whether your comment was saved.";
        return (StatusCode::INTERNAL_SERVER_ERROR, page).into_response();
    }
    Redirect::to("/").into_response()
}
