//! Spans and events, through the crate `tracing`.

use std::{
    error::Error,
    future::Future,
    io, iter, mem,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    task::{Context, Poll},
};

use pin_project_lite::pin_project;
use tracing::{Level, Span, debug, enabled, error, field, info_span, span::Entered, warn};

use super::{Event, Outcome, on::catch_panic};
use crate::store::{RecordId, StoreError};

/// The target of all spans and events, whatever file they are in.
const TARGET: &str = "tower_idempotency";

/// The span of a guarded request, and the fields of its events. `None` if no subscriber is interested.
#[derive(Clone)]
pub(super) struct Trace(Option<Arc<Fields>>);

struct Fields {
    span: Span,
    key_hash: OnceLock<String>,
    /// 0 until the record is claimed.
    attempt: AtomicU32,
}

impl Trace {
    pub(super) fn new() -> Self {
        let fields = catch_panic(|| {
            let span = info_span!(
                target: TARGET,
                "idempotency",
                idempotency.key_hash = field::Empty,
                idempotency.attempt = field::Empty,
                idempotency.outcome = field::Empty,
            );
            let is_enabled = !span.is_disabled() || enabled!(target: TARGET, Level::WARN);
            is_enabled.then(|| Fields { span, key_hash: OnceLock::new(), attempt: AtomicU32::new(0) })
        });
        Self(fields.flatten().map(Arc::new))
    }

    /// Polls a future within the span.
    pub(super) fn follow<F: Future>(&self, future: F) -> InSpan<F> {
        InSpan { trace: self.clone(), future }
    }

    pub(super) fn identified(&self, id: &RecordId) {
        let Some(fields) = &self.0 else { return };
        fields.span.record("idempotency.key_hash", fields.key_hash.get_or_init(|| id.key_hash()));
    }

    pub(super) fn claimed(&self, attempt: u32) {
        let Some(fields) = &self.0 else { return };
        fields.attempt.store(attempt, Ordering::Relaxed);
        fields.span.record("idempotency.attempt", attempt);
        if attempt > 1 {
            warn!(
                target: TARGET,
                { idempotency.key_hash = fields.key_hash.get(), idempotency.attempt = attempt },
                "a key was taken over after an interrupted run"
            );
        }
    }

    pub(super) fn ended(&self, outcome: Outcome) {
        let Some(fields) = &self.0 else { return };
        let (name, hash, attempt) = (outcome.name(), fields.key_hash.get(), fields.attempt.load(Ordering::Relaxed));
        let attempt = (attempt > 0).then_some(attempt);
        fields.span.record("idempotency.outcome", name);
        let _inside = Inside::enter(self);
        macro_rules! emit {
            ($level:ident) => {
                $level!(
                    target: TARGET,
                    { idempotency.outcome = name, idempotency.key_hash = hash, idempotency.attempt = attempt },
                    "a guarded request ended"
                )
            };
        }
        match outcome {
            Outcome::Interrupted
            | Outcome::Pending
            | Outcome::Abandoned
            | Outcome::Superseded
            | Outcome::Unprotected => {
                emit!(warn);
            }
            _ => emit!(debug),
        }
    }
}

impl Drop for Fields {
    fn drop(&mut self) {
        catch_panic(|| drop(mem::replace(&mut self.span, Span::none())));
    }
}

pub(super) fn emit(event: &Event<'_>) {
    match *event {
        Event::LeaseLost(id) => {
            let hash = id.key_hash();
            warn!(
                target: TARGET,
                { idempotency.key_hash = hash },
                "a run ended after another run had taken over its key"
            );
        }
        Event::GivenUp(id) => {
            let hash = id.key_hash();
            error!(
                target: TARGET,
                { idempotency.key_hash = hash },
                "the store failed for too long, so the outcome of a run was never stored"
            );
        }
        Event::StepsChanged(id, why) => {
            let hash = id.key_hash();
            warn!(target: TARGET, { idempotency.key_hash = hash, reason = why }, "a step has no result");
        }
        Event::ResultNotStored(id) => {
            let hash = id.key_hash();
            warn!(
                target: TARGET,
                { idempotency.key_hash = hash },
                "a result was not stored, because it is too large or cannot be written as JSON"
            );
        }
        Event::Purged(records) => debug!(target: TARGET, records, "expired records were removed"),
        Event::Mismatch => warn!(
            target: TARGET,
            "a key came back with a different request. If this was a retry, its client may have reordered JSON members, \
             form fields or query parameters, sent `+` for `%20`, or added a charset. `Fingerprinter::semantic` accepts \
             such retries"
        ),
        Event::Unscoped => warn!(
            target: TARGET,
            "requests carry credentials, but the layer has no `scope`. If two callers use the same key, the second one \
             is refused. A retry is also refused if its token or cookie has changed. Set `IdempotencyLayer::scope`"
        ),
        Event::Called { operation, took, failure: Some(failure), error } => {
            let cause = error.and_then(cause).map(field::display);
            warn!(
                target: TARGET,
                { idempotency.operation = operation, "error.type" = failure, cause, seconds = took.as_secs_f64() },
                "a store call failed"
            );
        }
        // These are fields of the span.
        Event::Called { .. } | Event::Claimed(_) | Event::Ended(_) | Event::Entered(_) | Event::Left(_) => {}
    }
}

/// Returns the kind of the operating system's error, or the code of the database's error. The message is not logged,
/// because a database may quote the key in it.
fn cause(error: &StoreError) -> Option<String> {
    iter::successors(error.source(), |error| (**error).source()).find_map(|error| {
        #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
        if let Some(code) = code(error) {
            return Some(code);
        }
        Some(error.downcast_ref::<io::Error>()?.kind().to_string())
    })
}

/// Returns the code of a database error: an SQLSTATE, with the error number on MySQL, or the result code of SQLite.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
fn code(error: &(dyn Error + 'static)) -> Option<String> {
    let error = error.downcast_ref::<Box<dyn sqlx::error::DatabaseError>>()?;
    let code = error.code()?;
    // Most MySQL errors share one SQLSTATE.
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return Some(format!("SQLSTATE {code}, error {}", error.number()));
    }
    Some(if code.len() == 5 { format!("SQLSTATE {code}") } else { format!("SQLite code {code}") })
}

pin_project! {
    /// The future returned by [`Trace::follow`].
    pub(super) struct InSpan<F> {
        trace: Trace,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for InSpan<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let _inside = Inside::enter(this.trace);
        this.future.poll(cx)
    }
}

/// Enters a span, and leaves it when dropped. Panics of the subscriber are caught.
struct Inside<'a>(Option<Entered<'a>>);

impl<'a> Inside<'a> {
    fn enter(trace: &'a Trace) -> Self {
        Self(trace.0.as_ref().and_then(|fields| catch_panic(|| fields.span.enter())))
    }
}

impl Drop for Inside<'_> {
    fn drop(&mut self) {
        if let Some(entered) = self.0.take() {
            catch_panic(|| drop(entered));
        }
    }
}
