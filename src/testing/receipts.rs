//! Conformance cases for adding and reading receipts.

use std::time::Duration;

use http::StatusCode;

use super::{application::*, support::*};
use crate::{
    response::StoredResponse,
    store::{Fenced, Lease, RecordId},
};

/// A lease that removes its record at once.
const EXPIRED: Lease = Lease { term: Duration::ZERO, unsettled: Duration::from_millis(1) };

/// The ways in which a record ceases to exist.
#[derive(Debug, Clone, Copy)]
enum End {
    Released,
    Expired,
    CompletedAndExpired,
}

const ENDS: [End; 3] = [End::Released, End::Expired, End::CompletedAndExpired];

/// `keeps_receipts` is true each time, and a new record has an empty list of receipts.
pub async fn a_new_record_has_no_receipts(application: &dyn Application) {
    for _ in 0..2 {
        run_of(application, LONG).await.assert_has(&[]).await;
    }
}

/// Receipts are returned byte for byte, whatever they contain. Names that differ in one digit are distinct.
pub async fn committed_receipts_are_byte_identical(application: &dyn Application) {
    let holder = run_of(application, LONG).await;
    let mut entries = [0, 1, 1 << 127, u128::MAX - 1, u128::MAX].map(|name| Entry::named(&format!("{name:032x}")));
    entries[0].receipt = response(Vec::from_iter(0..=u8::MAX));
    for entry in &entries {
        holder.try_to_add(application, entry).await.expect("a receipt with a new name should commit");
    }
    holder.assert_has(&entries.each_ref()).await;
}

/// If a receipt is too large for the store, `receipt_statement` returns an error. A receipt is never truncated.
pub async fn a_large_receipt_is_refused_or_kept_whole(application: &dyn Application) {
    let holder = run_of(application, LONG).await;
    let entry = Entry { receipt: response(fresh().repeat(30_000)), ..Entry::new() };
    if holder.store.receipt_statement(&holder.id, holder.claim.token, &entry.name_hash, &entry.receipt).is_ok() {
        holder.try_to_add(application, &entry).await.expect("the store has accepted this receipt");
        holder.assert_has(&[&entry]).await;
    }
}

/// A receipt's data is in the statement's parameter, not its SQL. So a driver prepares the statement once, and query
/// logs show no key.
pub async fn the_sql_of_a_receipt_contains_no_data(application: &dyn Application) {
    let one = run_of(application, LONG).await;
    let other = run_of(application, LONG).await;
    assert_eq!(one.statement(&Entry::new()).sql, other.statement(&Entry::new()).sql);
}

/// No read shows a receipt before its commit. After a rollback, its name can be used again.
pub async fn a_receipt_counts_only_with_its_commit(application: &dyn Application) {
    let holder = run_of(application, LONG).await;
    let first = Entry::new();
    let mut transaction = application.begin().await;
    transaction.execute(holder.statement(&first)).await.expect("the statement has the token and a new name");
    holder.assert_has(&[]).await;
    assert_eq!(holder.find(&first).await, Some(Vec::new()), "`find_receipt` shows a receipt before its commit");
    drop(transaction);

    let second = Entry::named(&first.name_hash);
    holder.try_to_add(application, &second).await.expect("a rollback should leave the name unused");
    holder.assert_has(&[&second]).await;
}

/// Without the current fencing token of an existing record, the receipt's statement fails. It must not just insert
/// nothing, because the application's writes would then commit.
pub async fn a_receipt_needs_the_token_of_an_existing_record(application: &dyn Application) {
    let holder = run_of(application, LONG).await;
    let strangers = [("a foreign token", holder.rival(LONG)), ("no record", Holder::new(holder.store, LONG))];
    for (what, stranger) in strangers {
        assert!(stranger.try_to_add(application, &Entry::new()).await.is_err(), "a receipt with {what} committed");
    }
    holder.assert_has(&[]).await;
    for end in ENDS {
        let holder = run_of(application, LONG).await;
        end.of(&holder).await;
        assert!(holder.try_to_add(application, &Entry::new()).await.is_err(), "a receipt committed after {end:?}");
    }
}

/// A second receipt with the same name fails and changes nothing, also after the completion.
pub async fn a_name_commits_only_once(application: &dyn Application) {
    let holder = run_of(application, LONG).await;
    let first = holder.add(application).await;
    let second = Entry::named(&first.name_hash);
    assert!(holder.try_to_add(application, &second).await.is_err(), "a name committed twice");
    assert!(holder.try_to_add(application, &first).await.is_err(), "the same receipt committed twice");
    holder.assert_has(&[&first]).await;
    assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    assert!(holder.try_to_add(application, &second).await.is_err(), "a name committed again after the completion");
}

/// Of two concurrent transactions with the same receipt name, exactly one commits. The name must be unique at commit
/// time, not only in the transaction's snapshot.
pub async fn of_two_transactions_with_one_name_exactly_one_commits(application: &dyn Application) {
    for pause in PAUSES {
        let holder = run_of(application, LONG).await;
        let one = Entry::new();
        let other = Entry::named(&one.name_hash);
        let head_start = HeadStart::for_transaction(application).await;
        let race = holder.race(application, &one, pause, head_start, holder.try_to_add(application, &other)).await;
        assert_ne!(race.commit.is_ok(), race.other.is_ok(), "{pause:?}: {:?} and {:?}", race.commit, race.other);
        holder.assert_has(&[if race.commit.is_ok() { &one } else { &other }]).await;
    }
}

/// Records that differ only in their scope or their key can use the same name, whatever characters they contain.
pub async fn each_record_has_its_own_receipts(application: &dyn Application) {
    let first = run_of(application, LONG).await;
    let scope = first.id.scope().as_str();
    let name_hash = Entry::new().name_hash;
    let mut added = Vec::new();
    for (suffix, key) in [("", "a"), ("", "A"), (" ", "a"), (",a", "b"), ("", "a,b"), ("é\0'\\?", "'\"\\ ? $1 %")] {
        let holder = Holder::of(first.store, id(format!("{scope}{suffix}"), key), LONG);
        let entry = Entry::named(&name_hash);
        acquired(holder.claim().await, 1);
        holder.try_to_add(application, &entry).await.expect("another record should not use up a name");
        added.push((holder, entry));
    }
    for (holder, entry) in &added {
        holder.assert_has(&[entry]).await;
    }
}

/// The holder can still add and read receipts after its lease has ended, as long as nobody has taken over the record.
pub async fn the_holder_of_an_abandoned_record_may_add_and_read_receipts(application: &dyn Application) {
    let holder = run_of(application, SHORT).await;
    holder.until_abandoned().await;
    holder.assert_has(&[&holder.add(application).await]).await;
}

/// Renewing the lease or saving steps during an open transaction neither fails that transaction nor changes a receipt.
pub async fn a_renewal_neither_fails_a_transaction_nor_changes_a_receipt(application: &dyn Application) {
    for pause in PAUSES {
        let holder = run_of(application, LONG).await;
        let earlier = holder.add(application).await;
        let entry = Entry::new();
        let steps = response("steps");
        let renew = until_available(|| holder.store.renew(&holder.id, holder.claim.token, LONG, Some(&steps)));
        let head_start = HeadStart::for_store_calls(application).await;
        let race = holder.race(application, &entry, pause, head_start, renew).await;
        race.commit.expect("a renewal should not fail a transaction");
        assert_eq!(race.other, Fenced::Applied);
        holder.assert_has(&[&earlier, &entry]).await;
    }
}

/// Reading receipts returns `None` unless the token belongs to an unfinished record. `None` tells a run that it has
/// lost its record, whereas an empty list would make it repeat its transactions.
pub async fn receipts_are_read_only_with_the_token_of_an_unfinished_record(application: &dyn Application) {
    let assert_lost = async |holder: &Holder<'_>, entry: &Entry, what: &str| {
        assert_eq!(holder.receipts().await, None, "`receipts` with {what}");
        assert_eq!(holder.find(entry).await, None, "`find_receipt` with {what}");
    };
    let holder = run_of(application, LONG).await;
    let entry = holder.add(application).await;
    assert_lost(&holder.rival(LONG), &entry, "a foreign token").await;
    assert_lost(&Holder::new(holder.store, LONG), &entry, "no record").await;
    assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    assert_lost(&holder, &entry, "a completed record").await;

    let holder = run_of(application, LONG).await;
    let entry = holder.add(application).await;
    End::Expired.of(&holder).await;
    assert_lost(&holder, &entry, "an expired record").await;
}

/// A key that is used again starts without receipts, even if its old record was not purged.
pub async fn a_record_that_is_created_anew_has_no_receipts(application: &dyn Application) {
    for end in ENDS {
        let old = run_of(application, LONG).await;
        let entry = Entry::named(&old.add(application).await.name_hash);
        end.of(&old).await;
        let new = old.rival(LONG);
        acquired(new.claim().await, 1);
        new.assert_has(&[]).await;
        assert_eq!(new.find(&entry).await, Some(Vec::new()), "`find_receipt` shows a receipt from before {end:?}");
        new.try_to_add(application, &entry).await.expect("the name should be new in a new record");
        new.assert_has(&[&entry]).await;
    }
}

/// Receipts may hold personal data, so none stays in the database when its record is erased or removed.
///
/// No method of a store shows such receipts, so `count` returns how many rows the database has for a record. The store
/// has to implement [`erase`](crate::Store::erase) and [`forget`](crate::Store::forget).
pub async fn an_erased_or_removed_record_leaves_no_receipts<A: Application>(
    application: &A,
    count: impl AsyncFn(&A, &RecordId) -> usize,
) {
    let store = application.store();
    let status = StoredResponse::not_replayable(StatusCode::OK);
    let with_receipt = async || {
        let holder = run_of(application, LONG).await;
        holder.add(application).await;
        assert_eq!(count(application, &holder.id).await, 1, "`count` should find the receipt of a record");
        holder
    };
    let assert_none = async |holder: &Holder<'_>, what: &str| {
        assert_eq!(count(application, &holder.id).await, 0, "{what} has left a receipt in the database");
    };
    let bystander = with_receipt().await;
    let erased = with_receipt().await;
    let forgotten = with_receipt().await;
    for holder in [&erased, &forgotten] {
        assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    }
    assert_eq!(until_available(|| store.erase(&erased.id, erased.claim.token, &status)).await, Fenced::Applied);
    assert_none(&erased, "`erase`").await;
    assert_eq!(store.forget(&forgotten.id, forgotten.claim.token).await.expect("forget"), Fenced::Applied);
    assert_none(&forgotten, "`forget`").await;

    for end in ENDS {
        let replaced = with_receipt().await;
        end.of(&replaced).await;
        acquired(replaced.rival(LONG).claim().await, 1);
        assert_none(&replaced, &format!("a claim after {end:?}")).await;

        let purged = with_receipt().await;
        let waiting = Waiting::start();
        end.of(&purged).await;
        while count(application, &purged.id).await > 0 {
            store.purge(1000).await.expect("purge");
            waiting.for_what(&format!("purged with its receipts after {end:?}")).await;
        }
    }
    assert_eq!(count(application, &bystander.id).await, 1, "another record has lost its receipt");
}

impl End {
    async fn of(self, holder: &Holder<'_>) {
        let written = match self {
            Self::Released => holder.release().await,
            Self::Expired => holder.renew(EXPIRED).await,
            Self::CompletedAndExpired => holder.complete(&response("done"), EXPIRED.unsettled).await,
        };
        assert_eq!(written, Fenced::Applied);
        holder.until_absent().await;
    }
}
