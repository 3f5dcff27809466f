//! A server on a free port, clients that talk to it, and a count of a handler's runs.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use http::{HeaderMap, Method, Request, Response, StatusCode, request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
    service::TowerToHyperService,
};
use tokio::{net::TcpListener, task::JoinHandle, time::Instant};
use tower::{BoxError, Service, ServiceExt, util::BoxCloneService};

/// Far more than anything here takes, so that only a hang runs into it.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A server on a free port of the loopback interface; gone when dropped.
pub struct Server {
    pub addr: SocketAddr,
    accepting: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Server {
    pub fn uri(&self, path: &str) -> String {
        format!("http://{}{path}", self.addr)
    }
}

/// Serves an axum router (or any Tower service for hyper's bodies) over HTTP/1.1 and HTTP/2.
pub async fn serve<S, B>(service: S) -> Server
where
    S: Service<Request<hyper::body::Incoming>, Response = http::Response<B>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Into<BoxError> + Send,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let service = service.map_response(|response| response.map(Body::new)).map_err(axum::Error::new);
    listen(service.boxed_clone()).await
}

/// The service and the future are boxed so that hyper's server is compiled once, in this library.
fn listen(service: BoxCloneService<Request<Incoming>, Response<Body>, axum::Error>) -> BoxFuture<'static, Server> {
    Box::pin(async move {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let accepting = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                let service = TowerToHyperService::new(service.clone());
                tokio::spawn(async move {
                    let _ =
                        auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        Server { addr, accepting }
    })
}

/// Which version of HTTP a client speaks.
#[derive(Debug, Clone, Copy)]
pub enum Version {
    Http1,
    Http2,
}

pub const VERSIONS: [Version; 2] = [Version::Http1, Version::Http2];

/// A client with a pool of connections.
#[derive(Clone)]
pub struct Http {
    client: Client<HttpConnector, Full<Bytes>>,
    pub version: Version,
}

/// A response, read to its end.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
    pub trailers: Option<HeaderMap>,
}

impl Answer {
    pub fn is_replay(&self) -> bool {
        self.headers.get("idempotent-replayed").is_some_and(|value| value == "true")
    }

    /// The body, where it is a text.
    #[track_caller]
    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    /// The member `detail` of a problem document.
    #[track_caller]
    pub fn detail(&self) -> String {
        let document: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{self:?}"));
        document["detail"].as_str().unwrap_or_else(|| panic!("{self:?}")).to_owned()
    }

    /// The last part of the problem type, after checking that the answer is a well-formed problem document, with the status and
    /// the `Retry-After` of its type.
    #[track_caller]
    pub fn problem(&self) -> String {
        let document: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{self:?}"));
        let name = document["type"].as_str().unwrap().rsplit(':').next().unwrap();
        let (status, can_retry) = match name {
            // In the profile of the IETF.
            "key-reused" if self.status == 422 => (422, false),
            // For good.
            "transaction-failed" if self.status == 500 => (500, false),
            "key-missing" | "key-malformed" | "key-reused" | "body-incomplete" => (400, false),
            "bad-signature" => (400, false),
            "refused" => (self.status.as_u16(), false),
            "unknown-caller" => (401, false),
            "body-too-large" => (413, false),
            "in-flight" => (409, true),
            "not-replayable" | "outcome-unknown" => (409, false),
            "store-unavailable" | "store-full" | "too-many-runs" | "not-committed" | "timed-out"
            | "transaction-failed" => (503, true),
            "record-damaged" | "store-rejected" | "no-transaction" | "unguarded" => (500, false),
            _ => panic!("an unknown problem: {self:?}"),
        };
        assert_eq!((self.status.as_u16(), &document["status"]), (status, &status.into()), "{self:?}");
        assert_eq!(self.headers.get("retry-after").is_some_and(|seconds| seconds == "1"), can_retry, "{self:?}");
        assert_eq!(self.headers["content-type"], "application/problem+json", "{self:?}");
        assert_eq!(self.headers["cache-control"], "no-store", "{self:?}");
        assert!(!self.is_replay(), "{self:?}");
        name.to_owned()
    }
}

impl Http {
    pub fn new(version: Version) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = builder.http2_only(matches!(version, Version::Http2)).build(connector);
        Self { client, version }
    }

    /// A client for each version.
    pub fn each() -> [Self; 2] {
        VERSIONS.map(Self::new)
    }

    pub fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> impl Future<Output = Result<Answer, hyper_util::client::legacy::Error>> + Send + use<> {
        let response = self.try_open(request);
        async {
            let (head, body) = response.await?.into_parts();
            let body = tokio::time::timeout(PATIENCE, body.collect()).await;
            let body = body.expect("a body in time").expect("a whole body");
            let trailers = body.trailers().cloned();
            Ok(Answer { status: head.status, headers: head.headers, body: body.to_bytes(), trailers })
        }
    }

    /// Sends a request and returns as soon as the head of the answer is there.
    pub async fn open(&self, request: Request<Full<Bytes>>) -> Response<Incoming> {
        self.try_open(request).await.unwrap()
    }

    pub fn try_open(
        &self,
        request: Request<Full<Bytes>>,
    ) -> impl Future<Output = Result<Response<Incoming>, hyper_util::client::legacy::Error>> + Send + use<> {
        let response = self.client.request(request);
        async { tokio::time::timeout(PATIENCE, response).await.expect("an answer in time") }
    }

    /// POSTs to `/pay` under a key.
    pub fn pay(&self, server: &Server, key: &str) -> impl Future<Output = Answer> + Send + use<> {
        self.post(server, "/pay", key, "{}")
    }

    /// POSTs a body under a key.
    pub fn post(
        &self,
        server: &Server,
        path: &str,
        key: &str,
        body: &'static str,
    ) -> impl Future<Output = Answer> + Send + use<> {
        self.send(keyed(server, path, key).body(Full::from(body)).unwrap()).map(Result::unwrap)
    }
}

/// Starts a POST request with a key.
pub fn keyed(server: &Server, path: &str, key: &str) -> request::Builder {
    Request::builder().method(Method::POST).uri(server.uri(path)).header("idempotency-key", key)
}

/// Counts the runs of a handler.
#[derive(Debug, Clone, Default)]
pub struct Runs(Arc<AtomicUsize>);

impl Runs {
    /// Counts one run and returns its number, from 1.
    pub fn count(&self) -> usize {
        self.0.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub fn total(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }

    /// Waits until there were this many runs.
    pub async fn reach(&self, runs: usize) {
        eventually(|| self.total() >= runs).await;
    }
}

/// Waits until a condition holds.
#[track_caller]
pub fn eventually(condition: impl Fn() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < PATIENCE, "the condition at {caller} does not come true");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}
