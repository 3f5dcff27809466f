//! Decides when the values that a handler has chosen with `Attempt::decide` are saved for its retries.
//!
//! A handler decides on a price, and then charges it. The *decision* is saved just before the charge starts. If it were
//! saved later, a retry could repeat the charge at a new price. If it were saved earlier, it would cost an extra write,
//! and bind retries to a stale price although nothing has happened. So a decision goes through these states:
//!
//! ```text
//! Tentative ── rely_on_all ──► NotYet ── a write is confirmed ──► InList
//! ```
//!
//! A database transaction can also save the decisions together with its own result, which takes them straight to
//! `InList`. A transaction that was rolled back with an error such as `SoldOut` counts as a decision too.

use super::{state::Saved, table::Table};

/// The decisions that one attempt has made. Each is an entry in the [`Table`] of steps, which has its value and state.
#[derive(Debug, Default)]
pub(super) struct Decisions {
    /// The indices of this attempt's decisions in the table, in the order in which they were made.
    indices: Vec<usize>,
}

impl Decisions {
    /// Turns a step that has just finished into a tentative decision.
    pub(super) fn add(&mut self, index: usize, steps: &mut Table) {
        steps[index].mark_as_decision();
        self.indices.push(index);
    }

    /// Makes the next write save all decisions so far, because something is about to depend on them.
    pub(super) fn rely_on_all(&self, steps: &mut Table) {
        for &index in &self.indices {
            if steps[index].saved() == Saved::Tentative {
                steps[index].set_saved(Saved::NotYet);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.indices.is_empty()
    }

    /// Returns the indices of the decisions that the store does not have yet, whether they are tentative or not.
    pub(super) fn unsaved(&self, steps: &Table) -> impl Iterator<Item = usize> {
        self.indices.iter().copied().filter(|&index| steps[index].saved().is_pending())
    }

    /// Returns whether something depends on a decision that is not saved yet.
    pub(super) fn needs_write(&self, steps: &Table) -> bool {
        self.indices.iter().any(|&index| steps[index].saved() == Saved::NotYet)
    }

    /// Returns the number of decisions that nothing depends on yet, and whose results no write contains.
    pub(super) fn tentative_count(&self, steps: &Table) -> usize {
        self.indices.iter().filter(|&&index| steps[index].saved() == Saved::Tentative).count()
    }
}
