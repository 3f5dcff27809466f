//! Remembers which extra records a handler's nested `Once` calls have left in the store, so that they can be deleted.
//!
//! A handler calls a `Once` to send an email, and then crashes. Its retry may come after the email's own key has
//! expired, and would send the email again. So `run::nesting::copies` stores each nested result a second time, as a
//! long-lived *copy*, and adds it to the handler's [`NestedCopies`].
//!
//! When the handler has ended, the copies that no retry needs are deleted:
//!
//! * If its response is stored or its key is freed, that is all of them.
//! * If it was interrupted, that is only the copies made inside a finished *step*. A step is a part of the handler
//!   whose result is saved, so a retry skips it.

use std::{collections::HashSet, mem, sync::Arc};

use futures_util::{StreamExt, stream};
use tokio::time::timeout;

use super::engine::Engine;
use crate::{
    run::journal::Journal,
    store::{RecordId, Token},
};

/// How many copies are removed at the same time.
const CONCURRENT_REMOVALS: usize = 8;

/// The copies that one run has made or read. Most runs have no nested work, so the list is created on first use.
#[derive(Default)]
pub(in crate::run) struct NestedCopies(Option<Box<CopyList>>);

#[derive(Default)]
struct CopyList {
    copies: Vec<NestedCopy>,
    /// Whether the enclosing work has ended for good, so that no retry can need a copy.
    is_closed: bool,
}

/// The record of a copy, or one of the [records that link to it](crate::run::nesting::links).
#[derive(Clone)]
pub(in crate::run) struct NestedCopy {
    /// The engine of the nested run, whose store has the record.
    pub(in crate::run) engine: Arc<Engine>,
    pub(in crate::run) id: RecordId,
    /// The record's fencing token, which its deletion has to name.
    pub(in crate::run) token: Token,
    /// The hash of the name of the step around the nested run, if there is one.
    pub(in crate::run) within: Option<String>,
}

impl NestedCopies {
    /// Creates the list, because the work has created a nested run.
    ///
    /// That run may be spawned, and only begin after the work has ended. It learns of that end from
    /// [`is_closed`](Self::is_closed), and [`close`](Self::close) can only set that flag in a list that exists.
    pub(in crate::run) fn expect_nested_run(&mut self) {
        self.0.get_or_insert_default();
    }

    pub(in crate::run) fn add(&mut self, copy: NestedCopy) {
        self.0.get_or_insert_default().copies.push(copy);
    }

    /// Returns whether the enclosing key is completed or released, so it needs no further copies.
    pub(in crate::run) fn is_closed(&self) -> bool {
        self.0.as_ref().is_some_and(|list| list.is_closed)
    }

    /// Records that the enclosing work has ended for good, and returns all of its copies for deletion.
    pub(super) fn close(&mut self) -> Vec<NestedCopy> {
        let Some(list) = &mut self.0 else { return Vec::new() };
        list.is_closed = true;
        list.take_distinct_except(HashSet::new())
    }

    /// Empties the list of an interrupted run, and returns for deletion the copies that were only used inside steps
    /// whose results are saved. The other copies stay in the store for the retry.
    pub(super) fn take_those_in_saved_steps(&mut self, journal: Option<&Journal>) -> Vec<NestedCopy> {
        let Some(list) = &mut self.0 else { return Vec::new() };
        let saved_steps: HashSet<&str> = journal.into_iter().flat_map(Journal::saved_steps).collect();
        let needed = list
            .copies
            .iter()
            .filter(|copy| copy.within.as_deref().is_none_or(|step| !saved_steps.contains(step)))
            .map(NestedCopy::identity)
            .collect();
        list.take_distinct_except(needed)
    }
}

impl CopyList {
    /// Empties the list, and returns each copy that is not `excluded`. A record that is listed twice is returned once.
    fn take_distinct_except(&mut self, mut excluded: HashSet<(RecordId, Token)>) -> Vec<NestedCopy> {
        let mut copies = mem::take(&mut self.copies);
        // `insert` returns `false` for an excluded copy, and excludes each other copy after its first occurrence.
        copies.retain(|copy| excluded.insert(copy.identity()));
        copies
    }
}

impl NestedCopy {
    /// Removes the record from its store. If that fails, the record expires by itself, so nothing is logged.
    pub(in crate::run) async fn remove(self) {
        let Engine { store, policy, .. } = &*self.engine;
        let _ = timeout(policy.store_timeout, store.forget(&self.id, self.token)).await;
    }

    /// Removes these records from their stores, a few at a time.
    pub(in crate::run) async fn remove_all(copies: impl IntoIterator<Item = Self>) {
        stream::iter(copies).for_each_concurrent(CONCURRENT_REMOVALS, Self::remove).await;
    }

    fn identity(&self) -> (RecordId, Token) {
        (self.id.clone(), self.token)
    }
}
