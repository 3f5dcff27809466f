//! Scopes isolate tenants. Unknown callers are rejected, and nobody can tell whether a key exists in another scope.

use http::{HeaderMap, Uri};
use support::prelude::*;

/// `Authorization` names the tenant.
fn scoped(layer: IdempotencyLayer<Fresh>) -> IdempotencyLayer<Fresh> {
    let tenant = |value: &HeaderValue| Scope::new(value.to_str().unwrap());
    layer.scope(move |head| head.headers.get("authorization").map(tenant))
}

async fn post_as(http: &Http, server: &Server, tenant: &str, path: &str, key: &str, body: &'static str) -> Answer {
    let request = keyed(server, path, key).header("authorization", tenant);
    http.send(request.body(Full::from(body)).unwrap()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_tenants_with_one_key_each_run_and_get_their_own_response() {
    for http in Http::each() {
        let server = counting(fresh_store(), scoped).await;
        for (tenant, body, replay) in
            [("a", "run 1 of ", false), ("b", "run 2 of ", false), ("a", "run 1 of ", true), ("b", "run 2 of ", true)]
        {
            let answer = post_as(&http, &server, tenant, "/pay", "k", "").await;
            assert_eq!((&answer.body[..], answer.is_replay()), (body.as_bytes(), replay));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_caller_is_refused_and_runs_nothing() {
    for http in Http::each() {
        let server = counting(fresh_store(), scoped).await;
        assert_eq!(http.pay(&server, "k").await.problem(), "unknown-caller");
        assert_eq!(post_as(&http, &server, "", "/pay", "k", "").await.problem(), "unknown-caller");
        assert_eq!(server.runs_and_records().await, (0, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_scope_another_caller_gets_a_mismatch_however_callers_authenticate() {
    for http in Http::each() {
        let server = counting(fresh_store(), |layer| layer).await;
        let names = [
            "authorization",
            "cookie",
            "stripe-account",
            "x-api-key",
            "x-api-secret",
            "x-auth-token",
            "x-client-id",
            "x-consumer-id",
            "x-credential-identifier",
            "x-forwarded-email",
            "x-goog-iap-jwt-assertion",
            "x-amzn-oidc-identity",
            "x-password",
            "x-forwarded-client-cert",
            "x-ms-client-principal",
            "x-tenant-id",
        ];
        for name in names {
            let post_as = async |caller| {
                let request = keyed(&server, "/pay", name).header(name, caller);
                http.send(request.body(Full::default()).unwrap()).await.unwrap()
            };
            let first = post_as("id=a").await;
            for stranger in ["id=b", "id=A", ""] {
                assert_eq!(post_as(stranger).await.problem(), "key-reused", "{name}: {stranger}");
            }
            assert_eq!(http.post(&server, "/pay", name, "").await.problem(), "key-reused", "without {name}");
            let retry = post_as("id=a").await;
            assert_eq!((retry.is_replay(), retry.body), (true, first.body), "{name}");
        }
        assert_eq!(server.runs.total(), names.len());
    }
}

/// What can be there under the victim's key.
const STATES: [&str; 5] = ["absent", "in-flight", "completed", "abandoned", "not-replayable"];

/// Everything that a stranger can see of an answer.
fn seen(mut answer: Answer) -> (StatusCode, Vec<(String, HeaderValue)>, Bytes) {
    answer.headers.remove("date");
    let lines = answer.headers.iter().map(|(name, value)| (name.to_string(), value.clone())).collect();
    (answer.status, lines, answer.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_cannot_tell_whether_a_key_exists_in_another_scope() {
    let http = Http::new(Version::Http1);
    for on_abandoned in [OnAbandoned::Rerun, OnAbandoned::Refuse] {
        let layer = scoped(IdempotencyLayer::new(fresh_store())).response_limit(1000).on_abandoned(on_abandoned);
        let held = Charges::held();
        let gate = held.clone();
        let pay = async move |headers: HeaderMap, uri: Uri| {
            let mut response = Response::builder().status(201).body("receipt".to_owned()).unwrap();
            if headers["authorization"] == "victim" {
                match uri.query().unwrap() {
                    "in-flight" => drop(gate.charge().await),
                    "abandoned" => drop(response.extensions_mut().insert(Outcome::Interrupted)),
                    "not-replayable" => *response.body_mut() = "receipt".repeat(1000),
                    _ => {}
                }
            }
            response
        };
        let server = Arc::new(serve(Router::new().route("/pay", post(pay)).layer(layer.clone())).await);
        let (victim, shop) = (http.clone(), Arc::clone(&server));
        let in_flight = async move { post_as(&victim, &shop, "victim", "/pay?in-flight", "in-flight", "{}").await };
        let in_flight = held.begin(in_flight).await;
        for state in ["completed", "abandoned", "not-replayable"] {
            post_as(&http, &server, "victim", &format!("/pay?{state}"), state, "{}").await;
        }

        // First the key alone, then all that the stranger may have overheard; and each again, as a retry.
        for (stranger, body) in [("stranger-2", "{\"guess\":1}"), ("stranger-1", "{}")] {
            let mut probes = Vec::new();
            for state in STATES {
                let (first, retry) = twice(|| post_as(&http, &server, stranger, "/pay?x", state, body)).await;
                probes.push((seen(first), seen(retry)));
            }
            for (probe, state) in probes.iter().zip(STATES) {
                assert_eq!(probe, &probes[0], "{state} can be told from absent");
            }
        }
        assert_eq!(in_flight.end().await.status, StatusCode::CREATED);
        assert_eq!(layer.drain(PATIENCE).await, 0);
    }
}

/// The documented limit: without a scope all callers share their keys, and a mismatch says that a key exists.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_scope_a_stranger_learns_that_a_key_exists_and_nothing_else() {
    let (http, server) = (Http::new(Version::Http1), counting(fresh_store(), |layer| layer).await);
    post_as(&http, &server, "victim", "/pay", "known", "of the victim").await;
    let probe = post_as(&http, &server, "stranger", "/pay", "known", "of the victim").await;
    assert_eq!(probe.problem(), "key-reused");
    assert!(!String::from_utf8_lossy(&probe.body).contains("victim"));
    assert_eq!(post_as(&http, &server, "stranger", "/pay", "unknown", "").await.status, StatusCode::CREATED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reused_key_is_blamed_on_credentials_only_without_a_scope() {
    let http = Http::new(Version::Http1);
    for has_scope in [true, false] {
        let server = counting(fresh_store(), |layer| if has_scope { scoped(layer) } else { layer }).await;
        post_as(&http, &server, "a", "/pay", "k", "1").await;
        let refused = post_as(&http, &server, "a", "/pay", "k", "2").await;
        assert_eq!(refused.problem(), "key-reused");
        let text = String::from_utf8_lossy(&refused.body);
        assert_eq!(["credentials", "caller"].map(|word| text.contains(word)), [!has_scope; 2], "{text}");
    }
}

#[tokio::test]
async fn one_key_in_two_scopes_stays_separate_in_every_operation_of_the_layer() {
    support::two_scopes::stay_separate(fresh_store(), |layer, work| {
        let handler = async |attempt| match work.run(attempt).await {
            Ok(user) => Ok(user.to_string()),
            Err(_) => Err((StatusCode::BAD_GATEWAY, Outcome::Interrupted)),
        };
        let app = Router::new().route("/", post(handler)).layer(layer);
        async move |user: u32, key: &str| {
            let request = Request::post("/").header("idempotency-key", key).header("x-user", user);
            let response = app.clone().oneshot(request.body(String::new()).unwrap()).await.unwrap();
            serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).ok()
        }
    })
    .await;
}
