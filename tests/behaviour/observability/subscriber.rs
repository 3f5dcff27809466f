//! A tracing subscriber that panics on some of its calls.

use std::num::NonZeroU64;

use tracing::{
    Event, Metadata, Subscriber,
    span::{Attributes, Id, Record},
};

/// At which calls it panics.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unwell(&'static [Call]);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    NewSpan,
    Record,
    Event,
    Enter,
    Exit,
    Close,
}

impl Unwell {
    /// Each call alone, and all at once but the first, which there are none without.
    pub(crate) const EACH: [Self; 7] = [
        Self(&[Call::NewSpan]),
        Self(&[Call::Record]),
        Self(&[Call::Event]),
        Self(&[Call::Enter]),
        Self(&[Call::Exit]),
        Self(&[Call::Close]),
        Self(&[Call::Record, Call::Event, Call::Enter, Call::Exit, Call::Close]),
    ];

    fn told(&self, call: Call) {
        assert!(!self.0.contains(&call), "the subscriber panics at {call:?}, as the test asks for");
    }
}

impl Subscriber for Unwell {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Other crates may fail when it panics.
        metadata.target() == "tower_idempotency"
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        self.told(Call::NewSpan);
        Id::from_non_zero_u64(NonZeroU64::MIN)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {
        self.told(Call::Record);
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {
        self.told(Call::Event);
    }

    fn enter(&self, _: &Id) {
        self.told(Call::Enter);
    }

    fn exit(&self, _: &Id) {
        self.told(Call::Exit);
    }

    fn try_close(&self, _: Id) -> bool {
        self.told(Call::Close);
        true
    }
}
