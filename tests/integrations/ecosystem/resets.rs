//! An HTTP/2 stream that its sender resets never counts as a whole body. That depends on the version of hyper.

use std::{net::SocketAddr, sync::Mutex};

use axum::extract;
use futures_util::future::BoxFuture;
use h2::{Reason, SendStream, client::ResponseFuture};
use http::Extensions;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use prost::Message;
use reqwest_middleware::{ClientBuilder, Next};
use support::prelude::*;
use tokio::net::{TcpListener, TcpStream};
use tonic::{Status, Streaming, server::Grpc};
use tonic_prost::ProstCodec;
use tower::{ServiceBuilder, retry::RetryLayer};
use tower_idempotency::client::{BufferLayer, KeyLayer, ReqwestMiddleware, RetryPolicy};

const ROWS: [&str; 2] = ["anna,120", "bert,4500"];
const CSV: &str = "anna,120\nbert,4500\n";

/// This much of `CSV` is a valid file too, in which Bert gets 45.
const CUT: usize = 16;

/// How a sender breaks off its body.
#[derive(Debug, Clone, Copy)]
struct Reset {
    reason: Reason,
    has_length: bool,
}

impl Reset {
    fn each() -> impl Iterator<Item = Self> {
        let with = |reason| [true, false].map(|has_length| Self { reason, has_length });
        [Reason::CANCEL, Reason::NO_ERROR].into_iter().flat_map(with)
    }
}

/// Runs a check for each kind of reset, and fails with all results that differ from the expected one.
async fn assert_each<T: PartialEq + std::fmt::Debug>(expected: T, check: impl AsyncFn(Reset) -> T) {
    let mut wrong = Vec::new();
    for reset in Reset::each() {
        let found = check(reset).await;
        wrong.extend((found != expected).then(|| format!("{reset:?}: {found:?}")));
    }
    assert!(wrong.is_empty(), "expected {expected:?}: {wrong:#?}");
}

type Rows = Arc<Mutex<Vec<String>>>;

/// Counts the end of a request, whether it gets a response or hyper drops it.
struct Ending(Runs);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.count();
    }
}

/// Uploads the first `cut` bytes of a body, resets the stream, and retries with the whole body. Returns the retry's
/// status, and the rows that the handler has imported.
async fn upload_twice(
    layer: IdempotencyLayer<MemoryStore>,
    import: impl FnOnce(Rows) -> Router,
    (media_type, body): (&str, Bytes),
    cut: usize,
    reset: Reset,
) -> (u16, Vec<String>) {
    let rows = Rows::default();
    let [arrived, read, ended] = <[Runs; 3]>::default();
    let app = import(rows.clone()).route_layer(layer.clone());
    let counts = [arrived.clone(), read.clone(), ended.clone()];
    let server = serve(service_fn(move |request: Request<Incoming>| {
        let [arrived, read, ended] = counts.clone();
        let ending = Ending(ended);
        arrived.count();
        let request = request.map(|body| body.inspect_frame(move |_| _ = read.count()));
        app.clone().oneshot(request).inspect(move |_| drop(ending))
    }))
    .await;
    let (mut client, connection) = h2::client::handshake(TcpStream::connect(server.addr).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    let mut start = || -> (ResponseFuture, SendStream<Bytes>) {
        let head = keyed(&server, "/", "k").header("content-type", media_type);
        let head = if reset.has_length { head.header("content-length", body.len()) } else { head };
        client.send_request(head.body(()).unwrap(), false).unwrap()
    };

    let (_response, mut upload) = start();
    arrived.reach(1).await;
    if cut > 0 {
        upload.send_data(body.slice(..cut), false).unwrap();
        read.reach(1).await;
    }
    upload.send_reset(reset.reason);
    ended.reach(1).await;
    assert_eq!(layer.drain(PATIENCE).await, 0);

    let (response, mut upload) = start();
    upload.send_data(body.clone(), true).unwrap();
    let status = timeout(PATIENCE, response).await.unwrap().unwrap().status();
    (status.as_u16(), rows.lock().unwrap().clone())
}

fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("shop".into()))
}

fn imported(rows: &[&str]) -> (u16, Vec<String>) {
    (200, rows.iter().map(|row| (*row).to_owned()).collect())
}

#[tokio::test]
async fn a_reset_upload_does_not_run_and_its_retry_does() {
    let import = |rows: Rows| {
        let handler = async move |csv: String| rows.lock().unwrap().extend(csv.lines().map(String::from));
        Router::new().route("/", post(handler))
    };
    for layer in [layer, || layer().recommended()] {
        let check = async |reset| upload_twice(layer(), import, ("text/csv", CSV.into()), CUT, reset).await;
        assert_each(imported(&ROWS), check).await;
    }
}

/// A gRPC method that imports the rows of all messages in its request.
fn import_messages(rows: Rows) -> Router {
    let method = move |call: tonic::Request<Streaming<String>>| {
        let rows = rows.clone();
        async move {
            let mut messages = call.into_inner();
            let mut new = Vec::new();
            while let Some(row) = messages.message().await? {
                new.push(row);
            }
            rows.lock().unwrap().extend(new);
            Ok::<_, Status>(tonic::Response::new(String::new()))
        }
    };
    let handler = async move |request: extract::Request| {
        Grpc::new(ProstCodec::<String, String>::new()).client_streaming(service_fn(method), request).await
    };
    Router::new().route("/", post(handler))
}

#[tokio::test]
async fn a_cancelled_grpc_call_does_not_run_and_its_retry_does() {
    let messages = ROWS.map(|row| {
        let message = row.to_owned().encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    });
    let body = Bytes::from(messages.concat());
    // Between two messages, within one, and before the first.
    for cut in [messages[0].len(), 9, 0] {
        let check = async |reset| {
            upload_twice(layer().grpc(), import_messages, ("application/grpc", body.clone()), cut, reset).await
        };
        assert_each(imported(&ROWS), check).await;
    }
}

/// Serves `CSV`, but resets the first response after `CUT` bytes. It waits until `heads` shows that the response has
/// arrived, because an earlier reset would fail the request instead of its body.
async fn serve_flaky(reset: Reset, heads: Runs) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let requests = Runs::default();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let is_whole = requests.count() > 1;
            let heads = heads.clone();
            let head = Response::builder();
            let head = if reset.has_length { head.header("content-length", CSV.len()) } else { head };
            let mut stream = respond.send_response(head.body(()).unwrap(), false).unwrap();
            stream.send_data(Bytes::from(if is_whole { CSV } else { &CSV[..CUT] }), is_whole).unwrap();
            tokio::spawn(async move {
                // Dropping an unread request would reset the stream too.
                let _request = request;
                if !is_whole {
                    heads.reach(1).await;
                    stream.send_reset(reset.reason);
                }
            });
        }
    });
    address
}

/// Returns an HTTP/2 client that counts the heads of its responses.
fn client(
    heads: Runs,
) -> tower::util::BoxCloneSyncService<Request<Full<Bytes>>, Response<Incoming>, hyper_util::client::legacy::Error> {
    let client = Client::builder(TokioExecutor::new()).http2_only(true).build_http();
    tower::util::BoxCloneSyncService::new(client.map_response(move |response| {
        heads.count();
        response
    }))
}

fn export(server: SocketAddr) -> Request<Full<Bytes>> {
    Request::post(format!("http://{server}/")).body(Full::default()).unwrap()
}

#[tokio::test]
async fn the_reset_body_of_an_upstream_is_not_stored() {
    let check = async |reset| {
        let heads = Runs::default();
        let upstream = serve_flaky(reset, heads.clone()).await;
        let client = client(heads);
        let proxy = service_fn(move |_| client.clone().oneshot(export(upstream)));
        let server = serve(layer().on_abandoned(OnAbandoned::Rerun).layer(proxy)).await;
        let http = Http::new(Version::Http1);
        let first = http.try_open(keyed(&server, "/pay", "k").body(Full::from("{}")).unwrap()).await;
        let looks_whole = match first {
            Ok(response) => response.status().is_success() && response.collect().await.is_ok(),
            Err(_) => false,
        };
        let retry = retry(|| http.pay(&server, "k")).await;
        (looks_whole, retry.is_replay(), retry.body)
    };
    assert_each((false, false, Bytes::from(CSV)), check).await;
}

#[tokio::test]
async fn the_tower_client_retries_a_reset_response() {
    let check = async |reset| {
        let heads = Runs::default();
        let server = serve_flaky(reset, heads.clone()).await;
        let retrying = ServiceBuilder::new()
            .layer(KeyLayer::new())
            .layer(RetryLayer::new(RetryPolicy::new()))
            .layer(BufferLayer::new())
            .service(client(heads));
        retrying.oneshot(export(server)).await.unwrap().collect().await.unwrap().to_bytes()
    };
    assert_each(Bytes::from(CSV), check).await;
}

/// Counts the heads of the responses, given a `Runs` in the request's extensions.
fn count_heads<'a>(
    request: reqwest::Request,
    extensions: &'a mut Extensions,
    next: Next<'a>,
) -> BoxFuture<'a, reqwest_middleware::Result<reqwest::Response>> {
    let heads = extensions.get::<Runs>().unwrap().clone();
    next.run(request, extensions).inspect(move |_| _ = heads.count()).boxed()
}

#[tokio::test]
async fn the_reqwest_client_retries_a_reset_response() {
    let check = async |reset| {
        let heads = Runs::default();
        let server = serve_flaky(reset, heads.clone()).await;
        let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
        let retrying = ClientBuilder::new(client).with(ReqwestMiddleware::new()).with(count_heads).build();
        retrying.post(format!("http://{server}/")).with_extension(heads).send().await.unwrap().bytes().await.unwrap()
    };
    assert_each(Bytes::from(CSV), check).await;
}
