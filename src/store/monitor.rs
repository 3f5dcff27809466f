//! What a store tells the engine about the transaction of a run, and which part of the work has used it.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use http::Extensions;

use super::Token;

tokio::task_local! {
    /// The innermost part of any work that is being polled.
    static POLLED: Polled;
}

/// Tells the layer how a handler uses its transaction. You need it only to write a
/// [`TransactionalStore`](super::TransactionalStore).
///
/// A [step](crate::Attempt::step) that used the transaction counts only if the transaction commits. So get the monitor
/// in `prepare`, and call [`record_use`](Self::record_use) whenever the work may write. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct TransactionMonitor(Arc<Activity>);

#[derive(Debug, Default)]
struct Activity {
    /// Uses in spawned tasks, which any running part of the work may have spawned.
    stray_uses: AtomicUsize,
    has_begun: AtomicBool,
    has_failed: AtomicBool,
    has_write_lock: AtomicBool,
    is_misused: AtomicBool,
    new_token: Mutex<Option<Token>>,
}

/// A part of the work that a later attempt skips once it has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Run,
    Step,
    Receipt,
}

/// Which transaction a part of the work has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Use {
    None,
    /// That of its run, so it counts only with the commit.
    Own,
    /// One whose rollback would not undo the part. Neither of the two may count.
    Foreign,
}

/// Notices which transaction a part of the work uses.
pub(crate) struct Watch<'a> {
    part: Part,
    used: Use,
    own: Option<&'a TransactionMonitor>,
    /// The transaction that a task spawned by this part could use, and its stray uses before the part began.
    nearby: Option<(TransactionMonitor, usize)>,
}

struct Polled {
    /// The transaction of the innermost run that has one.
    transaction: Option<TransactionMonitor>,
    may_use: bool,
    used: Cell<Use>,
}

impl TransactionMonitor {
    pub(crate) const MISUSE: &str = "the transaction of a run was used within `commit_once`, a nested `Once` or another \
        layer, which a retry would skip after a rollback. Use it in a `step`, an `item` or the handler itself";

    /// Returns the monitor for the extensions that [`prepare`](super::TransactionalStore::prepare) gets.
    pub fn of(extensions: &mut Extensions) -> Self {
        extensions.get_or_insert_default::<Self>().clone()
    }

    /// Reports that the calling code uses the transaction.
    pub fn record_use(&self) {
        self.0.has_begun.store(true, SeqCst);
        self.record_access();
    }

    /// Reports whether the transaction could not begin or has lost its connection. While that is so, an error response
    /// of the handler is not stored.
    pub fn set_failed(&self, has_failed: bool) {
        self.0.has_failed.store(has_failed, SeqCst);
    }

    /// Reports that the calling code can use the transaction from now on.
    pub(crate) fn record_access(&self) {
        let noted = POLLED.try_with(|polled| {
            let is_own = polled.may_use && polled.transaction.as_ref().is_some_and(|own| own.is(self));
            polled.note(if is_own { Use::Own } else { self.misuse() });
        });
        if noted.is_err() {
            self.0.stray_uses.fetch_add(1, SeqCst);
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.0.has_begun.load(SeqCst) || self.has_failed()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.0.has_failed.load(SeqCst)
    }

    /// Returns whether the transaction must not commit, because of a [foreign](Use::Foreign) use.
    pub(crate) fn is_misused(&self) -> bool {
        self.0.is_misused.load(SeqCst)
    }

    /// Reports whether the transaction keeps all other connections from writing.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn set_write_lock(&self, is_held: bool) {
        self.0.has_write_lock.store(is_held, SeqCst);
    }

    pub(crate) fn has_write_lock(&self) -> bool {
        self.0.has_write_lock.load(SeqCst)
    }

    /// Returns the token of the run, if it was replaced after the transaction was prepared.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn new_token(&self) -> Option<Token> {
        *self.0.new_token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_new_token(&self, token: Token) {
        *self.0.new_token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn misuse(&self) -> Use {
        self.0.is_misused.store(true, SeqCst);
        Use::Foreign
    }
}

impl<'a> Watch<'a> {
    /// `own` is the transaction of the run that the part belongs to.
    pub(crate) fn new(part: Part, own: Option<&'a TransactionMonitor>) -> Self {
        let nearby = own.filter(|_| part != Part::Run).cloned().or_else(enclosing_transaction);
        let nearby = nearby.map(|monitor| (monitor.clone(), monitor.0.stray_uses.load(SeqCst)));
        Self { part, used: Use::None, own, nearby }
    }

    /// Awaits the work of the part. Also returns what it has used.
    pub(crate) async fn run<T>(mut self, work: impl Future<Output = T>) -> (T, Use) {
        let mut work = pin!(work);
        let output = poll_fn(|cx| self.poll(|| work.as_mut().poll(cx))).await;
        (output, self.finish())
    }

    pub(crate) fn poll<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        let may_use = self.own.is_some_and(|own| match self.part {
            Part::Run => true,
            // In a spawned task, no other part encloses it.
            Part::Step => POLLED
                .try_with(|around| around.may_use && around.transaction.as_ref().is_some_and(|other| other.is(own)))
                .unwrap_or(true),
            Part::Receipt => false,
        });
        let transaction = self.own.cloned().or_else(enclosing_transaction);
        let polled = Polled { transaction, may_use, used: Cell::new(Use::None) };
        let (output, used) = POLLED.sync_scope(polled, || (poll(), POLLED.with(|polled| polled.used.get())));
        self.used = self.used.max(used);
        // So has the part around this one, even if this one is dropped later.
        match (used, self.own) {
            (Use::Foreign, _) => drop(POLLED.try_with(|around| around.note(used))),
            (Use::Own, Some(own)) if self.part == Part::Step => own.record_access(),
            _ => {}
        }
        output
    }

    /// Returns what the part has used so far, including what it may have left to spawned tasks.
    pub(crate) fn finish(&self) -> Use {
        self.used.max(match &self.nearby {
            Some((monitor, before)) if monitor.0.stray_uses.load(SeqCst) != *before => {
                let is_own = self.part == Part::Step && self.own.is_some();
                if is_own { Use::Own } else { monitor.misuse() }
            }
            _ => Use::None,
        })
    }

    /// Returns a function that tells whether a receipt has used a transaction by then, also in the middle of a poll.
    pub(crate) fn probe(&self) -> impl Fn() -> bool + use<> {
        let nearby = self.nearby.clone();
        move || {
            POLLED.try_with(|polled| polled.used.get() == Use::Foreign).unwrap_or_default()
                || nearby.as_ref().is_some_and(|(monitor, before)| {
                    monitor.is_misused() || monitor.0.stray_uses.load(SeqCst) != *before
                })
        }
    }
}

impl Polled {
    fn note(&self, used: Use) {
        self.used.set(self.used.get().max(used));
    }
}

fn enclosing_transaction() -> Option<TransactionMonitor> {
    POLLED.try_with(|polled| polled.transaction.clone()).ok().flatten()
}
