//! Runs the Lambda recipe in a process of its own, with the real runtime and a fake of Lambda's Runtime API.
//!
//! The tests kill that process at the moment at which Lambda would freeze it.

use std::{
    convert::Infallible,
    env, fs,
    future::pending,
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use axum::{
    Router,
    body::{Body, BodyDataStream},
    extract::{Path, Request},
    http::StatusCode,
    middleware::{Next, from_fn},
    response::IntoResponse,
    routing::{get, post},
};
use futures_util::{StreamExt, stream};
use serde_json::json;
use tokio::{
    net::TcpListener,
    process::{Child, Command},
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tower::{ServiceExt, util::MapFutureLayer};
use tower_idempotency::{IdempotencyLayer, SqliteStore};

use crate::recipes::lambda::{finish, lambda_layer, serve};

/// The function's timeout. A recipe that waits for a run in vain exceeds `PATIENCE`.
const TIMEOUT: Duration = Duration::from_secs(900);
const PATIENCE: Duration = Duration::from_secs(60);

const FOLDER: &str = "LAMBDA_TEST_FOLDER";
const STREAMS: &str = "LAMBDA_TEST_STREAMS";

#[tokio::test]
async fn a_run_that_outlasts_an_outer_timeout_is_stored_before_the_instance_is_frozen() {
    let mut lambda = Lambda::start(&[]).await;
    lambda.invoke("impatient").await;
    assert!(whole(lambda.response_to("impatient").await).await.contains(r#""statusCode":504"#));
    lambda.open_gate();
    assert_eq!(lambda.freeze_and_retry("impatient").await, (StatusCode::CREATED, true));
}

#[tokio::test]
async fn a_stream_starts_before_its_run_ends_and_is_stored_before_the_instance_is_frozen() {
    let mut lambda = Lambda::start(&[(STREAMS, "1")]).await;
    lambda.invoke("events").await;
    let mut pieces = lambda.response_to("events").await;
    let mut start = String::new();
    while !start.contains("data: first") {
        start += &String::from_utf8_lossy(&soon(pieces.next()).await.unwrap().unwrap());
    }
    lambda.open_gate();
    assert!(whole(pieces).await.contains("data: last"));
    assert_eq!(lambda.freeze_and_retry("events").await, (StatusCode::OK, true));
}

#[tokio::test]
async fn a_buffered_stream_does_not_wait_for_its_own_run() {
    let mut lambda = Lambda::start(&[]).await;
    lambda.open_gate();
    lambda.invoke("events").await;
    assert!(whole(lambda.response_to("events").await).await.contains("data: last"));
    assert_eq!(lambda.freeze_and_retry("events").await, (StatusCode::OK, true));
}

#[tokio::test]
async fn a_managed_instance_responds_and_takes_more_work_while_another_run_continues() {
    let mut lambda = Lambda::start(&[("AWS_LAMBDA_MAX_CONCURRENCY", "2")]).await;
    lambda.invoke("slow").await;
    soon(wait_for(lambda.folder.join("waiting"))).await;
    // The second of these needs the worker of the first.
    for _ in 0..2 {
        lambda.invoke("fast").await;
        assert!(whole(lambda.response_to("fast").await).await.contains(r#""statusCode":201"#));
    }
}

/// Lambda's side of one instance.
struct Lambda {
    instance: Child,
    folder: PathBuf,
    /// The instance's requests for its next invocation, each of which takes a route.
    polls: mpsc::UnboundedReceiver<oneshot::Sender<&'static str>>,
    responses: mpsc::UnboundedReceiver<(String, BodyDataStream, oneshot::Sender<()>)>,
    /// The instance gets the acknowledgement of its latest response when this is dropped.
    acknowledgement: Option<oneshot::Sender<()>>,
}

impl Lambda {
    async fn start(variables: &[(&str, &str)]) -> Self {
        let folder = env::temp_dir().join(format!("tower-idempotency-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&folder).unwrap();
        let (poll, polls) = mpsc::unbounded_channel();
        let (respond, responses) = mpsc::unbounded_channel();
        let next = async move || {
            let (sender, route) = oneshot::channel();
            poll.send(sender).unwrap();
            let Ok(route) = route.await else { return pending().await };
            invocation(route)
        };
        let response = async move |Path(route): Path<String>, body: Body| {
            let (acknowledgement, acknowledged) = oneshot::channel();
            respond.send((route, body.into_data_stream(), acknowledgement)).unwrap();
            let _ = acknowledged.await;
            StatusCode::ACCEPTED
        };
        let api = Router::new().route("/next", get(next)).route("/{route}/response", post(response));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();

        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "lambda_runtime::instance", "--ignored", "--nocapture", "--quiet"]);
        command.env("AWS_LAMBDA_RUNTIME_API", listener.local_addr().unwrap().to_string());
        command.envs(["NAME", "MEMORY_SIZE", "VERSION"].map(|name| (format!("AWS_LAMBDA_FUNCTION_{name}"), "128")));
        command.env(FOLDER, &folder).envs(variables.iter().copied()).kill_on_drop(true);
        tokio::spawn(axum::serve(listener, Router::new().nest("/2018-06-01/runtime/invocation", api)).into_future());
        Self { instance: command.spawn().unwrap(), folder, polls, responses, acknowledgement: None }
    }

    async fn next_poll(&mut self) -> oneshot::Sender<&'static str> {
        self.acknowledgement = None;
        soon(self.polls.recv()).await.unwrap()
    }

    async fn invoke(&mut self, route: &'static str) {
        self.next_poll().await.send(route).unwrap();
    }

    async fn response_to(&mut self, route: &str) -> BodyDataStream {
        let (id, body, acknowledgement) = soon(self.responses.recv()).await.unwrap();
        assert_eq!(id, route);
        self.acknowledgement = Some(acknowledgement);
        body
    }

    /// Lets the instance's handlers finish.
    fn open_gate(&self) {
        fs::write(self.folder.join("gate"), "").unwrap();
    }

    /// Ends the instance as soon as it asks for more work. Returns the status that a retry then gets at another
    /// instance, and whether it is a replay.
    async fn freeze_and_retry(&mut self, route: &str) -> (StatusCode, bool) {
        let _unanswered = self.next_poll().await;
        self.instance.kill().await.unwrap();
        let layer = IdempotencyLayer::new(SqliteStore::open(self.folder.join("keys.db")).await.unwrap());
        let other = Router::new().fallback(async || StatusCode::IM_A_TEAPOT).layer(layer);
        let request = Request::post(format!("/{route}")).header("host", "shop.example");
        let request = request.header("idempotency-key", route).body(Body::empty()).unwrap();
        let response = other.oneshot(request).await.unwrap();
        (response.status(), response.headers().contains_key("idempotent-replayed"))
    }
}

impl Drop for Lambda {
    fn drop(&mut self) {
        let _ = self.instance.start_kill();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Returns an event of API Gateway. The route is also its idempotency key and its invocation's ID.
fn invocation(route: &str) -> impl IntoResponse + use<> {
    let deadline = (UNIX_EPOCH.elapsed().unwrap() + TIMEOUT).as_millis().to_string();
    let event = json!({
        "httpMethod": "POST",
        "path": format!("/{route}"),
        "headers": { "host": "shop.example", "idempotency-key": route },
        "requestContext": { "httpMethod": "POST", "identity": {}, "requestTimeEpoch": 0 },
    });
    let headers = [("lambda-runtime-aws-request-id", route.to_owned()), ("lambda-runtime-deadline-ms", deadline)];
    (headers, event.to_string())
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(PATIENCE, future).await.expect("the instance is held up")
}

async fn whole(pieces: BodyDataStream) -> String {
    soon(pieces.map(|piece| String::from_utf8_lossy(&piece.unwrap()).into_owned()).collect()).await
}

async fn wait_for(file: PathBuf) {
    while !file.exists() {
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
#[ignore = "a process that other tests start"]
async fn instance() {
    let Some(folder) = env::var_os(FOLDER).map(PathBuf::from) else { return };
    let store = SqliteStore::open(folder.join("keys.db")).await.unwrap();
    let layer = lambda_layer(store, TIMEOUT, |layer| layer.store_timeout(PATIENCE));
    let waiting = folder.join("waiting");
    let gate = move || {
        fs::write(folder.join("waiting"), "").unwrap();
        let gate = folder.join("gate");
        async move {
            wait_for(gate).await;
            // An instance that did not wait for this run would be frozen meanwhile.
            sleep(Duration::from_millis(500)).await;
        }
    };
    let slow = {
        let gate = gate.clone();
        async move || {
            gate().await;
            StatusCode::CREATED
        }
    };
    let events = async move || {
        let gate = gate();
        let last = async move {
            gate.await;
            "data: last\n\n"
        };
        let events = stream::iter(["data: first\n\n"]).chain(stream::once(last)).map(Ok::<_, Infallible>);
        ([("content-type", "text/event-stream")], Body::from_stream(events))
    };
    let times_out = move |request: Request, next: Next| {
        let handler_waits = wait_for(waiting.clone());
        async move {
            tokio::select! {
                response = next.run(request) => response,
                () = handler_waits => StatusCode::GATEWAY_TIMEOUT.into_response(),
            }
        }
    };
    let app = Router::new()
        .route("/fast", post(async || StatusCode::CREATED))
        .route("/slow", post(slow.clone()))
        .route("/events", post(events))
        .route_layer(layer.clone())
        .route("/impatient", post(slow).layer(layer.clone()).layer(from_fn(times_out)));
    if env::var_os(STREAMS).is_some() {
        let finish = MapFutureLayer::new(move |call| finish(layer.clone(), TIMEOUT, call));
        lambda_http::streaming_runtime_concurrent(app).layer(finish).run_concurrent().await.unwrap();
    } else {
        serve(app, layer, TIMEOUT).await.unwrap();
    }
}
