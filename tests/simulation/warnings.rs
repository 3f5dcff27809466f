//! Records in the ledger the warnings that an operator acts on.

use std::{cell::RefCell, fmt::Debug, sync::OnceLock};

use tower_idempotency::store::RecordId;
use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id, Record},
    subscriber::{DefaultGuard, NoSubscriber, set_default},
};

use super::ledger::Ledger;

thread_local! {
    /// The ledger of the history that runs on this thread, and the hash of its key.
    static CURRENT: RefCell<Option<(Ledger, String)>> = const { RefCell::new(None) };
}

/// What a warning points an operator to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Alarm {
    /// The keys of `list --half-done`.
    HalfDone,
    /// The key with this hash.
    Key(String),
}

struct Listener;

#[derive(Default)]
struct Fields {
    code: String,
    step: String,
    key_hashes: String,
}

/// Listens on this thread for as long as the guard exists.
pub(crate) fn listen() -> DefaultGuard {
    // With a single subscriber, `tracing` disables an event for all threads if it first happens on one without it.
    static SECOND: OnceLock<Dispatch> = OnceLock::new();
    SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
    set_default(Listener)
}

pub(crate) fn report_to(ledger: &Ledger, id: &RecordId) {
    CURRENT.set(Some((ledger.clone(), id.key_hash())));
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
            && ["idempotency.key_hash", "idempotency.key_hashes", "records"]
                .iter()
                .any(|name| metadata.fields().field(name).is_some())
    }

    fn event(&self, event: &Event<'_>) {
        let Some((ledger, own_hash)) = CURRENT.with_borrow(Clone::clone) else { return };
        let mut fields = Fields::default();
        event.record(&mut fields);
        let (Fields { code, step, key_hashes }, mut ledger) = (fields, ledger.lock());
        match code.as_str() {
            "steps_overdue" | "commits_overdue" => drop(ledger.alarms.insert(Alarm::HalfDone)),
            "key_stuck" | "retry_blocked" | "step_too_old" | "step_repeat_blocked" => {
                ledger.alarms.extend(key_hashes.split(' ').map(|hash| Alarm::Key(hash.to_owned())));
            }
            // These say "Check this key".
            "step_left_out" | "stored_over_unresolved_step" | "step_overtaken" if key_hashes.contains(&own_hash) => {
                ledger.shop.warned_of.insert(step.clone());
                ledger.shop.has_overtaken |= code == "step_overtaken";
            }
            _ => return,
        }
        ledger.note(format!("warning: {code} {step}"));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            // The line for warnings that were left out has their code in its later field `warning`.
            "event" | "warning" => self.code = value.to_owned(),
            "step" => self.step = value.to_owned(),
            "idempotency.key_hash" | "idempotency.key_hashes" => self.key_hashes = value.to_owned(),
            _ => {}
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}
