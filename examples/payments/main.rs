//! A small payments API in which a charge can be retried without charging twice.
//!
//! ```sh
//! cargo run --example payments
//! ```
//!
//! This prints the address of a demo page, and some `curl` commands. `-- --help` lists the options. [`orders`] has a
//! resumable handler, whose payment is finished or refunded even if the client never retries. [`charges::create`] shows
//! what the layer does for an ordinary handler. On Windows, the printed commands need Git Bash or WSL.
//!
//! The keys and the charges can also live in a database. Then they survive a crash:
//!
//! ```sh
//! cargo run --example payments --features sqlite -- --store sqlite:payments.db
//! ```

mod accounts;
mod charges;
mod ledger;
mod options;
mod orders;
mod page;
mod store;

use std::{error::Error, io, iter, process::ExitCode, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::Request,
    routing::{get, post},
};
use tokio::net::TcpListener;
use tower::ServiceExt;
use tower_idempotency::{IdempotencyLayer, Store};
use tracing_subscriber::filter::LevelFilter;

use crate::{accounts::Account, charges::Shop, ledger::Ledger, options::Options};

/// How long open requests may take when the server stops.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(20);

#[tokio::main]
async fn main() -> ExitCode {
    // In a filter, keep `tower_idempotency=warn`.
    tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_writer(io::stderr).init();
    match store::open_and_serve(&Options::from_args()).await {
        Ok(0) => ExitCode::SUCCESS,
        Ok(left) => {
            eprintln!("{left} runs or store writes are unfinished");
            ExitCode::FAILURE
        }
        Err(error) => {
            let causes = iter::successors(Some(&*error as &dyn Error), |&error| error.source());
            eprintln!("error: {}", causes.map(ToString::to_string).collect::<Vec<_>>().join(": "));
            ExitCode::from(2)
        }
    }
}

/// Serves until the process is told to stop, and returns the number of unfinished runs.
async fn serve<S: Store>(
    options: &Options,
    mut layer: IdempotencyLayer<S>,
    ledger: Arc<dyn Ledger>,
) -> Result<usize, Box<dyn Error>> {
    layer = layer.profile(options.profile);
    if options.require_key {
        layer = layer.require_key();
    }
    if let Some(lease) = options.lease {
        layer = layer.lease(lease);
    }
    if let Some(wait) = options.wait {
        layer = layer.wait(wait);
    }
    // The accounts and the orders both start from this layer, so its warning about `MemoryStore` is logged only once.
    let recommended = layer.clone().recommended();
    // Each account has its own keys.
    let for_accounts = recommended.clone().scope_from((), |account: Account| account.name);

    // Guests, such as the page, share their keys and get the layer's defaults, so you can see a 409.
    let shop = Shop { ledger, delay: options.delay };
    let guarded = |layer| post(charges::create).route_layer(layer).with_state::<()>(shop.clone());
    let accounts = guarded(for_accounts);
    let guests = guarded(layer.clone());
    let create = async move |request: Request| {
        let route = if accounts::api_key(request.headers()).is_some() { accounts } else { guests };
        route.oneshot(request).await
    };

    let listener = TcpListener::bind(&options.listen)
        .await
        .map_err(|error| format!("cannot listen on {}: {error}; try `--listen 127.0.0.1:0`", options.listen))?;
    let address = listener.local_addr()?;
    let app = Router::new()
        .route("/v1/charges", post(create).get(charges::list))
        .route("/v1/charges/{id}", get(charges::find))
        // The same handler without the layer, for comparison. Here each request makes a charge.
        .route("/v1/unguarded/charges", post(charges::create))
        .merge(orders::routes(recommended, &shop))
        .merge(page::routes(options, address)?)
        .with_state(shop);

    let signal = stop_signal();
    println!("{}", page::greeting(options, address));
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    // Unlike axum alone, this also waits for charges whose clients have disconnected.
    Ok(layer.serve_until(signal, SHUTDOWN_LIMIT, server).await?)
}

/// Waits for Ctrl-C, or for the SIGTERM that a container gets. Signals are caught from this call on.
#[cfg(unix)]
fn stop_signal() -> impl Future<Output = ()> {
    use tokio::signal::unix::{SignalKind, signal};

    let [mut interrupt, mut terminate] =
        [SignalKind::interrupt(), SignalKind::terminate()].map(|kind| signal(kind).expect("signals can be awaited"));
    async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

/// Waits for Ctrl-C.
#[cfg(not(unix))]
async fn stop_signal() {
    tokio::signal::ctrl_c().await.expect("Ctrl-C can be awaited");
}
