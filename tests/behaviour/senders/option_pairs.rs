//! Each preset keeps its rules when combined with any two options or recipes, in any order.

use std::panic::{AssertUnwindSafe, catch_unwind};

use axum::{Extension, body::Body, response::IntoResponse, routing::post};
use http::Response;
use tower_idempotency::{KeySource, MemoryStore, Outcome, Profile};

use super::{
    lambda::lambda_layer,
    recipes::{iceberg::iceberg, status::with_status, teams::per_team},
    *,
};

type Layer = IdempotencyLayer<MemoryStore>;
type Setter = (&'static str, fn(Layer) -> Layer);
type Mount = (&'static str, fn(Router, Layer) -> Router);

const MINUTE: Duration = Duration::from_secs(60);
const FORM: &str = "application/x-www-form-urlencoded";

const WEBHOOK: Setter =
    ("webhook", |layer| layer.webhook("hook", KeySource::json("/id"), |head, _| !head.headers.contains_key("x-bad")));
const AGENTIC_COMMERCE: Setter = ("agentic_commerce", |layer| layer.agentic_commerce(caller));
const GRPC: Setter = ("grpc", Layer::grpc);
const FORMS: Setter = ("form", |layer| layer.form("key"));
const STRICT_FORMS: Setter = ("strict_form", |layer| layer.strict_form("key"));
const ICEBERG: Setter = ("iceberg", iceberg);

const OPTIONS: [Setter; 9] = [
    ("nothing", |layer| layer),
    ("recommended", Layer::recommended),
    ("the advice for outcome", |layer| {
        layer.outcome(|head| if head.status == 502 { Outcome::Interrupted } else { Outcome::of(head) })
    }),
    ("scope", |layer| layer.scope(caller)),
    ("scope_async", |layer| layer.scope_async(async |_| Ok::<_, Response<String>>("tenant".into()))),
    ("scope_cookie", |layer| layer.scope_cookie("visitor")),
    ("per_team", |layer| per_team(layer, "webhook/github", "/")),
    ("guard_keyless", Layer::guard_keyless),
    ("profile", |layer| layer.profile(Profile::Stripe)),
];

const MOUNTS: [Mount; 3] = [
    ("route_layer", |routes, layer| routes.route_layer(layer)),
    ("lambda_layer", |routes, layer| routes.route_layer(lambda_layer(MemoryStore::new(), MINUTE, |_| layer))),
    ("with_status", |routes, layer| with_status(routes, layer.scope(caller), MINUTE)),
];

/// A request: its type, its body and the handler's status. Then what it has to get, as [`send`] writes it.
type Exchange = (&'static str, &'static str, &'static str, &'static str);

async fn handler(attempt: Attempt, headers: HeaderMap) -> impl IntoResponse {
    let mut response = Response::builder().header("x-attempt", attempt.number()).header("set-cookie", "a=b");
    response = match headers["x-status"].to_str().unwrap() {
        code if code.len() < 3 => response.header("grpc-status", code),
        status => response.status(status),
    };
    response.body(Body::empty()).unwrap()
}

/// Returns the status or gRPC code, and then the attempt and what was replayed, or the type of a refusal.
async fn send(app: &Router, (kind, body, status, _): Exchange) -> String {
    let mut request = Request::post("/pay").header(KEY.0, "017f22e2-79b0-7cc3-98c4-dc0c0c07398f");
    request = request.header(JSON.0, kind).header("cookie", "visitor=v");
    request = request.header(if status == "forged" { "x-bad" } else { "x-status" }, status);
    let response = app.clone().oneshot(request.body(body.to_owned()).unwrap()).await.unwrap();
    let (status, header) = (response.status(), |name| response.headers().get(name).map(|line| line.to_str().unwrap()));
    let status = header("grpc-status").unwrap_or(status.as_str());
    match (header("x-attempt"), header("idempotent-replayed"), header("set-cookie")) {
        (None, ..) => format!("{status} {}", header("content-type").unwrap_or_default()),
        (Some(attempt), None, _) => format!("{status} attempt {attempt}"),
        (Some(_), Some(_), None) => format!("{status} replay"),
        (Some(_), Some(_), Some(_)) => format!("{status} replay with cookie"),
    }
}

async fn check(preset: Setter, exchanges: &[Exchange]) {
    // The scope that `with_status` expects from the authentication.
    let scope = Scope::new(if preset.0 == AGENTIC_COMMERCE.0 { "/pay tenant" } else { "tenant" });
    let pairs = OPTIONS.into_iter().flat_map(|one| OPTIONS.map(|other| (one, other)));
    for order in pairs.flat_map(|(a, b)| [[preset, a, b], [a, preset, b], [a, b, preset]]) {
        // A recipe that mounts the layer takes the place of one option.
        let mounts = if order.iter().any(|(name, _)| *name == "nothing") { &MOUNTS[..] } else { &MOUNTS[..1] };
        for (mounted, mount) in mounts {
            let layer = order.iter().fold(Layer::new(MemoryStore::new()).scope(caller), |layer, (_, set)| set(layer));
            let app = mount(Router::new().route("/pay", post(handler)), layer).layer(Extension(scope.clone()));
            for exchange in exchanges {
                assert_eq!(send(&app, *exchange).await, exchange.3, "{:?}, {mounted}", order.map(|(name, _)| name));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_webhook_is_booked_by_a_later_delivery_in_every_combination() {
    let exchanges = [
        (JSON.1, r#"{"id":"e"}"#, "forged", "400 application/problem+json"),
        (JSON.1, r#"{"id":"e","pending":5}"#, "404", "404 attempt 1"),
        (JSON.1, r#"{"id":"e","pending":4}"#, "422", "422 attempt 2"),
        (JSON.1, r#"{"id":"e","pending":3}"#, "500", "500 attempt 3"),
        (JSON.1, r#"{"id":"e","pending":2}"#, "200", "200 attempt 4"),
        (JSON.1, r#"{"id":"e","pending":1}"#, "500", "200 replay"),
    ];
    check(WEBHOOK, &exchanges).await;
}

#[tokio::test(start_paused = true)]
async fn agentic_commerce_keeps_its_rules_in_every_combination() {
    let exchanges = [
        (JSON.1, r#"{"a":1,"b":2}"#, "500", "500 attempt 1"),
        ("text/plain", r#"{"b":2,"a":1}"#, "400", "400 attempt 2"),
        (JSON.1, r#"{"a":1,"b":2}"#, "200", "400 replay"),
        (JSON.1, "{}", "200", "422 application/json"),
    ];
    check(AGENTIC_COMMERCE, &exchanges).await;
}

#[tokio::test(start_paused = true)]
async fn grpc_keeps_its_rules_in_every_combination() {
    const KIND: &str = "application/grpc";
    let exchanges = [
        (KIND, "a", "8", "8 attempt 1"),
        (KIND, "b", "14", "14 attempt 1"),
        (KIND, "b", "0", "0 attempt 2"),
        (KIND, "b", "14", "0 replay"),
        (KIND, "c", "0", "3 application/grpc"),
    ];
    check(GRPC, &exchanges).await;
}

#[tokio::test(start_paused = true)]
async fn a_form_keeps_its_rules_in_every_combination() {
    let exchanges = [
        (FORM, "item=7", "303", "400 text/html; charset=utf-8"),
        (FORM, "key=k&item=", "422", "422 attempt 1"),
        (FORM, "key=k&item=7", "303", "303 attempt 1"),
        (FORM, "item=7&key=k", "422", "303 replay with cookie"),
        (FORM, "key=k&item=8", "303", "400 text/html; charset=utf-8"),
    ];
    check(FORMS, &exchanges).await;
    check(STRICT_FORMS, &exchanges).await;
}

#[tokio::test(start_paused = true)]
async fn an_iceberg_commit_in_doubt_never_gets_409_in_any_combination() {
    check(ICEBERG, &[(JSON.1, "{}", "502", "502 attempt 1"), (JSON.1, "{}", "409", "500 application/json")]).await;
}

#[tokio::test]
async fn two_presets_on_one_layer_panic_in_either_order() {
    let presets = [WEBHOOK, AGENTIC_COMMERCE, GRPC, FORMS, STRICT_FORMS];
    for (first, second) in presets.into_iter().flat_map(|one| presets.map(|other| (one, other))) {
        let layer = first.1(Layer::new(MemoryStore::new()));
        let panic = catch_unwind(AssertUnwindSafe(|| second.1(layer))).unwrap_err();
        let message = panic.downcast_ref::<&str>().unwrap();
        assert!(message.contains("preset"), "{} and {}: {message}", first.0, second.0);
    }
}
