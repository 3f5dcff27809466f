//! connectrpc enforces a client's deadline inside the layer. These tests show the effect, and its two cures.

use std::{io, net::SocketAddr, time::Duration};

use axum::{Router, body::Bytes};
use buffa_types::google::protobuf::Empty;
use connectrpc::{ConnectError, ConnectRpcService, DeadlinePolicy, RequestContext, handler_fn};
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use tokio::{net::TcpListener, time::timeout};
use tower_idempotency::{MemoryStore, Once};

use crate::payments::{Gateway, PATIENCE, layer};

const DEADLINE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy)]
enum Protocol {
    Grpc,
    Web,
    Connect,
}

const PROTOCOLS: [Protocol; 3] = [Protocol::Grpc, Protocol::Web, Protocol::Connect];

#[derive(Debug, PartialEq)]
enum Reply {
    Success,
    DeadlineExceeded,
}

/// Makes two writes, and waits between them until the first account is released.
#[derive(Clone, Default)]
struct Bank {
    from: Gateway,
    to: Gateway,
}

impl Bank {
    fn held() -> Self {
        let bank = Self::default();
        bank.from.hold();
        bank
    }

    async fn transfer(self) -> io::Result<()> {
        self.from.debit().await;
        self.to.debit().await;
        Ok(())
    }

    fn writes(&self) -> [usize; 2] {
        [self.from.charges(), self.to.charges()]
    }
}

fn routes<F>(policy: DeadlinePolicy, work: impl Fn() -> F + Send + Sync + 'static) -> Router
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let transfer = handler_fn(move |_: RequestContext, _: Empty| {
        let work = work();
        async move {
            work.await.map_err(|error| ConnectError::unavailable(error.to_string()))?;
            Ok(connectrpc::Response::new(Empty::default()))
        }
    });
    let routes = connectrpc::Router::new().route::<_, Empty, Empty>("bank.Bank", "Transfer", transfer);
    Router::new().fallback_service(ConnectRpcService::new(routes).with_deadline_policy(policy))
}

async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, app).into_future());
    address
}

async fn with_layer(bank: &Bank, policy: DeadlinePolicy) -> SocketAddr {
    let bank = bank.clone();
    serve(routes(policy, move || bank.clone().transfer()).layer(layer().recommended())).await
}

/// Tells the server the deadline, but does not enforce it.
async fn call(server: SocketAddr, protocol: Protocol, deadline: Duration) -> Reply {
    let millis = deadline.as_millis();
    let request = Request::post(format!("http://{server}/bank.Bank/Transfer")).header("idempotency-key", "k");
    let request = match protocol {
        Protocol::Grpc => request.header("content-type", "application/grpc").header("te", "trailers"),
        Protocol::Web => request.header("content-type", "application/grpc-web+proto"),
        Protocol::Connect => request.header("content-type", "application/proto"),
    };
    let request = match protocol {
        Protocol::Connect => request.header("connect-timeout-ms", millis.to_string()).body(Full::default()),
        _ => request.header("grpc-timeout", format!("{millis}m")).body(Full::new(Bytes::from_static(&[0; 5]))),
    };
    let client = Client::builder(TokioExecutor::new()).http2_only(true).build_http();
    let (head, body) = client.request(request.unwrap()).await.unwrap().into_parts();
    let body = body.collect().await.unwrap();
    let in_fields = body.trailers().unwrap_or(&head.headers).get("grpc-status").cloned();
    let text = String::from_utf8_lossy(&body.to_bytes()).replace(' ', "");
    let in_body = text.split_once("grpc-status:").and_then(|(_, rest)| rest.lines().next());
    match (head.status.as_u16(), in_fields.as_ref().map(|code| code.to_str().unwrap()).or(in_body)) {
        (200, None | Some("0")) => Reply::Success,
        (504, None) | (200, Some("4")) => Reply::DeadlineExceeded,
        other => panic!("{other:?}: {text}"),
    }
}

#[tokio::test]
async fn a_deadline_cancels_the_handler_between_its_writes_and_the_error_is_replayed() {
    for protocol in PROTOCOLS {
        let bank = Bank::held();
        let server = with_layer(&bank, DeadlinePolicy::new()).await;
        assert_eq!(call(server, protocol, DEADLINE).await, Reply::DeadlineExceeded, "{protocol:?}");
        bank.from.release();
        assert_eq!(call(server, protocol, PATIENCE).await, Reply::DeadlineExceeded, "{protocol:?}");
        assert_eq!(bank.writes(), [1, 0], "{protocol:?}");
    }
}

#[tokio::test]
async fn with_a_minimum_deadline_the_handler_runs_to_its_end() {
    for protocol in PROTOCOLS {
        let bank = Bank::held();
        let server = with_layer(&bank, DeadlinePolicy::new().with_min(PATIENCE)).await;
        let mut first = tokio::spawn(call(server, protocol, DEADLINE));
        bank.from.has_charged().await;
        timeout(2 * DEADLINE, &mut first).await.expect_err("the server ignores the deadline");
        first.abort();
        bank.from.release();
        assert_eq!(call(server, protocol, PATIENCE).await, Reply::Success, "{protocol:?}");
        assert_eq!(bank.writes(), [1, 1], "{protocol:?}");
    }
}

#[tokio::test]
async fn with_once_in_the_handler_the_work_runs_to_its_end() {
    for protocol in PROTOCOLS {
        let bank = Bank::held();
        let once = Once::new(MemoryStore::new()).recommended().store_timeout(PATIENCE);
        let own = bank.clone();
        let work = move || {
            let bank = own.clone();
            let run = once.key("transfer/anna", "k").run(async move |_| bank.transfer().await);
            async { run.await.map(drop).map_err(io::Error::other) }
        };
        let server = serve(routes(DeadlinePolicy::new(), work)).await;
        // On a busy machine, the deadline can pass before the work has started.
        while bank.writes() == [0, 0] {
            assert_eq!(call(server, protocol, DEADLINE).await, Reply::DeadlineExceeded, "{protocol:?}");
        }
        bank.from.release();
        assert_eq!(call(server, protocol, PATIENCE).await, Reply::Success, "{protocol:?}");
        assert_eq!(bank.writes(), [1, 1], "{protocol:?}");
    }
}
