//! Conformance cases for adding and reading [receipts](../../ARCHITECTURE.md#glossary).
//!
//! A receipt proves that an application's transaction has committed. So it has to commit at most once for each name,
//! only for the record's owner, and must vanish with its record. Each public function is a case that
//! [`receipt_tests!`](crate::receipt_tests) runs. The cases in which the record changes its token are in `fencing`.

use std::time::Duration;

use http::StatusCode;

use super::{
    Application,
    support::{
        PURGE_LIMIT, assert_acquired_as_attempt,
        holder::Holder,
        receipts::{NamedReceipt, start_run},
        record_id, response,
        timing::{Deadline, LONG_LEASE, RETENTION, SHORT_LEASE, retry_while_unavailable},
        transaction_race::{HeadStart, Pause, race_against_transaction},
        unique_text,
    },
};
use crate::{
    response::StoredResponse,
    store::{Fenced, Lease, RecordId},
};

/// A way in which a record ceases to exist.
#[derive(Debug, Clone, Copy)]
enum Removal {
    Released,
    Expired,
    CompletedAndExpired,
}

impl Removal {
    const ALL: [Self; 3] = [Self::Released, Self::Expired, Self::CompletedAndExpired];
}

/// `receipts` returns an empty list for a new record.
pub async fn a_new_record_has_no_receipts(application: &dyn Application) {
    // A store may cache the result of `keeps_receipts`, so the second run checks the cached result.
    for _ in 0..2 {
        let holder = start_run(application, LONG_LEASE).await;
        holder.assert_receipts(&[]).await;
    }
}

/// A receipt can contain any bytes.
pub async fn committed_receipts_are_byte_identical(application: &dyn Application) {
    let holder = start_run(application, LONG_LEASE).await;

    // Some of these names differ only in their first or their last digit.
    let names = [0, 1, 1 << 127, u128::MAX - 1, u128::MAX];
    let mut receipts = names.map(|name| NamedReceipt::with_name(&format!("{name:032x}")));
    let every_byte: Vec<u8> = (0..=u8::MAX).collect();
    receipts[0].content = response(every_byte);

    for receipt in &receipts {
        holder.try_add_receipt(application, receipt).await.expect("a receipt with a new name should commit");
    }
    holder.assert_receipts(&receipts.each_ref()).await;
}

/// A receipt is never truncated.
pub async fn a_large_receipt_is_refused_or_kept_whole(application: &dyn Application) {
    let holder = start_run(application, LONG_LEASE).await;
    let about_one_megabyte = unique_text().repeat(30_000);
    let large = NamedReceipt { content: response(about_one_megabyte), ..NamedReceipt::random() };

    let is_accepted =
        holder.store.receipt_statement(&holder.id, holder.token(), &large.name_hash, &large.content).is_ok();
    if is_accepted {
        holder.try_add_receipt(application, &large).await.expect("the store has accepted this receipt");
        holder.assert_receipts(&[&large]).await;
    }
}

/// A receipt's data is in the statement's parameter.
pub async fn the_sql_of_a_receipt_contains_no_data(application: &dyn Application) {
    let first = start_run(application, LONG_LEASE).await;
    let second = start_run(application, LONG_LEASE).await;

    let first_statement = first.receipt_statement(&NamedReceipt::random());
    let second_statement = second.receipt_statement(&NamedReceipt::random());
    assert_eq!(first_statement.sql, second_statement.sql);
}

/// No read shows an uncommitted receipt.
pub async fn a_receipt_counts_only_with_its_commit(application: &dyn Application) {
    let holder = start_run(application, LONG_LEASE).await;
    let uncommitted = NamedReceipt::random();
    let mut transaction = application.begin().await;
    holder.insert_receipt(transaction.as_mut(), &uncommitted).await;

    holder.assert_receipts(&[]).await;
    let found = holder.find_receipt(&uncommitted).await;
    assert_eq!(found, Some(Vec::new()), "`find_receipt` shows a receipt before its commit");

    // Dropping the transaction rolls it back.
    drop(transaction);

    let same_name = NamedReceipt::with_name(&uncommitted.name_hash);
    holder.try_add_receipt(application, &same_name).await.expect("a rollback should leave the name unused");
    holder.assert_receipts(&[&same_name]).await;
}

/// A receipt's statement fails without the current token.
pub async fn a_receipt_needs_the_token_of_an_existing_record(application: &dyn Application) {
    let owner = start_run(application, LONG_LEASE).await;
    let stranger = owner.rival(LONG_LEASE);
    let absent = Holder::new(owner.store, LONG_LEASE);
    for (holder, situation) in [(stranger, "a foreign token"), (absent, "no record")] {
        let added = holder.try_add_receipt(application, &NamedReceipt::random()).await;
        assert!(added.is_err(), "a receipt with {situation} committed");
    }
    owner.assert_receipts(&[]).await;

    for removal in Removal::ALL {
        let holder = start_run(application, LONG_LEASE).await;
        remove_record(&holder, removal).await;

        let added = holder.try_add_receipt(application, &NamedReceipt::random()).await;
        assert!(added.is_err(), "a receipt committed after {removal:?}");
    }
}

/// A second receipt with the same name fails.
pub async fn a_name_commits_only_once(application: &dyn Application) {
    let holder = start_run(application, LONG_LEASE).await;
    let first = holder.add_receipt(application).await;
    let same_name = NamedReceipt::with_name(&first.name_hash);

    assert!(holder.try_add_receipt(application, &same_name).await.is_err(), "a name committed twice");
    assert!(holder.try_add_receipt(application, &first).await.is_err(), "the same receipt committed twice");
    holder.assert_receipts(&[&first]).await;

    assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    let added = holder.try_add_receipt(application, &same_name).await;
    assert!(added.is_err(), "a name committed again after the completion");
}

/// A receipt's name is unique at commit time.
pub async fn of_two_transactions_with_one_name_exactly_one_commits(application: &dyn Application) {
    for pause in Pause::ALL {
        let holder = start_run(application, LONG_LEASE).await;
        let first = NamedReceipt::random();
        let second = NamedReceipt::with_name(&first.name_hash);

        let head_start = HeadStart::for_transaction(application).await;
        let add_second = holder.try_add_receipt(application, &second);
        let race = race_against_transaction(application, &holder, &first, pause, head_start, add_second).await;

        assert_ne!(race.commit.is_ok(), race.other.is_ok(), "{pause:?}: {:?} and {:?}", race.commit, race.other);
        let winner = if race.commit.is_ok() { &first } else { &second };
        holder.assert_receipts(&[winner]).await;
    }
}

/// Two records can use the same receipt name.
pub async fn each_record_has_its_own_receipts(application: &dyn Application) {
    // Some of these pairs collide if a store ignores case or trailing spaces, or joins scope and key with a comma. The
    // last pair has characters with a special meaning in SQL.
    const SCOPE_SUFFIXES_AND_KEYS: [(&str, &str); 6] =
        [("", "a"), ("", "A"), (" ", "a"), (",a", "b"), ("", "a,b"), ("é\0'\\?", "'\"\\ ? $1 %")];

    let first = start_run(application, LONG_LEASE).await;
    let scope = first.id.scope().as_str();
    let shared_name = NamedReceipt::random().name_hash;

    let mut added = Vec::new();
    for (suffix, key) in SCOPE_SUFFIXES_AND_KEYS {
        let id = record_id(format!("{scope}{suffix}"), key);
        let holder = Holder::with_id(first.store, id, LONG_LEASE);
        assert_acquired_as_attempt(holder.claim().await, 1);

        let receipt = NamedReceipt::with_name(&shared_name);
        holder.try_add_receipt(application, &receipt).await.expect("another record should not use up a name");
        added.push((holder, receipt));
    }

    for (holder, receipt) in &added {
        holder.assert_receipts(&[receipt]).await;
    }
}

/// Receipts still work after the lease has ended.
pub async fn the_holder_of_an_abandoned_record_may_add_and_read_receipts(application: &dyn Application) {
    let holder = start_run(application, SHORT_LEASE).await;
    holder.wait_until_abandoned().await;

    let receipt = holder.add_receipt(application).await;
    holder.assert_receipts(&[&receipt]).await;
}

/// `renew` does not disturb an open transaction.
pub async fn a_renewal_neither_fails_a_transaction_nor_changes_a_receipt(application: &dyn Application) {
    for pause in Pause::ALL {
        let holder = start_run(application, LONG_LEASE).await;
        let earlier = holder.add_receipt(application).await;
        let racing = NamedReceipt::random();

        let steps = response("steps");
        let renew =
            retry_while_unavailable(|| holder.store.renew(&holder.id, holder.token(), LONG_LEASE, Some(&steps)));
        let head_start = HeadStart::for_store_calls(application).await;
        let race = race_against_transaction(application, &holder, &racing, pause, head_start, renew).await;

        race.commit.expect("a renewal should not fail a transaction");
        assert_eq!(race.other, Fenced::Applied);
        holder.assert_receipts(&[&earlier, &racing]).await;
    }
}

/// `receipts` needs the token of an unfinished record.
pub async fn receipts_are_read_only_with_the_token_of_an_unfinished_record(application: &dyn Application) {
    let owner = start_run(application, LONG_LEASE).await;
    let receipt = owner.add_receipt(application).await;

    let stranger = owner.rival(LONG_LEASE);
    assert_cannot_read(&stranger, &receipt, "a foreign token").await;

    let absent = Holder::new(owner.store, LONG_LEASE);
    assert_cannot_read(&absent, &receipt, "no record").await;

    assert_eq!(owner.complete(&response("done"), RETENTION).await, Fenced::Applied);
    assert_cannot_read(&owner, &receipt, "a completed record").await;

    let expired = start_run(application, LONG_LEASE).await;
    let receipt = expired.add_receipt(application).await;
    remove_record(&expired, Removal::Expired).await;
    assert_cannot_read(&expired, &receipt, "an expired record").await;
}

/// Checks that both ways to read a receipt return `None` for this holder. A failure cites `situation`.
async fn assert_cannot_read(holder: &Holder<'_>, receipt: &NamedReceipt, situation: &str) {
    assert_eq!(holder.receipts().await, None, "`receipts` with {situation}");
    assert_eq!(holder.find_receipt(receipt).await, None, "`find_receipt` with {situation}");
}

/// A reused key starts without receipts, even before a purge.
pub async fn a_record_that_is_created_anew_has_no_receipts(application: &dyn Application) {
    for removal in Removal::ALL {
        let old = start_run(application, LONG_LEASE).await;
        let old_receipt = old.add_receipt(application).await;
        remove_record(&old, removal).await;

        let new = old.rival(LONG_LEASE);
        assert_acquired_as_attempt(new.claim().await, 1);
        new.assert_receipts(&[]).await;
        let found = new.find_receipt(&old_receipt).await;
        assert_eq!(found, Some(Vec::new()), "`find_receipt` shows a receipt from before {removal:?}");

        let same_name = NamedReceipt::with_name(&old_receipt.name_hash);
        new.try_add_receipt(application, &same_name).await.expect("the name should be new in a new record");
        new.assert_receipts(&[&same_name]).await;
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
    let bystander = start_run_with_receipt(application, &count).await;
    let erased = start_run_with_receipt(application, &count).await;
    let forgotten = start_run_with_receipt(application, &count).await;
    for holder in [&erased, &forgotten] {
        assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    }

    let status_only = StoredResponse::not_replayable(StatusCode::OK);
    let outcome = retry_while_unavailable(|| store.erase(&erased.id, erased.token(), &status_only)).await;
    assert_eq!(outcome, Fenced::Applied);
    assert_no_rows_left(count(application, &erased.id).await, "`erase`");

    let outcome = store.forget(&forgotten.id, forgotten.token()).await.expect("forget");
    assert_eq!(outcome, Fenced::Applied);
    assert_no_rows_left(count(application, &forgotten.id).await, "`forget`");

    // The rows of an expired record may stay until a new claim replaces the record, or a purge deletes it.
    for removal in Removal::ALL {
        let replaced = start_run_with_receipt(application, &count).await;
        remove_record(&replaced, removal).await;
        assert_acquired_as_attempt(replaced.rival(LONG_LEASE).claim().await, 1);
        assert_no_rows_left(count(application, &replaced.id).await, &format!("a claim after {removal:?}"));

        let purged = start_run_with_receipt(application, &count).await;
        let deadline = Deadline::start();
        remove_record(&purged, removal).await;
        while count(application, &purged.id).await > 0 {
            store.purge(PURGE_LIMIT).await.expect("purge");
            deadline.sleep_or_fail(&format!("purged with its receipts after {removal:?}")).await;
        }
    }

    assert_eq!(count(application, &bystander.id).await, 1, "another record has lost its receipt");
}

/// Claims a new record and adds a receipt. Checks that `count` finds its row, because a later count of zero would
/// otherwise prove nothing.
async fn start_run_with_receipt<'a, A: Application>(
    application: &'a A,
    count: &impl AsyncFn(&A, &RecordId) -> usize,
) -> Holder<'a> {
    let holder = start_run(application, LONG_LEASE).await;
    holder.add_receipt(application).await;
    assert_eq!(count(application, &holder.id).await, 1, "`count` should find the receipt of a record");
    holder
}

#[track_caller]
fn assert_no_rows_left(rows: usize, operation: &str) {
    assert_eq!(rows, 0, "{operation} has left a receipt in the database");
}

/// Removes the holder's record in the given way, and waits until the store reports it as absent.
async fn remove_record(holder: &Holder<'_>, removal: Removal) {
    const LIFETIME: Duration = Duration::from_millis(1);

    let outcome = match removal {
        Removal::Released => holder.release().await,
        Removal::Expired => holder.renew(Lease { term: Duration::ZERO, unsettled: LIFETIME }).await,
        Removal::CompletedAndExpired => holder.complete(&response("done"), LIFETIME).await,
    };
    assert_eq!(outcome, Fenced::Applied);
    holder.wait_until_expired().await;
}
