//! The parts of a service that `docs/sessions.md` leaves to its reader.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use axum::{
    extract::{FromRequestParts, State},
    http::{StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use support::{
    charges::Charges,
    sockets::{PATIENCE, Runs},
};
use tokio::sync::RwLock;
use tower_http::timeout::TimeoutLayer;
use tower_sessions::{
    MemoryStore, Session, SessionManagerLayer, SessionStore,
    session::{Id, Record},
    session_store,
};

/// Every token and API key starts with this.
pub(super) const TOKEN: &str = "token-for-the-client";

#[derive(Clone, Default)]
pub(super) struct AppState {
    pub(super) runs: Runs,
    /// While a test holds the write lock, no handler responds.
    pub(super) pause: Arc<RwLock<()>>,
    pub(super) sessions: Sessions,
    pub(super) always_saves_sessions: bool,
    /// Whether the first run that creates an article ends with 503.
    pub(super) fails_once: bool,
    pub(super) revoked: Arc<Mutex<Vec<u64>>>,
}

impl AppState {
    async fn create(&self, what: &str) -> (StatusCode, String) {
        let run = self.runs.count();
        drop(self.pause.read().await);
        (StatusCode::CREATED, format!("{what} {run}"))
    }
}

/// A session store in which a test can hold up the changes to existing sessions.
#[derive(Clone, Default)]
pub(super) struct Sessions {
    pub(super) store: MemoryStore,
    pub(super) saves: Option<Charges>,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

#[async_trait]
impl SessionStore for Sessions {
    async fn create(&self, record: &mut Record) -> session_store::Result<()> {
        self.store.create(record).await
    }

    async fn save(&self, record: &Record) -> session_store::Result<()> {
        if let Some(saves) = &self.saves {
            saves.charge().await;
        }
        self.store.save(record).await
    }

    async fn load(&self, id: &Id) -> session_store::Result<Option<Record>> {
        self.store.load(id).await
    }

    async fn delete(&self, id: &Id) -> session_store::Result<()> {
        self.store.delete(id).await
    }
}

pub(super) fn session_layer(state: &AppState) -> SessionManagerLayer<Sessions> {
    SessionManagerLayer::new(state.sessions.clone()).with_always_save(state.always_saves_sessions)
}

pub(super) fn timeout_layer() -> TimeoutLayer {
    TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, PATIENCE)
}

/// A caller with a token or a session.
pub(super) struct User {
    pub(super) id: u64,
}

impl FromRequestParts<AppState> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, state: &AppState) -> Result<Self, StatusCode> {
        let is_revoked = |id| state.revoked.lock().unwrap().contains(&id);
        let id = match head.headers.get(header::AUTHORIZATION).map(|token| token.as_bytes()) {
            Some(b"Bearer anna") if !is_revoked(7) => Some(7),
            Some(b"Bearer anna-again") => Some(7),
            Some(b"Bearer bert") => Some(8),
            Some(_) => None,
            None => head.extensions.get::<Session>().unwrap().get("user").await.unwrap(),
        };
        id.map(|id| Self { id }).ok_or(StatusCode::UNAUTHORIZED)
    }
}

pub(super) async fn log_in(session: Session) -> StatusCode {
    session.insert("user", 7).await.unwrap();
    StatusCode::CREATED
}

pub(super) async fn log_out(_: User, session: Session) {
    session.flush().await.unwrap();
}

/// Also logs the new user in.
pub(super) async fn register(session: Session, State(state): State<AppState>, body: String) -> Response {
    if body.contains("taken") {
        // A careless error message repeats the password.
        return (StatusCode::CONFLICT, format!("already registered: {body}")).into_response();
    }
    session.insert("user", 7).await.unwrap();
    ([("x-token", TOKEN)], state.create(TOKEN).await).into_response()
}

/// Also revokes the token of the request, and replaces its session.
pub(super) async fn change_password(user: User, session: Session, State(state): State<AppState>) -> impl IntoResponse {
    state.revoked.lock().unwrap().push(user.id);
    if session.id().is_some() {
        session.cycle_id().await.unwrap();
    }
    state.create(TOKEN).await
}

pub(super) async fn create_api_key(_: User, State(state): State<AppState>) -> impl IntoResponse {
    state.create(TOKEN).await
}

/// Fails with the status in the body, if there is one. Otherwise notes the article in the session, which it saves
/// itself if the body is `save`.
pub(super) async fn create_article(_: User, session: Session, State(state): State<AppState>, body: String) -> Response {
    if let Ok(status) = body.parse::<StatusCode>() {
        return status.into_response();
    }
    let (status, article) = state.create("article").await;
    if state.fails_once && state.runs.total() == 1 {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    session.insert("latest", &article).await.unwrap();
    if body == "save" {
        session.save().await.unwrap();
    }
    (status, article).into_response()
}

/// Returns the article that the session notes.
pub(super) async fn list_articles(session: Session) -> String {
    session.get("latest").await.unwrap().unwrap_or_default()
}

pub(super) async fn update_article(_: User, State(state): State<AppState>) -> impl IntoResponse {
    ([("set-cookie", format!("editor={TOKEN}"))], state.create("revision").await)
}

pub(super) async fn delete_article(_: User, State(state): State<AppState>) -> impl IntoResponse {
    state.create("deletion").await
}
