//! Keeps a statement with private data out of sqlx's log, on a connection that belongs to the application.
//!
//! To save round trips, the PostgreSQL and MySQL stores end a transaction with one message that has several statements.
//! Such a message cannot have bound parameters, so its text contains idempotency keys and responses. sqlx logs the text
//! of statements, by default as a warning if they are slow. That cannot be turned off on an open connection.
//!
//! So [`muted`] runs the statement under a `tracing` subscriber that discards everything. This does not help if the
//! application uses the `log` crate instead, whose logger is global. Callers therefore ask [`can_mute`] first.

use std::{future::poll_fn, pin::Pin, sync::LazyLock};

use tracing::{
    Dispatch, Event, Metadata, Subscriber, dispatcher,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::NoSubscriber,
};

/// Returns whether [`muted`] keeps statements out of the log. That is not the case if a logger listens to sqlx without
/// going through `tracing`.
pub(crate) fn can_mute() -> bool {
    // `Error` is the most severe level, so a logger that takes any level from sqlx takes this one.
    let is_logged_anyway = mute(|| log::log_enabled!(target: "sqlx::query", log::Level::Error));
    !is_logged_anyway
}

/// Awaits a future, and discards the events that it emits.
pub(crate) async fn muted<F: Future>(future: F) -> F::Output {
    let mut muted = Muted(Some(Box::pin(future)));
    poll_fn(|cx| {
        let future = muted.0.as_mut().expect("it is there until the drop");
        mute(|| future.as_mut().poll(cx))
    })
    .await
}

/// Holds a future, and mutes its drop, because sqlx logs a cancelled statement too.
struct Muted<F>(Option<Pin<Box<F>>>);

impl<F> Drop for Muted<F> {
    fn drop(&mut self) {
        mute(|| drop(self.0.take()));
    }
}

/// Calls `work`, and discards the events that it emits.
pub(crate) fn mute<T>(work: impl FnOnce() -> T) -> T {
    // `tracing` caches for each place in the code whether any subscriber wants its events. If such a place were first
    // reached under `Dispatch::none`, it would stay disabled for the application too. So this is a real subscriber.
    static DISCARD: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Discard));

    // An application without a subscriber must not get one from here. Once any subscriber was set, `tracing` stops
    // passing events to `log` in the whole process.
    let has_no_subscriber = dispatcher::get_default(Dispatch::is::<NoSubscriber>);
    if has_no_subscriber {
        return work();
    }
    dispatcher::with_default(&DISCARD, work)
}

/// A subscriber that discards everything. Unlike `NoSubscriber`, it does not raise the process's maximum log level.
struct Discard;

impl Subscriber for Discard {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        false
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
