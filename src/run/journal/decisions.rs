//! The [decisions](../../../ARCHITECTURE.md#glossary) of this attempt, and when they are saved.
//!
//! A decision is saved just before something depends on it: with the next step's intent, or inside the next receipt. If
//! it were saved later, a retry could repeat a charge at a new price. If it were saved earlier, it would cost a write,
//! and bind retries to a stale value although nothing has happened.
//!
//! The business error of a transaction that was rolled back counts as a decision too.

use super::{state::Saved, table::Table};

/// The decisions that one attempt has made. Their values and states are in the [`Table`].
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

    /// Returns the indices of the decisions that neither the record's step list nor a receipt has yet.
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
