//! Keyed fingerprints on actix-web, and the warnings about passwords and cookies, which name its route patterns.

use std::sync::{Arc, Mutex};

use actix_web::{App, HttpResponse, test, web};
use tower_idempotency::{
    EncryptedStore, EncryptionKeys, IdempotencyKey, IdempotencyLayer, MemoryStore, Store, store::RecordId,
};
use tracing_subscriber::util::SubscriberInitExt;

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn start() -> (Self, impl Sized) {
        let log = Self::default();
        let writer = log.clone();
        (log, tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish().set_default())
    }

    /// Returns the route of each event with this code.
    fn routes(&self, code: &str) -> Vec<String> {
        let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        assert!(!text.contains("hunter2"));
        let events = text.lines().filter(|line| line.contains(&format!("event=\"{code}\"")));
        events
            .map(|line| line.split("http.route=\"").nth(1).expect(line).split('"').next().unwrap().to_owned())
            .collect()
    }
}

impl std::io::Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(text)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[actix_web::test]
async fn each_route_with_a_password_warns_once() {
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("anna".into()));
    let app = App::new().route("/users", web::post().to(async || "")).route("/users/{id}", web::post().to(async || ""));
    let app = test::init_service(app.wrap(layer)).await;
    for (key, path) in ["/users", "/users/anna", "/users/bert", "/users"].into_iter().enumerate() {
        let request = test::TestRequest::post().uri(path).insert_header(("idempotency-key", key));
        let request = request.set_form([("user[password]", "hunter2")]).to_request();
        assert_eq!(test::call_service(&app, request).await.status(), 200);
    }
    assert_eq!(log.routes("password_in_fingerprint"), ["/users", "/users/{id}"]);
}

#[actix_web::test]
async fn each_route_that_loses_a_cookie_warns_once() {
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(MemoryStore::new()).recommended().scope(|_| Some("anna".into()));
    let respond = |status: u16| {
        web::post().to(move || async move {
            HttpResponse::build(status.try_into().unwrap()).insert_header(("set-cookie", "session=hunter2")).finish()
        })
    };
    let app = App::new().route("/users", respond(201)).route("/users/{id}", respond(303)).route("/gone", respond(404));
    let app = test::init_service(app.route("/plain", web::post().to(async || "")).wrap(layer)).await;
    for (key, path) in ["/plain", "/gone", "/users", "/users/anna", "/users/bert", "/users"].into_iter().enumerate() {
        let request = test::TestRequest::post().uri(path).insert_header(("idempotency-key", key)).to_request();
        assert_eq!(test::call_service(&app, request).await.headers().contains_key("set-cookie"), path != "/plain");
    }
    assert_eq!(log.routes("cookie_not_replayed"), ["/users", "/users/{id}"]);
}

#[actix_web::test]
async fn a_keyed_fingerprint_matches_a_retry_after_a_rotation_and_no_other_password() {
    let (log, _guard) = Log::start();
    let store = Arc::new(MemoryStore::new());
    let send = async |keys, form: [(&str, &str); 2]| {
        let layer = IdempotencyLayer::new(EncryptedStore::new(store.clone(), keys)).recommended();
        let app = App::new().route("/users", web::post().to(async || "token"));
        let app = test::init_service(app.wrap(layer.scope(|_| Some("anna".into())))).await;
        let request = test::TestRequest::post().uri("/users").insert_header(("idempotency-key", "k")).set_form(form);
        let response = test::call_service(&app, request.to_request()).await;
        (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"))
    };
    assert_eq!(send(EncryptionKeys::new(1, [1; 32]), [("name", "anna"), ("password", "hunter2")]).await, (200, false));
    let record = store.lookup(&RecordId::new("anna".into(), IdempotencyKey::new("k").unwrap())).await.unwrap();
    assert!(record.unwrap().fingerprint.as_bytes().ends_with(b"idk-hmac"));

    let rotated = || EncryptionKeys::new(2, [2; 32]).also_read(1, [1; 32]);
    assert_eq!(send(rotated(), [("password", "hunter2"), ("name", "anna")]).await, (200, true));
    assert_eq!(send(rotated(), [("name", "anna"), ("password", "hunter3")]).await, (400, false));
    assert_eq!(log.routes("password_in_fingerprint"), [""; 0]);
}
