use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Router, extract::Request};
use tower_idempotency::{IdempotencyLayer, Outcome, Store};
use tower_sessions::{Session, SessionManagerLayer, SessionStore};
use uuid::Uuid;

const VISITOR: &str = "__Host-visitor";

pub fn form_layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).strict_form("key").scope_cookie(VISITOR)
}

/// `forms` has the routes that show and receive your forms.
pub fn guard(
    forms: Router,
    layer: IdempotencyLayer<impl Store>,
    sessions: SessionManagerLayer<impl SessionStore + Clone>,
) -> Router {
    forms.route_layer(sessions).route_layer(layer).route_layer(from_fn(mark_visitor))
}

/// Put this into each form that you show.
pub fn hidden_field() -> String {
    let key = Uuid::new_v4();
    format!(r#"<input type="hidden" name="key" value="{key}" autocomplete="off">"#)
}

/// The signed-in account, whose ID your login saves in the session.
#[derive(Clone)]
pub struct Account(pub i64);

/// Add this with `route_layer(from_fn(require_login))` to the forms that need a login.
pub async fn require_login(
    session: Session,
    mut request: Request,
    next: Next,
) -> Response {
    match session.get("account").await {
        Ok(Some(id)) => {
            request.extensions_mut().insert(Account(id));
            next.run(request).await
        }
        // A stored redirect would be replayed after the login, instead of saving.
        Ok(None) => (Outcome::NothingDone, Redirect::to("/login")).into_response(),
        Err(_) => unavailable(),
    }
}

/// A 503 is not stored, so a reload submits the form again.
pub fn unavailable() -> Response {
    let page = "We have a technical problem. Please reload this page.";
    (StatusCode::SERVICE_UNAVAILABLE, page).into_response()
}

/// Gives a new browser its visitor cookie, and sets a default `Cache-Control`.
pub async fn mark_visitor(request: Request, next: Next) -> Response {
    let cookies = request.headers().get_all(header::COOKIE);
    let is_known = cookies
        .iter()
        .any(|line| String::from_utf8_lossy(line.as_bytes()).contains(VISITOR));
    let is_new = request.method() == Method::GET && !is_known;
    let mut response = next.run(request).await;
    let keeps_key = HeaderValue::from_static("private, no-cache");
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(keeps_key);
    if is_new {
        let attributes = "Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age=31536000";
        let cookie = format!("{VISITOR}={}; {attributes}", Uuid::new_v4());
        response
            .headers_mut()
            .append(header::SET_COOKIE, cookie.parse().expect("it is printable"));
    }
    response
}
