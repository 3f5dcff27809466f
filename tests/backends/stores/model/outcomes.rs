//! Decides whether the contract explains concurrent calls on one record, some of which were sent more than once.

use tower_idempotency::store::Token;

use super::contract::{Call, Days, Family, Record, Reply, Row, State, Write, apply};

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
            let replied = replied | witnesses(&row, outcome.call, outcomes);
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

/// Returns a bit for each claim that was given the response of this call, if the call stores it with no retention.
///
/// A server reads its clock when a statement starts. For a claim that has started before the completion and reads the
/// row after it, the response has therefore not expired yet.
fn witnesses(row: &Option<Row>, call: Call, outcomes: &[&Outcome]) -> u32 {
    let write = match call.write {
        Write::Complete { retention: 0 } => Write::Complete { retention: 1 },
        Write::Commit { retention: 0 } => Write::Commit { retention: 1 },
        _ => return 0,
    };
    let mut row = row.clone();
    let (Reply::Applied, Some(row)) = (apply(&mut row, Call { write, ..call }, Family::SqlServer), row) else {
        return 0;
    };
    let replay = Reply::Existing(row.record);
    outcomes.iter().enumerate().map(|(at, outcome)| u32::from(outcome.reply == replay) << at).sum()
}

#[test]
fn a_concurrent_claim_may_see_a_response_without_retention_but_no_other() {
    let lease = Days { term: 1, unsettled: 1 };
    let state = State::Started { term: 1, steps: None };
    let record = Record { token: Token::random(), fingerprint: 0, attempt: 1, state };
    let before = Some(Row { record: record.clone(), expires_in: 2, receipts: [].into() });
    let outcome = |write, token, reply| Outcome { call: Call { write, token, content: 7 }, reply, has_failed: false };
    let is_explained = |write, seen| {
        let seen = Reply::Existing(Record { state: State::Completed(seen), ..record.clone() });
        let claim = outcome(Write::Claim { replaces: None, lease }, Token::random(), seen);
        is_linearizable(&before, &[&claim, &outcome(write, record.token, Reply::Applied)], &None)
    };
    assert!(is_explained(Write::Commit { retention: 0 }, 7));
    assert!(is_explained(Write::Complete { retention: 0 }, 7));
    assert!(!is_explained(Write::Commit { retention: 0 }, 8), "nobody has stored that response");
    assert!(!is_explained(Write::Commit { retention: 1 }, 7), "a confirmed write is lost");
    assert!(!is_explained(Write::Release, 7));
}
