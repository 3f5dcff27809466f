//! Answers a burst of identical requests with one read of the database.
//!
//! A request starts with a *claim*: a write that creates the record of its idempotency key, or returns the record if it
//! exists. Suppose that a client sends the same request 500 times at once. Writes are sent in batches, and a batch has
//! only one write per record, so these claims would need 500 batches, and the last ones could time out.
//!
//! Most of them would only read the same record. So once a batch has found that record, the claims that were already
//! waiting get a copy of it, and are never sent.

use std::{collections::HashMap, iter, mem};

use super::{Lane, Queue, Route};
use crate::store::{
    Claimed, Record, RecordId,
    batch::{Backend, Call, Write, WriteResult, Written},
};

impl<B: Backend> Lane<B> {
    /// Gives the records that the latest batch has found to the claims that wait for the same records, and removes
    /// those claims from the queue. `calls` and `results` are those of that batch, in the same order.
    pub(super) fn answer_duplicates(&self, route: Route, calls: &[Call], results: &[WriteResult]) {
        let mut state = self.state();
        let queue = state.queue(route);

        // Only calls from before the batch may share its result. A newer caller may know of a write that the batch has
        // not seen, and would get an outdated record.
        let older_calls = queue.count_older_than_latest_batch();
        if older_calls == 0 {
            return;
        }
        let found = found_records(calls, results);
        if found.is_empty() {
            return;
        }

        let mut answered = Vec::new();
        let mut newer_calls = queue.waiting.split_off(older_calls);
        for queued in mem::take(&mut queue.waiting) {
            match found.get(&queued.call.id) {
                Some(&record) if would_only_read(&queued.call, record) => answered.push((queued.caller, record)),
                _ => queue.waiting.push_back(queued),
            }
        }
        queue.waiting.append(&mut newer_calls);

        // The lock is released first, because each answer wakes its caller.
        drop(state);
        for (caller, record) in answered {
            let existing = Written::Claimed(Claimed::Existing(record.clone()));
            // The caller may be gone.
            let _ = caller.send(Ok(existing));
        }
    }
}

impl Queue {
    /// Counts the calls at the front of the queue that were already waiting when the latest batch was taken.
    fn count_older_than_latest_batch(&self) -> usize {
        self.waiting.iter().take_while(|queued| queued.call.earlier_batches < self.batches_taken).count()
    }
}

/// Returns the records that the claims of a batch have found and left unchanged.
fn found_records<'a>(calls: &'a [Call], results: &'a [WriteResult]) -> HashMap<&'a RecordId, &'a Record> {
    let mut found = HashMap::new();
    for (call, result) in iter::zip(calls, results) {
        if let Ok(Written::Claimed(Claimed::Existing(record))) = result {
            found.insert(&call.id, record);
        }
    }
    found
}

/// Returns whether a call is a claim for which the store would do nothing but return this record.
fn would_only_read(call: &Call, record: &Record) -> bool {
    let Write::Claim(claim) = &call.write else { return false };
    // Each claim has a unique token, which the record keeps. Finding its own token tells the caller that an earlier try
    // has succeeded, so its handler runs. The store itself has to confirm that this earlier write is durable.
    let is_repeated = claim.token == record.token;
    // A claim that names the record's token asks to replace an interrupted request, which is a write.
    let may_take_over = claim.replaces == Some(record.token);
    !is_repeated && !may_take_over
}
