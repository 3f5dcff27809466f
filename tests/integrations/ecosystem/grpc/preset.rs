//! The preset for gRPC, with the clients of tonic and of Python.

use std::process::Command;

use support::root;
use tower_idempotency::{Attempt, OnAbandoned, Outcome, Rejection, Scope};

use super::*;

fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).store_timeout(PATIENCE).grpc()
}

fn recommended() -> IdempotencyLayer<MemoryStore> {
    layer().recommended().scope(|_| Some("anna".into()))
}

/// Where the server sends an error.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Place {
    Headers,
    Trailers,
    /// In the trailers of a response that is not held back.
    EndOfStream,
}

/// Does what the metadata says: a step for `x-step`, and an error for `x-code`, or in attempt 1 for `x-first-code`.
async fn work(charges: &Charges, request: &Request<String>) -> (String, Result<String, Status>) {
    let attempt = request.extensions().get::<Attempt>().unwrap();
    let text = format!("{}, attempt {}", charges.charge().await.1, attempt.number());
    if request.metadata().contains_key("x-step") {
        attempt.step("charge", async |_| Ok::<_, ()>(1)).await.unwrap();
    }
    let first = request.metadata().get("x-first-code").filter(|_| attempt.number() == 1);
    let result = match request.metadata().get("x-code").or(first).map(|code| Code::from_bytes(code.as_bytes())) {
        None | Some(Code::Ok) => Ok(text.clone()),
        Some(code) => Err(Status::new(code, &text)),
    };
    (text, result)
}

async fn open(charges: &Charges, layer: IdempotencyLayer<MemoryStore>) -> SocketAddr {
    let unary = post(async |charges: extract::State<Charges>, request: extract::Request| {
        let method = service_fn(|request| {
            let charges = charges.0.clone();
            async move { work(&charges, &request).await.1.map(Response::new) }
        });
        server::Grpc::new(codec()).unary(method, request).await
    });
    let streaming = post(async |charges: extract::State<Charges>, request: extract::Request| {
        let method = service_fn(|request| {
            let charges = charges.0.clone();
            async move {
                let (text, result) = work(&charges, &request).await;
                let mut response = Response::new(stream::iter([Ok(text), result]));
                if request.metadata().contains_key("x-flow") {
                    response.metadata_mut().insert("x-accel-buffering", "no".parse().unwrap());
                }
                Ok::<_, Status>(response)
            }
        });
        server::Grpc::new(codec()).server_streaming(method, request).await
    });
    listen(Router::new().route(CHARGE, unary).route(WATCH, streaming).with_state(charges.clone()), layer).await
}

/// Returns the code, and the last message or the text of the error.
async fn ask(client: &mut client::Grpc<Channel>, place: Place, code: Code, has_step: bool) -> (Code, String) {
    let mut request = keyed("7 eur");
    request.metadata_mut().insert("x-code", (code as i32).into());
    for (name, _) in [("x-step", has_step), ("x-flow", place == Place::EndOfStream)].into_iter().filter(|flag| flag.1) {
        request.metadata_mut().insert(name, 1.into());
    }
    let result = if place == Place::Headers {
        call(client, request).await.map(Response::into_inner)
    } else {
        client.ready().await.unwrap();
        let stream = client.server_streaming(request, PathAndQuery::from_static(WATCH), codec()).await.unwrap();
        stream.into_inner().collect::<Vec<_>>().await.pop().unwrap()
    };
    result.map_or_else(|status| (status.code(), status.message().to_owned()), |text| (Code::Ok, text))
}

/// Lets the first call fail, and returns what its retry shows about the failure.
async fn outcome(layer: IdempotencyLayer<MemoryStore>, place: Place, code: Code, has_step: bool) -> Outcome {
    let mut client = connect(open(&Charges::free(), layer).await).await;
    let first = ask(&mut client, place, code, has_step).await;
    assert_eq!(first, (code, "charge 1, attempt 1".to_owned()));
    let retry = ask(&mut client, place, Code::Ok, has_step).await;
    assert_eq!(ask(&mut client, place, Code::DataLoss, has_step).await, retry, "it is replayed");
    match &*retry.1 {
        _ if retry == first => Outcome::Done,
        "charge 2, attempt 1" => Outcome::NothingDone,
        "charge 2, attempt 2" => Outcome::Interrupted,
        _ => panic!("{retry:?}"),
    }
}

#[tokio::test]
async fn a_code_decides_what_a_retry_gets_in_the_headers_and_in_the_trailers() {
    use Outcome::{Done, Interrupted, NothingDone};
    // The preset alone, the recommended set-up, and the latter after a step. Then the same for the trailers.
    for (code, in_headers, in_trailers) in [
        (Code::Ok, [Done; 3], [Done; 3]),
        (Code::NotFound, [Done; 3], [Done; 3]),
        (Code::FailedPrecondition, [Done; 3], [Done; 3]),
        (Code::Unavailable, [Interrupted; 3], [Interrupted; 3]),
        (Code::ResourceExhausted, [NothingDone, NothingDone, Interrupted], [Interrupted; 3]),
        (Code::Internal, [Done, Done, Interrupted], [Done, Done, Interrupted]),
        (Code::DeadlineExceeded, [Done, Done, Interrupted], [Done, Done, Interrupted]),
        (Code::InvalidArgument, [Done, NothingDone, Done], [Done; 3]),
        (Code::Unauthenticated, [NothingDone, NothingDone, Done], [Done; 3]),
    ] {
        for place in [Place::Headers, Place::Trailers, Place::EndOfStream] {
            let (alone, before, after) = tokio::join!(
                outcome(layer(), place, code, false),
                outcome(recommended(), place, code, false),
                outcome(recommended().on_abandoned(OnAbandoned::Rerun), place, code, true),
            );
            let expected = if place == Place::Headers { in_headers } else { in_trailers };
            assert_eq!([alone, before, after], expected, "{code:?} in {place:?}");
        }
    }
}

#[tokio::test]
async fn an_outcome_function_sees_the_code_wherever_it_is_sent() {
    for place in [Place::Headers, Place::Trailers, Place::EndOfStream] {
        let layer = layer().outcome(|head| match Status::from_header_map(&head.headers) {
            Some(status) if status.code() == Code::Aborted => Outcome::NothingDone,
            _ => Outcome::of(head),
        });
        assert_eq!(outcome(layer, place, Code::Aborted, false).await, Outcome::NothingDone, "{place:?}");
    }
}

#[tokio::test]
async fn a_refusal_reaches_tonic_as_a_status() {
    let charges = Charges::held();
    let mut client = connect(open(&charges, layer().require_key().request_limit(100)).await).await;
    let mut first = client.clone();
    let first = tokio::spawn(async move { call(&mut first, keyed("7 eur")).await });
    charges.runs.reach(1).await;
    for (request, code, rejection) in [
        (keyed("7 eur"), Code::Unavailable, Rejection::InFlight),
        (keyed("8 eur"), Code::InvalidArgument, Rejection::Mismatch),
        (Request::new(String::new()), Code::InvalidArgument, Rejection::KeyMissing),
        (keyed(&"7".repeat(100)), Code::ResourceExhausted, Rejection::BodyTooLarge { limit: 100 }),
    ] {
        let status = call(&mut client, request).await.unwrap_err();
        assert!(status.code() == code && status.message().contains(&rejection.to_string()), "{status:?}");
        assert_eq!(status.metadata().contains_key("grpc-retry-pushback-ms"), code == Code::Unavailable);
    }
    charges.let_go(1);
    first.await.unwrap().unwrap();
}

#[tokio::test]
async fn the_refusal_of_a_scope_function_reaches_tonic_as_a_status() {
    for (status, own, code) in [
        (401, None, Code::Unauthenticated),
        (303, None, Code::Unauthenticated),
        (403, None, Code::PermissionDenied),
        (503, None, Code::Unavailable),
        (200, Some(Status::not_found("no such account")), Code::NotFound),
    ] {
        let plain = http::Response::builder().status(status).body("no".to_owned()).unwrap();
        let refusal = own.map_or(plain, Status::into_http);
        let layer = layer().recommended().scope_async(async move |_| Err(refusal));
        let mut client = connect(open(&Charges::free(), layer).await).await;
        assert_eq!(call(&mut client, keyed("7 eur")).await.unwrap_err().code(), code);
    }
}

#[tokio::test]
#[ignore = "needs grpcio; `just release-check` runs it"]
async fn the_retry_policy_of_grpcio_reaches_the_replay() {
    let charges = Charges::held();
    let held = charges.clone();
    let layer = recommended().wait(Duration::from_millis(1)).scope_async(async move |head| {
        // The first call ends only after grpcio has been refused and has retried by itself.
        if head.headers.contains_key("grpc-previous-rpc-attempts") {
            held.let_go(10);
        }
        let refusal = http::Response::builder().status(401).body("log in".to_owned()).unwrap();
        if head.headers.contains_key("x-stranger") { Err(refusal) } else { Ok(Scope::new("anna")) }
    });
    let server = open(&charges, layer).await;
    tokio::spawn(async move { call(&mut connect(server).await, keyed("7 eur")).await });
    charges.runs.reach(1).await;
    let mut python = Command::new("python3");
    python.arg(root().join("tests/clients/charge.py")).arg(server.to_string());
    assert!(tokio::task::spawn_blocking(move || python.status()).await.unwrap().unwrap().success());
    assert_eq!(charges.runs.total(), 3);
}
