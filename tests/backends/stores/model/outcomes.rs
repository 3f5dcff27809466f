//! Decides whether the contract explains concurrent calls on one record, some of which were sent more than once.

use super::contract::{Call, Family, Reply, Row, Write, apply};

/// A call that was repeated until it got a reply.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) call: Call,
    pub(super) reply: Reply,
    /// Whether an earlier try has returned an error, after which it may still have been applied.
    pub(super) has_failed: bool,
}

/// Returns whether some order of the calls gives each one its reply, and leads from one row to the other.
///
/// No order explains two acquired claims of a live record, or a row that lacks a confirmed write.
pub(super) fn is_linearizable(before: &Option<Row>, outcomes: &[&Outcome], after: &Option<Row>) -> bool {
    // Each state has a row, and a bit for each call that has got its reply.
    let mut states = vec![(before.clone(), 0_u32)];
    let mut next = 0;
    while let Some((row, replied)) = states.get(next).cloned() {
        next += 1;
        for (at, outcome) in outcomes.iter().enumerate() {
            let mut row = row.clone();
            let has_reply = apply(&mut row, outcome.call, Family::SqlServer) == outcome.reply;
            // A store resends all other writes by itself, and their first try may arrive late.
            let is_resent = !matches!(outcome.call.write, Write::Release | Write::Commit { .. });
            let seen = has_reply.then_some(replied | 1 << at);
            let unseen = (is_resent || outcome.has_failed).then_some(replied);
            for state in seen.into_iter().chain(unseen).map(|replied| (row.clone(), replied)) {
                if !states.contains(&state) {
                    states.push(state);
                }
            }
        }
    }
    states.contains(&(after.clone(), (1 << outcomes.len()) - 1))
}
