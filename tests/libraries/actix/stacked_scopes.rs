//! Each of two stacked layers keeps its own scope, however the two scopes are set.
//!
//! The outer layer's callers are tenants, and the inner layer's are users. The layers read different keys, so that a
//! request can be new to one of them and a retry to the other.

use std::sync::Arc;

use actix_web::HttpRequest;
use http::{HeaderName, request::Parts};
use tower_idempotency::{KeySource, Scope};

use crate::support::*;

type Layer = IdempotencyLayer<Arc<MemoryStore>>;

/// A setter's name, and a function that makes it take the scope from the header or the cookie with the given name.
type Setter = (&'static str, fn(Layer, &'static str) -> Layer);

const PER_CALLER: [Setter; 6] = [
    ("actix_scope", |layer, name| layer.actix_scope(move |request| actix_caller(request, name).map(Scope::new))),
    ("actix_scope_from", |layer, name| {
        layer.actix_scope_from(move |request: HttpRequest| actix_caller(&request, name).unwrap_or_default())
    }),
    ("scope", |layer, name| layer.scope(move |head| caller(head, name))),
    ("scope_async", |layer, name| {
        let unknown = || http::Response::builder().status(401).body(String::new()).unwrap();
        layer.scope_async(move |head| async move { caller(&head, name).ok_or_else(unknown) })
    }),
    ("scope_cookie", |layer, name| layer.scope_cookie(name)),
    ("agentic_commerce", |layer, name| layer.agentic_commerce(move |head| caller(head, name))),
];

const NO_SCOPE: Setter = ("no_scope", |layer, _| layer);
const WEBHOOK: Setter = ("webhook", |layer, name| layer.webhook(name, key_header(), |_, _| true));
const ASYNC_WEBHOOK: Setter =
    ("webhook_async", |layer, name| layer.webhook_async(name, key_header(), async |_, _| Ok(true)));

fn caller(head: &Parts, name: &str) -> Option<Scope> {
    Some(head.headers.get(name)?.to_str().unwrap()).filter(|caller| !caller.is_empty()).map(Scope::new)
}

fn actix_caller(request: &HttpRequest, name: &str) -> Option<String> {
    Some(request.headers().get(name)?.to_str().unwrap().to_owned()).filter(|caller| !caller.is_empty())
}

fn key_header() -> KeySource {
    KeySource::header(HeaderName::from_static("idempotency-key"))
}

fn all_setters() -> impl Iterator<Item = Setter> {
    PER_CALLER.into_iter().chain([NO_SCOPE, WEBHOOK, ASYNC_WEBHOOK])
}

fn path_of(outer: Setter, inner: Setter) -> String {
    format!("/{}/around/{}", outer.0, inner.0)
}

async fn run_and_scope(attempt: Attempt, runs: Data<Gate>) -> String {
    format!("{} {}", runs.count(), attempt.scope().as_str())
}

/// Serves each pair of setters on its own path, with its own store and its own count of runs.
fn serve_stacks() -> Server {
    let mut stacks = Vec::new();
    for outer in all_setters() {
        for inner in all_setters() {
            let layer = IdempotencyLayer::new(Arc::new(MemoryStore::new())).store_timeout(PATIENCE);
            let inner_layer = inner.1(layer.clone(), "user");
            let outer_layer = outer.1(layer, "realm").key_headers([HeaderName::from_static("x-request-id")]);
            stacks.push((path_of(outer, inner), Data::new(Gate::default()), inner_layer, outer_layer));
        }
    }
    serve(move |app| {
        for (path, runs, inner, outer) in stacks.clone() {
            app.service(web::resource(path).app_data(runs).to(run_and_scope).wrap(inner).wrap(outer));
        }
    })
}

/// Sends the caller and the key for each layer. Returns the body of a success, or else the status.
async fn post(server: &Server, path: &str, [tenant, id]: [&str; 2], [user, key]: [&str; 2]) -> Result<String, u16> {
    let callers = format!("realm: {tenant}\r\nuser: {user}\r\ncookie: realm={tenant}; user={user}\r\n");
    let response = server.post(path, &format!("{callers}x-request-id: {id}\r\nidempotency-key: {key}\r\n"), "").await;
    if response.status == 200 { Ok(response.body) } else { Err(response.status) }
}

/// Returns the number of the run that has produced a response.
fn run_of(response: &Result<String, u16>) -> Option<&str> {
    response.as_ref().ok()?.split(' ').next()
}

#[actix_web::test]
async fn the_inner_layer_separates_its_callers_whatever_scope_the_outer_layer_has() {
    let server = serve_stacks();
    for outer in all_setters() {
        for inner in PER_CALLER {
            let path = path_of(outer, inner);
            let alice = post(&server, &path, ["acme", "1"], ["alice", "k"]).await;
            let bob = post(&server, &path, ["acme", "2"], ["bob", "k"]).await;
            assert_eq!([run_of(&alice), run_of(&bob)], [Some("1"), Some("2")], "{path}: {alice:?} {bob:?}");

            assert_eq!(post(&server, &path, ["acme", "3"], ["bob", "k"]).await, bob, "{path}");
            assert_eq!(post(&server, &path, ["globex", "4"], ["alice", "k"]).await, alice, "{path}");
        }
    }
}

#[actix_web::test]
async fn the_outer_layer_separates_its_callers_whatever_scope_the_inner_layer_has() {
    let server = serve_stacks();
    for outer in PER_CALLER {
        for inner in all_setters() {
            let path = path_of(outer, inner);
            let acme = post(&server, &path, ["acme", "k"], ["alice", "1"]).await;
            let globex = post(&server, &path, ["globex", "k"], ["alice", "2"]).await;
            assert_eq!([run_of(&acme), run_of(&globex)], [Some("1"), Some("2")], "{path}: {acme:?} {globex:?}");

            assert_eq!(post(&server, &path, ["globex", "k"], ["alice", "3"]).await, globex, "{path}");
            assert_eq!(post(&server, &path, ["acme", "k"], ["alice", "4"]).await, acme, "{path}");
        }
    }
}

#[actix_web::test]
async fn a_caller_whom_only_the_outer_layer_knows_is_rejected() {
    let server = serve_stacks();
    for outer in PER_CALLER {
        for inner in PER_CALLER {
            let path = path_of(outer, inner);
            assert_eq!(post(&server, &path, ["acme", "1"], ["", "k"]).await, Err(401), "{path}");

            let signed_in = post(&server, &path, ["acme", "1"], ["alice", "k"]).await;
            assert_eq!(run_of(&signed_in), Some("1"), "{path}: {signed_in:?}");
        }
    }
}

#[actix_web::test]
async fn an_inner_layer_without_a_scope_function_does_not_inherit_the_outer_scope() {
    let server = serve_stacks();
    for outer in PER_CALLER {
        for (inner, expected) in [(NO_SCOPE, "1 "), (WEBHOOK, "1 user"), (ASYNC_WEBHOOK, "1 user")] {
            let path = path_of(outer, inner);
            assert_eq!(post(&server, &path, ["acme", "1"], ["alice", "k"]).await.as_deref(), Ok(expected), "{path}");
        }
    }
}
