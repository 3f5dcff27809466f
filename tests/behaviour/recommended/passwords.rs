//! A route whose password goes into a built-in fingerprint is logged once.

use axum::body::Body;
use support::{log::Log, prelude::*};
use tower_idempotency::{Fingerprint, Fingerprinter, KeySource};

const CODE: &str = "password_in_fingerprint";
const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";
const MULTIPART: &str = "multipart/form-data; boundary=B";
const PASSWORD: &str = r#"{"password":"hunter2"}"#;

fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("anna".into()))
}

/// Each route returns the request's body. The fallback has no route pattern.
fn app(layer: IdempotencyLayer<MemoryStore>) -> Router {
    let echo = async |body: Bytes| body;
    Router::new().route("/users", post(echo).patch(echo)).route("/users/{id}", post(echo)).fallback(echo).layer(layer)
}

async fn send_with(app: &Router, request: http::request::Builder, kind: &str, body: &str) {
    let request = request.header("content-type", kind).body(Body::from(body.to_owned())).unwrap();
    let response = app.clone().oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), body);
}

fn keyed(method: &str, path: &str) -> http::request::Builder {
    Request::builder().method(method).uri(path).header("idempotency-key", uuid::Uuid::new_v4().to_string())
}

async fn send(app: &Router, path: &str, body: &str) {
    send_with(app, keyed("POST", path), JSON, body).await;
}

/// Returns how many warnings one request causes.
async fn warnings(layer: IdempotencyLayer<MemoryStore>, kind: &str, body: &str) -> usize {
    let (log, _guard) = Log::start();
    send_with(&app(layer), keyed("POST", "/users"), kind, body).await;
    assert!(!log.text().contains("hunter2"));
    log.events(CODE, &["WARN", "http.route=\"/users\""]).len()
}

fn multipart(disposition: &str, content: &str) -> String {
    format!("--B\r\nContent-Disposition: form-data; {disposition}\r\n\r\n{content}\r\n--B--\r\n")
}

#[tokio::test]
async fn each_usual_name_is_found_in_json_and_in_forms() {
    let names = "password PASSWORD current_password newPassword password2 password_confirmation user[password] passwd \
                 passphrase pass-phrase passcode pwd oldPwd pass pw newpassword NEWPASSWORD passwordconfirm passWord passWd \
                 PASS_CODE password_new password_again password_hash password[first] passwords txtPassword PINPassword \
                 email_password one_time_password password_reset[password] forgot_password[password]";
    for name in names.split_whitespace() {
        for (kind, body) in [
            (JSON, format!(r#"{{"email":"a","{name}":"hunter2"}}"#)),
            (FORM, format!("email=a&{name}=hunter2")),
            (MULTIPART, multipart(&format!("name=\"{name}\""), "hunter2")),
        ] {
            assert_eq!(warnings(layer(), kind, &body).await, 1, "{body}");
        }
    }
}

#[tokio::test]
async fn a_password_is_found_however_it_is_nested_encoded_or_declared() {
    let deep = format!("{}{PASSWORD}{}", "[".repeat(10_000), "]".repeat(10_000));
    for (kind, body) in [
        (JSON, r#"{"user":{"bio":"a \" and a \\","password" : "hunter2"}}"#),
        (JSON, r#" [{"name":"a"},{"password":"hunter2"}]"#),
        (JSON, r#"{"pass\u0077ord":"hunter2"}"#),
        // An optional password shows that other requests of the route have one.
        (JSON, r#"{"password":null}"#),
        (FORM, "name=a&password="),
        (JSON, &deep),
        ("application/merge-patch+json; charset=utf-8", PASSWORD),
        // These are the default types of `fetch` and curl.
        ("text/plain", PASSWORD),
        (FORM, PASSWORD),
        (FORM, "user%5B%70assword%5D=hunter2"),
    ] {
        assert_eq!(warnings(layer(), kind, body).await, 1, "{kind} {body:.60}");
    }
}

#[tokio::test]
async fn values_flags_and_similar_names_are_not_passwords() {
    for (kind, body) in [
        (JSON, r#"{"title":"password","tags":["password","pwd"]}"#),
        (JSON, r#"{"text":"send \"password\": \"x\""}"#),
        (JSON, r#"{"passwordless":true,"show_password": false}"#),
        (JSON, r#"{"password":true,"change_password": false}"#),
        (JSON, r#"{"passenger":"a","boarding_pass":"b","passport":"c","upward":"d"}"#),
        (JSON, r#"{"broken":"password\"#),
        (JSON, ""),
        (FORM, "title=password&text=password%3Dx"),
        (FORM, "I forgot my password"),
        (FORM, r#"{"text":"my password=x"}"#),
        ("text/plain", "password=x"),
        (MULTIPART, &multipart(r#"name="file"; filename="password""#, r#"name="password""#)),
    ] {
        assert_eq!(warnings(layer(), kind, body).await, 0, "{kind} {body}");
    }
}

#[tokio::test]
async fn a_name_that_only_describes_a_password_or_splits_a_word_is_not_one() {
    let names = "bypass_code bypassCode BYPASS_CODE compass_word password_changed_at passwordChangedAt password_hint \
                 password_expires_on password_policy min_password_length password_reset_token password_reset[email] \
                 passcode_required passwordless has_password showPassword user[generate_password]";
    for name in names.split_whitespace() {
        for (kind, body) in [(JSON, format!(r#"{{"{name}":"1"}}"#)), (FORM, format!("{name}=1"))] {
            assert_eq!(warnings(layer(), kind, &body).await, 0, "{body}");
        }
    }
    let both = r#"{"password_changed_at":"2020-01-01","password":"hunter2"}"#;
    assert_eq!(warnings(layer(), JSON, both).await, 1);
}

#[tokio::test]
async fn every_built_in_fingerprint_of_the_body_warns_and_no_other_does() {
    let new = Fingerprinter::new;
    for built_in in [new(), new().semantic_body(), new().canonical_json(), new().multipart()] {
        assert_eq!(warnings(layer().fingerprint(built_in), JSON, PASSWORD).await, 1);
    }
    assert_eq!(warnings(layer().recommended(), JSON, PASSWORD).await, 1);
    assert_eq!(warnings(layer().resumable(), JSON, PASSWORD).await, 1);
    assert_eq!(warnings(layer().form("key"), FORM, "key=k&password=hunter2").await, 1);

    let custom = Fingerprinter::custom(|_, _| Fingerprint::from_bytes([0; 32]));
    assert_eq!(warnings(layer().fingerprint(custom), JSON, PASSWORD).await, 0);
    let id = KeySource::header(HeaderName::from_static("idempotency-key"));
    assert_eq!(warnings(layer().webhook("hook", id, |_, _| true), JSON, PASSWORD).await, 0);
}

#[tokio::test]
async fn a_request_without_a_key_warns_only_if_it_gets_a_record() {
    for (layer, expected) in
        [(layer(), 0), (layer().key_source(KeySource::json("/key")), 0), (layer().guard_keyless(), 1)]
    {
        let (log, _guard) = Log::start();
        send_with(&app(layer), Request::post("/users"), JSON, PASSWORD).await;
        assert_eq!(log.events(CODE, &[]).len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn each_route_warns_once_even_in_the_same_minute_and_names_no_path() {
    let (log, _guard) = Log::start();
    let app = app(layer());
    for round in 0..3 {
        send(&app, "/users", PASSWORD).await;
        send(&app, &format!("/users/name{round}"), PASSWORD).await;
        send_with(&app, keyed("PATCH", "/users"), JSON, PASSWORD).await;
        for route in [["\"/users\"", "\"POST\""], ["\"/users\"", "\"PATCH\""], ["\"/users/{id}\"", "\"POST\""]] {
            assert_eq!(log.events(CODE, &route).len(), 1, "{route:?}");
        }
        sleep(Duration::from_secs(3600)).await;
    }
    assert_eq!(log.lines(&["WARN"]).len(), 3);
    assert!(!log.text().contains("name0"));
}

#[tokio::test]
async fn only_the_first_hundred_bodies_of_each_route_are_inspected() {
    let (log, _guard) = Log::start();
    let app = app(layer());
    for (path, earlier, expected) in [("/users", 100, 0), ("/users/7", 99, 1)] {
        for _ in 0..earlier {
            send(&app, path, "{}").await;
            send(&app, path, "").await;
        }
        send(&app, path, PASSWORD).await;
        assert_eq!(log.events(CODE, &[]).len(), expected, "{path}");
    }
}

#[tokio::test]
async fn many_paths_without_a_pattern_hide_no_password_and_share_one_warning() {
    let app = app(layer());
    let slug = |number: u32| String::from_iter(number.to_string().bytes().map(|digit| char::from(digit + 49)));
    for number in 0..1500 {
        send(&app, &format!("/articles/{}", slug(number)), "{}").await;
        send(&app, &format!("/orders/{number}"), "{}").await;
    }
    let (log, _guard) = Log::start();
    send(&app, "/orders/123456", PASSWORD).await;
    assert_eq!(log.events(CODE, &[]).len(), 0, "paths that differ only in an ID are one route");
    for path in ["/accounts/anna", "/accounts/bert", "/accounts/cleo"] {
        send(&app, path, PASSWORD).await;
    }
    assert_eq!(log.events(CODE, &[]).len(), 1);
    send(&app, "/users", PASSWORD).await;
    assert_eq!(log.events(CODE, &["\"/users\""]).len(), 1);
}

#[tokio::test]
async fn the_warnings_that_advise_guarding_more_requests_link_to_the_advice_on_secrets() {
    let (log, _guard) = Log::start();
    let app = app(layer().recommended());
    send_with(&app, keyed("PUT", "/account"), JSON, PASSWORD).await;
    send_with(&app, Request::post("/users"), JSON, PASSWORD).await;
    for code in ["method_unguarded", "key_missing"] {
        assert_eq!(log.events(code, &["guide::production", "secret"]).len(), 1, "{code}");
    }
}
