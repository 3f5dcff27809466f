//! The number of an attempt, by which the store counts the successive owners of an idempotency key.
//!
//! A request *claims* its key in the store before it runs the handler. If the claim succeeds, the store replies with
//! the attempt number: 1 for a new key, 2 after one crash, and so on. A request has no number before that reply. A
//! duplicate that only gets the stored response never has one, and neither does a request whose claims all fail.

use std::num::NonZeroU32;

/// The number that the store has given to a caller's run, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptNumber {
    /// The store has not confirmed any claim of the caller.
    Unassigned,
    /// The first run of a key has the number 1, and each interrupted run increases the number.
    Assigned(NonZeroU32),
}

impl AttemptNumber {
    /// Wraps the number in the store's reply to a claim. Stores count from 1, so 0 becomes `Unassigned`.
    pub(in crate::run) fn from_store(number: u32) -> Self {
        NonZeroU32::new(number).map_or(Self::Unassigned, Self::Assigned)
    }

    /// Returns the number, or `None` if the store has assigned none.
    pub(crate) fn assigned(self) -> Option<u32> {
        match self {
            Self::Unassigned => None,
            Self::Assigned(number) => Some(number.get()),
        }
    }

    /// Returns the number as logs show it, which is 0 if the store has assigned none.
    pub(crate) fn get(self) -> u32 {
        self.assigned().unwrap_or(0)
    }

    /// Returns whether the claim has created a new record.
    pub(in crate::run) fn is_first(self) -> bool {
        self.get() == 1
    }

    /// Returns whether the claim has taken over the record of an interrupted run.
    pub(in crate::run) fn is_rerun(self) -> bool {
        self.get() > 1
    }
}
