//! Tells the ledger of the warnings that name a step.

use std::{cell::RefCell, sync::OnceLock};

use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    span::{Attributes, Id, Record},
    subscriber::{DefaultGuard, NoSubscriber, set_default},
};

use super::ledger::Ledger;

thread_local! {
    /// The ledger of the history that runs on this thread.
    static CURRENT: RefCell<Option<Ledger>> = const { RefCell::new(None) };
}

struct Listener;

/// Listens on this thread for as long as the guard exists.
pub(crate) fn listen() -> DefaultGuard {
    // With a single subscriber, `tracing` disables an event for all threads if it first happens on one without it.
    static SECOND: OnceLock<Dispatch> = OnceLock::new();
    SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
    set_default(Listener)
}

pub(crate) fn report_to(ledger: &Ledger) {
    CURRENT.set(Some(ledger.clone()));
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN && metadata.fields().field("step").is_some()
    }

    fn event(&self, event: &Event<'_>) {
        let Some(ledger) = CURRENT.with_borrow(Clone::clone) else { return };
        let (mut text, mut step) = (String::new(), String::new());
        event.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            text += &format!(" {value:?}");
            if field.name() == "step" {
                step = format!("{value:?}").replace('"', "");
            }
        });
        ledger.note(format!("warning:{text}"));
        // This one says that the key is still open, so it excuses nothing.
        ledger.lock().books.warned_of.extend((!text.contains("half done")).then_some(step));
        ledger.lock().books.has_overtaken |= text.contains("begins before this attempt has come back");
        ledger.lock().books.has_old_step |= text.contains("repeats a step that began longer ago");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
