//! The whole `Store` contract, with its optional methods, as a function of one record and one call.
//!
//! Durations are whole days, so none ends during a test, unless it is zero.

use std::collections::BTreeSet;

use tower_idempotency::store::Token;

/// A write. Its fingerprint, steps, response or receipt are made from `content`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub(super) write: Write,
    pub(super) token: Token,
    pub(super) content: u8,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Write {
    Claim { replaces: Option<Token>, lease: Days },
    Renew { lease: Days, has_steps: bool },
    Complete { retention: u32 },
    Release,
    ReplaceToken { replaces: Token, lease: Days },
    Erase,
    Forget,
    Amend { new_token: Token, retention: u32 },
    Keep { unsettled: u32 },
    AddReceipt,
    // The completion in a handler's transaction.
    Commit { retention: u32 },
}

/// A lease in days.
#[derive(Debug, Clone, Copy)]
pub(super) struct Days {
    pub(super) term: u32,
    pub(super) unsettled: u32,
}

#[derive(Debug, PartialEq)]
pub(super) enum Reply {
    Acquired { attempt: u32 },
    Existing(Record),
    Applied,
    Lost,
}

/// What a lookup shows.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Record {
    pub(super) token: Token,
    pub(super) fingerprint: u8,
    pub(super) attempt: u32,
    pub(super) state: State,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum State {
    Started { term: u32, steps: Option<u8> },
    Completed(u8),
    Erased,
}

/// All that a store shows of a record.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Row {
    pub(super) record: Record,
    pub(super) expires_in: u32,
    pub(super) receipts: BTreeSet<u8>,
}

/// Where stores may differ.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Family {
    /// `replace_token` is a takeover, which increases the attempt number.
    KeyValue,
    /// A handler's transaction has the write lock, so nobody can end its lease before its commit.
    Sqlite,
    /// A handler's transaction cannot commit after its lease was set to zero.
    SqlServer,
}

/// Applies a call to a record, which is `None` if it is absent or has expired.
pub(super) fn apply(slot: &mut Option<Row>, call: Call, family: Family) -> Reply {
    let reply = match (&mut *slot, call.write) {
        (Some(row), _) => row.apply(call, family),
        (None, Write::Claim { lease, .. }) => {
            let state = State::Started { term: lease.term, steps: None };
            let record = Record { token: call.token, fingerprint: call.content, attempt: 1, state };
            *slot = Some(Row { record, expires_in: lease.term + lease.unsettled, receipts: BTreeSet::new() });
            Reply::Acquired { attempt: 1 }
        }
        (None, _) => Reply::Lost,
    };
    slot.take_if(|row| row.expires_in == 0);
    reply
}

impl Row {
    fn apply(&mut self, Call { write, token, content }: Call, family: Family) -> Reply {
        use State::{Completed, Erased, Started};

        let owner = self.record.token;
        let next_owner = |attempt| Record { token, fingerprint: content, attempt, ..self.record };
        match (write, self.record.state) {
            (Write::Claim { replaces, lease }, Started { term: 0, steps }) if replaces == Some(owner) => {
                self.record = next_owner(self.record.attempt + 1);
                self.renew(lease, steps);
                return Reply::Acquired { attempt: self.record.attempt };
            }
            (Write::Claim { .. }, _) => return Reply::Existing(self.record.clone()),
            (Write::ReplaceToken { replaces, lease }, Started { steps, .. }) if replaces == owner => {
                self.record = next_owner(self.record.attempt + u32::from(family == Family::KeyValue));
                self.renew(lease, steps);
            }
            _ if token != owner => return Reply::Lost,
            // These calls may be repeated after a lost reply.
            (Write::ReplaceToken { .. }, _) | (Write::Complete { .. }, Completed(_) | Erased) => {}
            (Write::Commit { .. }, Started { term: 0, .. }) if family == Family::SqlServer => return Reply::Lost,
            (Write::Renew { lease, has_steps }, Started { steps, .. }) => {
                self.renew(lease, has_steps.then_some(content).or(steps));
            }
            (Write::Complete { retention } | Write::Commit { retention }, Started { .. }) => {
                self.record.state = Completed(content);
                self.expires_in = retention;
                self.receipts.clear();
            }
            (Write::Release, Started { .. }) | (Write::Forget, Completed(_) | Erased) => self.expires_in = 0,
            (Write::Erase, Completed(_) | Erased) => self.record.state = Erased,
            (Write::Amend { new_token, retention }, Completed(_) | Erased) => {
                self.record = Record { token: new_token, state: Completed(content), ..self.record };
                self.expires_in = retention;
            }
            (Write::Keep { unsettled }, Started { term: 0, .. }) => self.expires_in = unsettled,
            (Write::AddReceipt, Started { .. }) if !self.receipts.contains(&content) => self.receipts.extend([content]),
            _ => return Reply::Lost,
        }
        Reply::Applied
    }

    fn renew(&mut self, lease: Days, steps: Option<u8>) {
        self.record.state = State::Started { term: lease.term, steps };
        self.expires_in = lease.term + lease.unsettled;
    }
}
