//! Bounds the rate of a warning that each request could cause.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::{Event, emit};

/// The shortest time between two warnings of one kind.
const PAUSE: Duration = Duration::from_secs(60);

/// When a warning was last logged.
#[derive(Debug, Default)]
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    /// Reports the event, unless the last one was less than a minute ago.
    pub(crate) fn emit(&self, event: &Event<'_>) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|last| last.elapsed() >= PAUSE) {
            *last = Some(Instant::now());
            drop(last);
            emit(event);
        }
    }
}
