//! Keeps one message out of sqlx's statement log on an application's connection.
//!
//! A message with several statements can only be sent as text, which then contains keys and responses. sqlx logs that
//! text, by default as a warning if it is slow, and logging cannot be turned off on an open connection. So the message
//! is sent under a `tracing` subscriber that discards everything. That does not work for the `log` crate, whose logger
//! is global.

use std::{future::poll_fn, pin::Pin, sync::LazyLock};

use tracing::{
    Dispatch, Event, Metadata, Subscriber, dispatcher,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::NoSubscriber,
};

/// Returns whether [`muted`] works. It does not if a logger listens to sqlx without going through `tracing`.
pub(crate) fn can_mute() -> bool {
    !mute(|| log::log_enabled!(target: "sqlx::query", log::Level::Error))
}

/// Discards the events of a future.
pub(crate) async fn muted<F: Future>(future: F) -> F::Output {
    let mut muted = Muted(Some(Box::pin(future)));
    poll_fn(|cx| mute(|| muted.0.as_mut().expect("it is there until the drop").as_mut().poll(cx))).await
}

/// Also mutes the future's drop, because sqlx logs a cancelled statement too.
struct Muted<F>(Option<Pin<Box<F>>>);

impl<F> Drop for Muted<F> {
    fn drop(&mut self) {
        mute(|| self.0 = None);
    }
}

pub(crate) fn mute<T>(work: impl FnOnce() -> T) -> T {
    // Under `Dispatch::none`, the first use of an event would disable that event for the application too.
    static DISCARD: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Discard));
    // Once any subscriber was set, `tracing` stops passing events to `log` in the whole process.
    if dispatcher::get_default(Dispatch::is::<NoSubscriber>) {
        return work();
    }
    dispatcher::with_default(&DISCARD, work)
}

/// Unlike `NoSubscriber`, this subscriber does not raise the process's maximum log level.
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
