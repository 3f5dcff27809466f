//! Applies a timeout to a store call, and catches its panics.
//!
//! A store may fail in any way, so the engine, the recovery scan and the purge await its calls through
//! [`with_timeout`]. A call that hangs or panics then looks like any other outage. This is also where each call is
//! reported to the metrics and the log.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use tokio::time::{Sleep, sleep};

use crate::{
    observe::{CallFailure, ObservedCall, Throttle},
    store::StoreError,
};

/// Awaits a store call, and fails with "store unavailable" if the call times out or panics.
///
/// `operation` names the call in metrics and logs. The timeout is passed as a function, which keeps each request's
/// future smaller than a `Duration` would.
pub(crate) fn with_timeout<C, T>(
    warnings: &Throttle,
    timeout: impl Fn() -> Duration,
    operation: &'static str,
    mut call: C,
) -> impl Future<Output = Result<T, StoreError>>
where
    C: Future<Output = Result<T, StoreError>> + Unpin,
{
    // The timer is boxed and created only when the call first has to wait, because most calls need no timer.
    let mut timer: Option<Pin<Box<Sleep>>> = None;
    let mut observed = ObservedCall::start(warnings, operation);

    poll_fn(move |cx| {
        let Ok(poll) = catch_unwind(AssertUnwindSafe(|| Pin::new(&mut call).poll(cx))) else {
            // As after any other failure, it is not known whether the call took effect.
            observed.fail(CallFailure::Panic);
            return Poll::Ready(Err(StoreError::unavailable("the store panicked")));
        };

        if let Poll::Ready(result) = poll {
            observed.end(result.as_ref().err());
            return Poll::Ready(result);
        }

        let timer = timer.get_or_insert_with(|| Box::pin(sleep(timeout())));
        ready!(timer.as_mut().poll(cx));
        observed.fail(CallFailure::Timeout);
        Poll::Ready(Err(StoreError::unavailable("no response in time")))
    })
}
