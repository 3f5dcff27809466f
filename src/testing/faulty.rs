//! [`Faulty`], a store wrapper for fault injection.
//!
//! A test schedules [`Fault`]s for an [`Operation`], and each operation keeps them in its [`Plan`]. The wrapper passes
//! its calls through [`Plans::inject`], which applies the next fault before or after the call of the inner store.

use std::{
    collections::VecDeque,
    future::pending,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use http::Extensions;
use tokio::time::sleep;

use crate::{
    fingerprint::FingerprintKeys,
    response::StoredResponse,
    store::{
        Claim, Claimed, Committed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, ReceiptStatement, Record,
        RecordId, Store, StoreError, StoreTransaction, Token, TransactionalStore,
    },
};

/// A store wrapper that injects errors, hangs and latency into the calls that you choose.
///
/// Give your layer an `Arc<Faulty<S>>`, and keep a clone with which you schedule faults while the store is in use. An
/// injected error [looks like an outage](StoreError::is_unavailable).
///
/// ```
/// # use tower_idempotency::{Fingerprint, IdempotencyKey, MemoryStore, Scope, Store};
/// # use tower_idempotency::store::{Lease, Claim, RecordId, Token};
/// use tower_idempotency::testing::{Fault, Faulty, Operation};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// # let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
/// # let lease = Lease { term: std::time::Duration::from_secs(9), unsettled: std::time::Duration::from_secs(9) };
/// # let claim = Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), lease);
/// let store = Faulty::new(MemoryStore::new());
/// store.fail_next(Operation::Claim, Fault::AfterEffect);
///
/// assert!(store.claim(&id, &claim).await.unwrap_err().is_unavailable());
/// assert_eq!(store.lookup(&id).await.unwrap().unwrap().token, claim.token);
/// assert_eq!(store.calls(Operation::Claim), 1);
/// # }
/// ```
///
/// # Transactions
///
/// In transactional mode, faults for [`Operation::Complete`] apply to the commit. With [`Fault::BeforeEffect`], the
/// handler's writes are rolled back. With [`Fault::AfterEffect`], the writes are committed, but the reply is lost.
///
/// ```
/// # #[cfg(feature = "sqlite")]
/// # fn example(sqlite: tower_idempotency::SqliteStore) {
/// use std::sync::Arc;
/// use tower_idempotency::{IdempotencyLayer, testing::{Fault, Faulty, Operation}};
///
/// let store = Arc::new(Faulty::new(sqlite));
/// let layer = IdempotencyLayer::transactional(Arc::clone(&store));
/// store.fail_next(Operation::Complete, Fault::AfterEffect);
/// # }
/// ```
///
/// Transactions that write a [receipt](crate::Attempt::commit_once) use your own connection, so the wrapper cannot
/// inject faults into them. It sees only the read that follows each of them, as an [`Operation::Lookup`].
#[doc(alias("fault_injection", "chaos"))]
#[derive(Debug)]
pub struct Faulty<S> {
    inner: S,
    plans: Plans,
}

/// A group of store methods into which [`Faulty`] can inject a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Operation {
    /// [`Store::claim`] and [`Store::replace_token`].
    Claim,
    /// [`Store::renew`].
    Renew,
    /// [`Store::complete`], [`Store::erase`], [`Store::amend`], and the [commit](StoreTransaction::commit) of a
    /// transaction that the handler has used.
    Complete,
    /// [`Store::release`] and [`Store::forget`].
    Release,
    /// [`Store::lookup`], [`Store::receipts`], [`Store::find_receipt`] and [`Inspect::list`]. The recovery scan lists
    /// the inner store directly, so its listings are neither counted nor affected.
    Lookup,
    /// [`Store::purge`].
    Purge,
}

/// The way in which a call fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The call returns an error, and changes nothing.
    BeforeEffect,
    /// The call takes effect, but its reply is lost, so the caller gets an error.
    AfterEffect,
    /// The call is delayed by this time before it reaches the store.
    DelayBefore(Duration),
    /// The call takes effect at once, and its reply arrives after this time.
    DelayAfter(Duration),
    /// The call never returns and has no effect.
    HangBefore,
    /// The call takes effect but never returns.
    HangAfter,
}

impl<S> Faulty<S> {
    /// Wraps a store, with no faults scheduled.
    #[must_use]
    pub fn new(inner: S) -> Self {
        Self { inner, plans: Plans::default() }
    }

    /// Makes the next call of the operation fail. If you schedule several faults, each affects one call, in order.
    pub fn fail_next(&self, operation: Operation, fault: Fault) {
        self.plans.with_plan(operation, |plan| plan.next.push_back(fault));
    }

    /// Makes every call of the operation fail until you call [`heal`](Self::heal). Faults from
    /// [`fail_next`](Self::fail_next) take precedence.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use tower_idempotency::{MemoryStore, testing::{Fault, Faulty, Operation}};
    ///
    /// // An outage that lasts until `heal`.
    /// let store = Faulty::new(MemoryStore::new());
    /// store.fail_all(Operation::Claim, Fault::BeforeEffect);
    /// store.heal();
    /// # }
    /// ```
    pub fn fail_all(&self, operation: Operation, fault: Fault) {
        self.plans.with_plan(operation, |plan| plan.all = Some(fault));
    }

    /// Removes all scheduled faults. Calls that are already hanging continue to hang.
    pub fn heal(&self) {
        for plan in self.plans.lock().iter_mut() {
            plan.next.clear();
            plan.all = None;
        }
    }

    /// Returns how many calls of the operation have started, including failed ones.
    #[must_use]
    pub fn calls(&self, operation: Operation) -> usize {
        self.plans.with_plan(operation, |plan| plan.calls)
    }

    /// Returns the wrapped store. Calls on it bypass the faults.
    #[must_use]
    pub fn inner(&self) -> &S {
        &self.inner
    }
}

/// The number of variants of [`Operation`].
const OPERATION_COUNT: usize = 6;

/// The plan of each operation, indexed by the [`Operation`]'s discriminant. A store shares them with its transactions.
#[derive(Debug, Clone, Default)]
struct Plans(Arc<Mutex<[Plan; OPERATION_COUNT]>>);

/// The faults that are scheduled for one operation.
#[derive(Debug, Default)]
struct Plan {
    /// How many calls have started, with or without a fault.
    calls: usize,
    /// The faults from [`Faulty::fail_next`], which each affect one call.
    next: VecDeque<Fault>,
    /// The fault from [`Faulty::fail_all`], which affects every call while `next` is empty.
    all: Option<Fault>,
}

impl Plans {
    /// Awaits a call of the inner store, with the fault that is scheduled for it.
    ///
    /// A future does nothing until it is polled, so a `call` that is never awaited does not reach the store.
    async fn inject<T>(
        &self,
        operation: Operation,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let Some(fault) = self.with_plan(operation, Plan::start_call) else {
            return call.await;
        };

        match fault {
            Fault::BeforeEffect => Err(StoreError::unavailable("an injected fault, before the call took effect")),
            Fault::AfterEffect => {
                let _lost_reply = call.await;
                Err(StoreError::unavailable("an injected fault, after the call took effect"))
            }
            Fault::DelayBefore(delay) => {
                sleep(delay).await;
                call.await
            }
            Fault::DelayAfter(delay) => {
                let reply = call.await;
                sleep(delay).await;
                reply
            }
            Fault::HangBefore => pending().await,
            Fault::HangAfter => {
                let _lost_reply = call.await;
                pending().await
            }
        }
    }

    /// Calls `access` with the operation's plan, while the lock is held.
    fn with_plan<T>(&self, operation: Operation, access: impl FnOnce(&mut Plan) -> T) -> T {
        let mut plans = self.lock();
        access(&mut plans[operation as usize])
    }

    fn lock(&self) -> MutexGuard<'_, [Plan; OPERATION_COUNT]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Plan {
    /// Counts a new call, and takes the fault for it, if one is scheduled.
    fn start_call(&mut self) -> Option<Fault> {
        self.calls += 1;
        self.next.pop_front().or(self.all)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Store> Store for Faulty<S> {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.plans.inject(Operation::Claim, self.inner.claim(id, claim)).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Renew, self.inner.renew(id, token, lease, steps)).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Complete, self.inner.complete(id, token, response, retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Release, self.inner.release(id, token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.plans.inject(Operation::Lookup, self.inner.lookup(id)).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.plans.inject(Operation::Purge, self.inner.purge(limit)).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.inner.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        self.inner.receipt_statement(id, token, name_hash, receipt)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.plans.inject(Operation::Lookup, self.inner.receipts(id, token)).await
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.plans.inject(Operation::Lookup, self.inner.find_receipt(id, token, name_hash)).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Claim, self.inner.replace_token(id, claim)).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Complete, self.inner.erase(id, token, replacement)).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Release, self.inner.forget(id, token)).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.plans.inject(Operation::Complete, self.inner.amend(id, token, new_token, response, retention)).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        self.inner.as_inspect()
    }

    fn is_in_memory(&self) -> bool {
        self.inner.is_in_memory()
    }

    fn fingerprint_keys(&self) -> Option<&dyn FingerprintKeys> {
        self.inner.fingerprint_keys()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Inspect> Inspect for Faulty<S> {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.plans.inject(Operation::Lookup, self.inner.list(filter, after, limit)).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        let call = self.inner.keep_abandoned(id, token, unsettled)?;
        Some(Box::pin(self.plans.inject(Operation::Renew, call)))
    }
}

#[deny(clippy::missing_trait_methods)]
impl<S: TransactionalStore> TransactionalStore for Faulty<S> {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        let inner = self.inner.prepare(id, token, extensions);
        Box::new(FaultyTransaction { inner, plans: self.plans.clone() })
    }
}

/// A transaction of the inner store, whose commit gets the faults of [`Operation::Complete`].
#[derive(Debug)]
struct FaultyTransaction {
    inner: Box<dyn StoreTransaction>,
    plans: Plans,
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl StoreTransaction for FaultyTransaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        // An unused transaction writes nothing. The layer then calls `Store::complete`, which gets the fault instead.
        if self.inner.is_untouched() {
            return self.inner.commit(response, retention).await;
        }

        // The inner transaction stays open if a fault skips its commit, or if the commit rejects the response.
        let mut is_open = true;
        let commit = async {
            let inner_result = self.inner.commit(response, retention).await;
            is_open = inner_result.as_ref().is_err_and(StoreError::is_rejected);
            inner_result
        };
        let result = self.plans.inject(Operation::Complete, commit).await;

        // The caller relies on a failed commit to end the transaction, unless the response was rejected.
        let caller_expects_rollback = result.as_ref().is_err_and(|error| !error.is_rejected());
        if is_open && caller_expects_rollback {
            self.inner.rollback().await;
        }
        result
    }

    async fn rollback(&mut self) {
        self.inner.rollback().await;
    }

    fn is_untouched(&self) -> bool {
        self.inner.is_untouched()
    }
}
