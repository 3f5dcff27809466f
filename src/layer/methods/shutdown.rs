//! Graceful shutdown: stops a server, and waits for the handlers that outlive their connections.
//!
//! The layer lets a handler finish even if its client disconnects, so that a payment is not cut off halfway. A server's
//! own graceful shutdown waits only for connections, and would exit during such a *run* (one execution of a handler).
//! That has the effect of a crash, after which the request's retries may be rejected. So the layer counts its active
//! runs, and these methods wait for that count to reach zero. `serve_until` divides its time limit like this:
//!
//! ```text
//! signal                        3/5 of the limit                           limit
//!   |-- wait for the connections --|-- wait for the runs that are left ------|
//!                                  ^ if a connection is still open, no new run may start
//! ```

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{join, maybe_done, select};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use crate::{
    layer::IdempotencyLayer,
    observe::{self, Event},
    store::Store,
};

/// Graceful shutdown.
impl<S: Store> IdempotencyLayer<S> {
    /// Runs a server until `signal` resolves, and then shuts it down gracefully within `limit`. Returns the number of
    /// runs that have not finished.
    ///
    /// `server` creates your server from a future that resolves when the server has to stop. Pass that future to axum's
    /// `with_graceful_shutdown` or to tonic's `serve_with_shutdown`, or await it in your accept loop, as
    /// `examples/hyper.rs` does. On actix-web, use `actix_shutdown` instead.
    ///
    /// ```
    /// # #[cfg(feature = "axum")] mod example {
    /// use std::{io, time::Duration};
    ///
    /// use axum::Router;
    /// use tokio::{net::TcpListener, signal};
    /// use tower_idempotency::{IdempotencyLayer, Store};
    ///
    /// async fn run(layer: IdempotencyLayer<impl Store>, app: Router) -> io::Result<()> {
    ///     let listener = TcpListener::bind("127.0.0.1:3000").await?;
    ///     let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    ///     let signal = async { _ = signal::ctrl_c().await };
    ///     layer.serve_until(signal, Duration::from_secs(25), server).await?;
    ///     Ok(())
    /// }
    /// # }
    /// ```
    ///
    /// This method waits for the runs of this layer and its clones, including clones with other options. For a layer or
    /// a `Once` that you have created separately, call its [`drain`](Self::drain) afterwards.
    ///
    /// The runs get all of `limit`. Open connections get three fifths of it, and the rest too if a run is still active.
    ///
    /// If a run or a connection is left at the end, this method logs the warning `shutdown_incomplete`. It stops
    /// neither of them, so return from `main` afterwards. Set your platform's grace period a few seconds above `limit`.
    ///
    /// # Errors
    ///
    /// Returns the server's error, even before the signal. The layer then starts no further run, and this method still
    /// waits for the active ones.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the server, and has no effect on the runs.
    #[doc(alias = "graceful_shutdown", alias = "shutdown")]
    // As an `async fn`, or without the parameter `Serving`, the compiler cannot prove that this future is `Send` for
    // axum's server, so an application could not spawn it.
    pub fn serve_until<Server, Serving, E>(
        &self,
        signal: impl Future<Output = ()>,
        limit: Duration,
        server: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>) -> Server,
    ) -> impl Future<Output = Result<usize, E>>
    where
        Server: IntoFuture<IntoFuture = Serving>,
        Serving: Future<Output = Result<(), E>>,
    {
        // The server's future for stopping has to be `Send` and `'static`, which `signal` need not be. So a channel
        // stands between them, and closes when `signal` resolves.
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let stop = Box::pin(async {
            let _ = stop_receiver.await;
        });
        let signal = async move {
            signal.await;
            drop(stop_sender);
        };

        self.serve_and_drain(server(stop).into_future(), signal, limit)
    }

    /// Polls a server that starts to stop when `signal` resolves, and then divides `limit` between the server's
    /// connections and the active runs. Returns the number of runs that have not finished.
    async fn serve_and_drain<E>(
        &self,
        server: impl Future<Output = Result<(), E>>,
        signal: impl Future<Output = ()>,
        limit: Duration,
    ) -> Result<usize, E> {
        // `close` below makes the layer refuse new runs. An earlier shutdown may have done that, so it is undone first.
        let active_runs = &self.shared.engine.active_runs;
        active_runs.open();

        // The server may end during any of the waits below. `maybe_done` keeps its result, and can be polled again.
        let mut server = pin!(maybe_done(server));
        select(server.as_mut(), pin!(signal)).await;
        let stopped_at = Instant::now();

        // First, the open connections get three fifths of the limit.
        let time_for_connections = limit / 5 * 3;
        let _ = timeout(time_for_connections, server.as_mut()).await;

        // A server that has failed has not waited for its connections.
        let has_closed_connections = matches!(server.as_mut().output_mut(), Some(Ok(())));
        if !has_closed_connections {
            // An open connection could otherwise start a handler just before the process exits, which would interrupt
            // it, and could block its key.
            active_runs.close();
        }

        // Then the runs get the rest. If there are any, the server keeps going, so their responses reach their clients.
        let time_left = limit.saturating_sub(stopped_at.elapsed());
        let time_for_responses = if active_runs.live() > 0 { time_left } else { Duration::ZERO };
        let (unfinished_runs, _) = join(self.drain(time_left), timeout(time_for_responses, server.as_mut())).await;

        let server_result = server.take_output();
        let has_connections = server_result.is_none();
        if unfinished_runs > 0 || has_connections {
            observe::emit(&Event::ShutdownIncomplete { runs: unfinished_runs, has_connections });
        }

        match server_result {
            Some(Err(error)) => Err(error),
            Some(Ok(())) | None => Ok(unfinished_runs),
        }
    }

    /// Waits until all runs of this layer and its clones have ended, and their responses are stored or their keys
    /// released, or until `deadline` has elapsed. Returns the number of runs that have not finished.
    ///
    /// The count includes runs whose client has disconnected, and retries that [wait](Self::wait).
    ///
    /// [`serve_until`](Self::serve_until) calls this method for you. Otherwise call it after the server has stopped
    /// reading requests, because it does not wait for uploads. Call it before the Tokio runtime shuts down, which
    /// interrupts the remaining runs as a crash would.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect on the runs.
    #[doc(alias = "graceful_shutdown", alias = "shutdown")]
    #[must_use = "await this future and check its count: unfinished runs are interrupted when the runtime shuts down"]
    pub fn drain(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        let active_runs = Arc::clone(&self.shared.engine.active_runs);
        async move { active_runs.drain(deadline).await }
    }
}
