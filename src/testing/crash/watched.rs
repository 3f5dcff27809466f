//! The store wrapper that tells a crash test about each write.
//!
//! [`Watched`] passes the writes of a run through [`Process::observe_write`], which adds a crash point on both sides of
//! the write, and remembers its name for the report. Other calls go straight to the inner store. The wrapper also ends
//! the [leases](../../../ARCHITECTURE.md#glossary) of a crashed process, so that a retry need not wait for them.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use http::Extensions;

use super::process::{DEAD_LEASE, Process, Write};
use crate::{
    fingerprint::FingerprintKeys,
    response::StoredResponse,
    store::{
        Claim, Claimed, Committed, Fenced, Inspect, Lease, ReceiptStatement, Record, RecordId, State, Store,
        StoreError, StoreTransaction, StoredStep, Token, TransactionMonitor, TransactionalStore,
        steps::{Flag, decode},
    },
};

/// A store wrapper that reports each write to a crash test. [`Process::watch`] creates it.
#[derive(Debug)]
pub struct Watched<S> {
    store: Arc<S>,
    process: Process,
}

impl Process {
    /// Wraps a store, so that the test can crash before and after each write. Pass the result to your layer or `Once`.
    /// The store's records survive the simulated crash.
    pub fn watch<S: Store>(&self, store: S) -> Watched<S> {
        Watched { store: Arc::new(store), process: self.clone() }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<S: Store> Store for Watched<S> {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.note_claim(id, claim);
        self.process.observe_write(Write::Claim, self.claim_despite_dead_owner(id, claim)).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let name = if lease.term.is_zero() {
            // The run abandons its record, which is its final write.
            Write::Response
        } else if let Some(steps) = steps {
            self.name_step_list_write(steps)
        } else {
            // This call only extends the lease, and saves no progress.
            return self.store.renew(id, token, lease, None).await;
        };
        self.process.observe_write(name, self.store.renew(id, token, lease, steps)).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.process.observe_write(Write::Response, self.store.complete(id, token, response, retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.process.observe_write(Write::Response, self.store.release(id, token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let found = self.store.lookup(id).await?;
        if let Some(record) = &found
            && self.has_dead_owner(record)
        {
            self.end_lease(id, record.token).await?;
            return self.store.lookup(id).await;
        }
        Ok(found)
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.store.purge(limit).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        self.store.keeps_receipts().await
    }

    fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        self.store.receipt_statement(id, token, name_hash, receipt)
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        // The application commits a receipt on its own connection, so the wrapper sees only the read that follows.
        let read = self.store.receipts(id, token);
        self.process.observe_possible_write(Write::Receipt, read, has_found_receipt).await
    }

    async fn find_receipt(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
    ) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let read = self.store.find_receipt(id, token, name_hash);
        self.process.observe_possible_write(Write::Receipt, read, has_found_receipt).await
    }

    async fn replace_token(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        self.note_claim(id, claim);
        self.process.observe_write(Write::NewToken, self.store.replace_token(id, claim)).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        self.store.erase(id, token, replacement).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.store.forget(id, token).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.store.amend(id, token, new_token, response, retention).await
    }

    /// A background recovery scan would change the order of the calls that a trial repeats.
    fn as_inspect(&self) -> Option<&dyn Inspect> {
        None
    }

    fn is_in_memory(&self) -> bool {
        self.store.is_in_memory()
    }

    fn fingerprint_keys(&self) -> Option<&dyn FingerprintKeys> {
        self.store.fingerprint_keys()
    }
}

impl<S: Store> Watched<S> {
    /// Tells the process about a claim, so that it can end the claim's lease after a crash.
    ///
    /// Call this before the claim is sent, because the process may die while the store's reply is on its way.
    fn note_claim(&self, id: &RecordId, claim: &Claim) {
        let store = Arc::downgrade(&self.store);
        self.process.note_claim(store, id.clone(), claim.token);
    }

    /// Sends a claim. If a dead process still holds the record, ends that lease and sends the claim again.
    async fn claim_despite_dead_owner(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let claimed = self.store.claim(id, claim).await?;
        if let Claimed::Existing(record) = &claimed
            && self.has_dead_owner(record)
        {
            self.end_lease(id, record.token).await?;
            return self.store.claim(id, claim).await;
        }
        Ok(claimed)
    }

    /// Returns whether a record is still in flight under the token of a dead process.
    ///
    /// A restart cannot end every lease, because the last write of a dead process may reach the database later.
    fn has_dead_owner(&self, record: &Record) -> bool {
        matches!(record.state, State::InFlight { .. }) && self.process.is_dead_token(record.token)
    }

    async fn end_lease(&self, id: &RecordId, token: Token) -> Result<(), StoreError> {
        // The caller reads the record again, so it does not matter whether the token was still current.
        let _ = self.store.renew(id, token, DEAD_LEASE, None).await?;
        Ok(())
    }

    /// Names a write of the step list after the step that it finishes, or else after the step that it starts.
    ///
    /// Each write has the whole list, so what is new shows only in a comparison with the earlier writes.
    fn name_step_list_write(&self, step_list: &StoredResponse) -> Write {
        let mut steps = decode(step_list).unwrap_or_default();
        steps.retain(causes_its_own_write);
        let earlier_writes = self.process.writes();

        let results = steps.iter().filter(|step| step.is_finished()).map(|step| Write::Step(step.name().into()));
        let intents = steps.iter().filter(|step| !step.is_finished()).map(|step| Write::Intent(step.name().into()));
        let first_new = results.chain(intents).find(|write| !earlier_writes.contains(write));
        first_new.unwrap_or(Write::Progress)
    }
}

/// Returns `false` for decisions and commits, which are saved in the step list only along with another write.
fn causes_its_own_write(step: &StoredStep) -> bool {
    !step.flags.has(Flag::Decision) && !step.flags.has(Flag::Receipt)
}

fn has_found_receipt(result: &Result<Option<Vec<StoredResponse>>, StoreError>) -> bool {
    matches!(result, Ok(Some(receipts)) if !receipts.is_empty())
}

impl<S: TransactionalStore> TransactionalStore for Watched<S> {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        let monitor = TransactionMonitor::of(extensions);
        let transaction = self.store.prepare(id, token, extensions);
        Box::new(WatchedTransaction { transaction, monitor, process: self.process.clone() })
    }
}

/// A transaction of the inner store, whose commit is the final write of its run.
#[derive(Debug)]
struct WatchedTransaction {
    transaction: Box<dyn StoreTransaction>,
    /// Shows how the handler has used the transaction.
    monitor: TransactionMonitor,
    process: Process,
}

#[async_trait]
impl StoreTransaction for WatchedTransaction {
    async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<Committed, StoreError> {
        // A dropped guard has undone its writes, so the response would be stored without them.
        let has_dropped_guard = self.monitor.activity().has_dropped_guard;
        if has_dropped_guard {
            self.process.note_dropped_guard();
        }

        let commit = self.transaction.commit(response, retention);
        let has_written = |result: &Result<Committed, StoreError>| !matches!(result, Ok(Committed::Untouched));
        self.process.observe_possible_write(Write::Response, commit, has_written).await
    }

    async fn rollback(&mut self) {
        self.transaction.rollback().await;
    }

    fn is_untouched(&self) -> bool {
        self.transaction.is_untouched()
    }
}
