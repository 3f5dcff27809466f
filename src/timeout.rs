//! Applies a timeout to a store call, and catches its panics.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use tokio::time::{Sleep, sleep};

use crate::{
    observe::{ObservedCall, Throttle},
    store::StoreError,
};

/// Awaits a store call with a timeout. A panic counts as an ordinary failure. `operation` names the call in metrics and
/// logs. The timeout is passed as a function, which keeps each request's future smaller than a `Duration` would.
pub(crate) fn with_timeout<C, T>(
    warnings: &Throttle,
    longest: impl Fn() -> Duration,
    operation: &'static str,
    mut call: C,
) -> impl Future<Output = Result<T, StoreError>>
where
    C: Future<Output = Result<T, StoreError>> + Unpin,
{
    // Boxed, and created at the first wait, because most calls need no timer.
    let mut limit: Option<Pin<Box<Sleep>>> = None;
    let mut observed = ObservedCall::start(warnings, operation);
    poll_fn(move |cx| {
        let (failure, message) = match catch_unwind(AssertUnwindSafe(|| Pin::new(&mut call).poll(cx))) {
            Ok(Poll::Ready(result)) => {
                observed.end(result.as_ref().err());
                return Poll::Ready(result);
            }
            Ok(Poll::Pending) => {
                ready!(limit.get_or_insert_with(|| Box::pin(sleep(longest()))).as_mut().poll(cx));
                ("timeout", "no response in time")
            }
            // As after any other failure, it is not known whether the call took effect.
            Err(_) => ("panic", "the store panicked"),
        };
        observed.fail(failure);
        Poll::Ready(Err(StoreError::unavailable(message)))
    })
}
