//! Responses that look like a success although the form was not saved: a redirect to the login, and a preview.

use axum::{Extension, Form};
use tower_idempotency::Outcome;
use tower_sessions::{
    SessionStore,
    session::{Id, Record},
    session_store,
};

use super::{
    recipe::{Account, require_login},
    *,
};

#[derive(serde::Deserialize)]
struct Comment {
    text: String,
    /// The name of the "Preview" button.
    preview: Option<String>,
}

fn preview(comment: &Comment) -> Html<String> {
    Html(format!("<p>{}</p>", comment.text))
}

async fn save(
    State(saved): State<Runs>,
    Extension(Account(id)): Extension<Account>,
    Form(comment): Form<Comment>,
) -> Response {
    if comment.preview.is_some() {
        return (Outcome::NothingDone, preview(&comment)).into_response();
    }
    saved.count();
    Redirect::to(&format!("/{id}/{}", comment.text)).into_response()
}

struct Site {
    server: Server,
    sessions: tower_sessions::MemoryStore,
    saved: Runs,
}

impl Site {
    async fn open() -> Self {
        let sessions = tower_sessions::MemoryStore::default();
        let layer = SessionManagerLayer::new(sessions.clone());
        let saved = Runs::default();
        let forms = Router::new().route("/checkout", post(save)).route_layer(from_fn(require_login));
        let log_in = post(async |session: Session| session.insert("account", 7).await.unwrap());
        let app = guard(forms.with_state(saved.clone()), MemoryStore::new(), layer.clone());
        Self { server: serve(app.route("/login", log_in.layer(layer))).await, sessions, saved }
    }

    /// Returns the cookie of the new session.
    async fn log_in(&self) -> String {
        cookies(&Http::each()[0].post(&self.server, "/login", "", "").await)
    }

    async fn expire(&self, session: &str) {
        self.sessions.delete(&session.strip_prefix("id=").unwrap().parse().unwrap()).await.unwrap();
    }

    async fn submit(&self, session: &str, fields: &str) -> Answer {
        submit(&self.server, &format!("{ANNA}; {session}"), FORM, &format!("key=k&{fields}")).await
    }
}

#[tokio::test]
async fn a_form_whose_session_has_expired_is_saved_once_after_the_login() {
    for text in ["tea", "milk"] {
        let site = Site::open().await;
        let expired = site.log_in().await;
        site.expire(&expired).await;
        assert_eq!(site.submit(&expired, "text=tea").await.headers["location"], "/login");

        let session = site.log_in().await;
        for is_replay in [false, true] {
            let response = site.submit(&session, &format!("text={text}")).await;
            assert_eq!(response.headers["location"], format!("/7/{text}"));
            assert_eq!(response.is_replay(), is_replay);
        }
        assert_eq!(site.saved.total(), 1);
    }
}

#[tokio::test]
async fn a_saved_form_is_not_saved_again_after_its_session_has_expired() {
    let site = Site::open().await;
    let expired = site.log_in().await;
    site.submit(&expired, "text=tea").await;
    site.expire(&expired).await;
    assert!(site.submit(&expired, "text=tea").await.is_replay());
    assert!(site.submit(&site.log_in().await, "text=tea").await.is_replay());
    assert_eq!(site.saved.total(), 1);
}

#[tokio::test]
async fn a_form_can_be_previewed_and_edited_before_it_is_saved_once() {
    let site = Site::open().await;
    let session = site.log_in().await;
    for text in ["tae", "tea"] {
        assert_eq!(site.submit(&session, &format!("text={text}&preview=1")).await.text(), format!("<p>{text}</p>"));
    }
    for _ in 0..2 {
        assert_eq!(site.submit(&session, "text=tea").await.headers["location"], "/7/tea");
    }
    assert_eq!(site.saved.total(), 1);
}

/// A session store whose database is down.
#[derive(Debug, Clone)]
struct Down;

#[async_trait::async_trait]
impl SessionStore for Down {
    async fn save(&self, _: &Record) -> session_store::Result<()> {
        Err(session_store::Error::Backend("down".into()))
    }

    async fn load(&self, _: &Id) -> session_store::Result<Option<Record>> {
        Err(session_store::Error::Backend("down".into()))
    }

    async fn delete(&self, _: &Id) -> session_store::Result<()> {
        Err(session_store::Error::Backend("down".into()))
    }
}

#[tokio::test]
async fn while_the_sessions_are_down_a_form_gets_a_page_that_is_not_stored() {
    let forms = Router::new().route("/checkout", post(async || ())).route_layer(from_fn(require_login));
    let app = recipe::guard(forms, recipe::form_layer(MemoryStore::new()), SessionManagerLayer::new(Down));
    let server = serve(app).await;
    for _ in 0..2 {
        let page = submit(&server, &format!("{ANNA}; id={}", Id::default()), FORM, "key=k").await;
        assert!(page.status == 503 && page.text().contains("reload") && !page.is_replay(), "{page:?}");
    }
}
