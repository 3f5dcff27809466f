//! The layer on plain hyper, without a framework. `POST /orders` places an order once, however often it is sent.
//!
//! ```sh
//! cargo run --example hyper
//! ```
//!
//! A copy in your own project needs these dependencies:
//!
//! ```sh
//! cargo add tower-idempotency --path ../tower-idempotency --no-default-features --features memory
//! cargo add bytes http http-body-util hyper tokio tower tracing-subscriber --features tokio/full,tower/util
//! cargo add hyper-util --features server-auto,server-graceful,service,tokio
//! ```

use std::{
    convert::Infallible,
    env,
    error::Error,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::{conn::auto, graceful::GracefulShutdown},
    service::TowerToHyperService,
};
use tokio::net::TcpListener;
use tower::{Layer, service_fn};
use tower_idempotency::{Body, IdempotencyLayer, MemoryStore, Scope};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init(); // In a filter, keep `tower_idempotency=warn`.
    let signal = stop_signal()?;
    let listener = TcpListener::bind(env::args().nth(1).as_deref().unwrap_or("127.0.0.1:3000")).await?;
    let url = format!("http://{}", listener.local_addr()?);
    println!("listening on {url}\nSend this twice:");
    println!("  curl -i {url}/orders -H 'Authorization: Bearer anna' -H 'Idempotency-Key: order-1' -d '3 umbrellas'");

    // One layer for the whole server, so that `serve_until` waits for the runs of all connections.
    let layer = IdempotencyLayer::new(MemoryStore::new())
        // Other methods pass through to `place`, which rejects them. So no order is placed without `authenticate`.
        .methods([Method::POST])
        .require_key()
        .scope_async(authenticate);

    let server = |stop| serve(listener, &layer, stop);
    // Unlike hyper alone, this also waits for handlers whose clients have disconnected.
    match layer.serve_until(signal, Duration::from_secs(20), server).await? {
        0 => Ok(()),
        left => Err(format!("{left} runs or store writes are unfinished").into()),
    }
}

/// Accepts connections until `stop` resolves, and then waits for the open ones.
async fn serve(
    listener: TcpListener,
    layer: &IdempotencyLayer<MemoryStore>,
    mut stop: impl Future<Output = ()> + Unpin,
) -> io::Result<()> {
    let orders = Arc::new(AtomicU64::new(0));
    let service = layer.layer(service_fn(move |request| place(Arc::clone(&orders), request)));

    let server = auto::Builder::new(TokioExecutor::new());
    let connections = GracefulShutdown::new();
    loop {
        let stream = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // For example too many open files, until some connections end.
                    eprintln!("cannot accept a connection: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            },
            () = &mut stop => break,
        };
        let service = TowerToHyperService::new(service.clone());
        let connection = server.serve_connection(TokioIo::new(stream), service).into_owned();
        let connection = connections.watch(connection);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                eprintln!("a connection failed: {error}");
            }
        });
    }

    drop(listener);
    println!("stopping");
    connections.shutdown().await;
    Ok(())
}

/// Authenticates the caller before each run and each replay. A real service would look up or verify the token.
async fn authenticate(head: Parts) -> Result<Scope, Response<Full<Bytes>>> {
    match head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes) {
        Some(b"Bearer anna") => Ok(Scope::new("Anna")),
        Some(b"Bearer bert") => Ok(Scope::new("Bert")),
        _ => Err(response(StatusCode::UNAUTHORIZED, "unknown token\n")),
    }
}

/// Places an order. The request body is the layer's `Body`, which wraps hyper's.
async fn place(orders: Arc<AtomicU64>, request: Request<Body<Incoming>>) -> Result<Response<Full<Bytes>>, Infallible> {
    match (request.method(), request.uri().path()) {
        (&Method::POST, "/orders") => {}
        (_, "/orders") => return Ok(response(StatusCode::METHOD_NOT_ALLOWED, "only POST\n")),
        _ => return Ok(response(StatusCode::NOT_FOUND, "nothing here\n")),
    }
    let Ok(body) = request.into_body().collect().await else {
        return Ok(response(StatusCode::BAD_REQUEST, "the body is incomplete\n"));
    };
    let wanted = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    let number = orders.fetch_add(1, Ordering::Relaxed) + 1;
    println!("order {number}");
    let mut placed = response(StatusCode::CREATED, format!("order {number}: {wanted}\n"));
    let location = format!("/orders/{number}").parse().expect("digits are valid in a header");
    placed.headers_mut().insert(header::LOCATION, location);
    Ok(placed)
}

fn response(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}

/// Waits for Ctrl-C or SIGTERM, because platforms stop an instance with either. Both are caught from this call on.
fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    use tokio::signal::unix::{SignalKind, signal};
    #[cfg(unix)]
    let mut signals = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    #[cfg(windows)]
    let mut signals = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_shutdown()?);
    Ok(async move {
        tokio::select! { _ = signals.0.recv() => {}, _ = signals.1.recv() => {} }
    })
}
