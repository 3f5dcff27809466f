//! The server that `docs/grpc.md` prints, with the recipe that it imports.

#[rustfmt::skip]
mod printed;
#[rustfmt::skip]
#[path = "../../../examples/recipes/tonic_interceptor.rs"]
mod tonic_interceptor;

use std::sync::atomic::{AtomicUsize, Ordering};

use support::prelude::*;
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    sync::oneshot,
};

use self::tonic_interceptor::Caller;

const CHARGE: &str = "/payments.v1.Payments/Charge";

/// An empty, uncompressed gRPC message.
const MESSAGE: &[u8] = &[0; 5];

fn authenticate(mut request: tonic::Request<()>) -> tonic::Result<tonic::Request<()>> {
    request.extensions_mut().insert(Caller("anna".into()));
    Ok(request)
}

#[tokio::test]
async fn the_printed_server_runs_a_call_once_and_stops_gracefully() {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let charge = post(async move || {
        counted.fetch_add(1, Ordering::SeqCst);
        [("content-type", "application/grpc"), ("grpc-status", "0")]
    });
    let routes = Router::new().route(CHARGE, charge).into();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}{CHARGE}", listener.local_addr().unwrap());
    let (stop, stopped) = oneshot::channel::<()>();
    let server = printed::serve(routes, authenticate, MemoryStore::new(), listener.into(), async || _ = stopped.await);

    let client = async {
        for is_replay in [false, true] {
            let call = Request::post(&uri).header("content-type", "application/grpc").header("idempotency-key", "k");
            let answer = Http::new(Version::Http2).send(call.body(Full::from(MESSAGE)).unwrap()).await.unwrap();
            assert_eq!((answer.headers["grpc-status"].as_bytes(), answer.is_replay()), (&b"0"[..], is_replay));
        }
        drop(stop);
    };
    let (served, ()) = tokio::join!(server, client);
    served.unwrap();
    assert_eq!(runs.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn the_printed_server_waits_30_s_for_a_client_that_stalls() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stalled = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut signalled = Instant::now();
    let shutdown_signal = async || {
        // The server has accepted the connection once it sends its settings.
        stalled.read_u8().await.unwrap();
        tokio::time::pause();
        signalled = Instant::now();
    };
    let routes = Router::new().into();
    let server = printed::serve(routes, authenticate, MemoryStore::new(), listener.into(), shutdown_signal);
    timeout(PATIENCE, server).await.expect("the server stops").unwrap();
    assert_eq!(signalled.elapsed().as_secs(), 30);
}
