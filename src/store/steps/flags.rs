//! The flags that are saved with each step of a request.
//!
//! A *step* is a named call in a handler, such as a charge. It is saved when it starts and when it *finishes* with a
//! result, so that a later *attempt* (a retry) can skip it. A [`Flag`] tells that attempt more about the step: whether
//! it can have had a side effect, how it relates to other steps, or what an operator has done to it.
//!
//! Each flag is stored as one lower-case letter. For example, `nr` is a step that was saved but never sent. Existing
//! records contain these letters, so a letter must never change or be reused. Add a new one to the table in
//! [`steps`](super) too.

/// What a later attempt has to know about a step. Each value is the flag's letter in the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Flag {
    /// The step has had no side effect unless it has finished. This is true of a database transaction, which proves its
    /// commit with a row called a receipt. The flag is also set together with `Unsent`.
    Receipt = b'r',
    /// The step has only read or chosen a value, such as a price. It has had no side effect, even though it has
    /// finished. Such a step is stored as a finished item, because a later attempt may omit it.
    Decision = b'd',
    /// The step did not finish, and the handler continued without it, as with an optional email that has failed.
    Tolerated = b'x',
    /// An earlier attempt started this step inside another one. That outer step has since finished without calling this
    /// one again, so this step is still unaccounted for.
    LeftOut = b'o',
    /// The step ran concurrently with another step or a transaction, as in a `join!`.
    Concurrent = b'j',
    /// The step may have written in a transaction that was open around it.
    InTransaction = b't',
    /// The step was saved as about to start, but its call was never sent, or was declared to have had no effect. This
    /// counts only together with `Receipt`.
    Unsent = b'n',
    /// The step is part of a loop, and started after another one had failed. It may be a fallback with the same side
    /// effect, such as a charge at a second gateway.
    AfterFailure = b'f',
    /// An operator has entered the step's result by hand, and no attempt has been able to read that result yet.
    Settled = b's',
    /// An operator has declared that the step never took effect, and that the request should continue. The step keeps
    /// this flag until it finishes.
    Retracted = b'w',
    /// The step keeps the time of its first call even while it is `Unsent`. That time limits for how long the call may
    /// be repeated, and the operator who has retracted the step may be wrong.
    KeepsTime = b'e',
    /// Only in records of releases up to 0.2.0: the step was started by an inner idempotency layer, while an outer one
    /// owned the record. A retry that takes such a record over keeps it, and the name of its recovery function, until
    /// the request is finished.
    Stacked = b'k',
    /// The background function that finishes interrupted requests was not allowed to repeat the step, or could not read
    /// the result that an operator had entered.
    Rejected = b'b',
}

/// A set of flags, with one bit for each lower-case letter. It also keeps letters that it does not know, so rewriting
/// the record of a later release loses none of its flags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Flags(u32);

impl Flags {
    pub(crate) fn has(self, flag: Flag) -> bool {
        (self.0 & bit(flag as u8)) != 0
    }

    pub(crate) fn add(&mut self, flag: Flag) {
        self.0 |= bit(flag as u8);
    }

    pub(crate) fn add_all(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Removes a flag, and returns whether it was there.
    pub(crate) fn take(&mut self, flag: Flag) -> bool {
        let was_there = self.has(flag);
        self.0 &= !bit(flag as u8);
        was_there
    }

    /// Reads the flags from a step's entry in `steps-notes`.
    pub(super) fn from_note(note: &str) -> Self {
        let mut bits = 0;
        for letter in note.bytes().filter(u8::is_ascii_lowercase) {
            bits |= bit(letter);
        }
        Self(bits)
    }

    /// Returns the letters of the flags in alphabetical order.
    pub(super) fn letters(self) -> impl Iterator<Item = char> {
        (b'a'..=b'z').filter(move |letter| (self.0 & bit(*letter)) != 0).map(char::from)
    }
}

/// Returns the bit that stands for a lower-case letter in [`Flags`].
fn bit(letter: u8) -> u32 {
    1 << (letter - b'a')
}
