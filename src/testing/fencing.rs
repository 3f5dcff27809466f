//! Conformance cases for receipts when a record's [fencing token](../../ARCHITECTURE.md#glossary) changes.
//!
//! A takeover, a release and `replace_token` each invalidate the old token. A transaction of the old owner may be open
//! at that moment, and must not commit afterwards. Each public function is a case that
//! [`receipt_tests!`](crate::receipt_tests) runs. The cases in which the token stays the same are in `receipts`.

use std::pin::pin;

use futures_util::future::{join, maybe_done};
use tokio::time::timeout;

use super::{
    Application, ApplicationTransaction,
    support::{
        assert_acquired_as_attempt, assert_unchanged,
        holder::Holder,
        receipts::{NamedReceipt, start_run},
        response,
        timing::{Deadline, ENDED_LEASE, LONG_LEASE, MAX_WAIT, RETENTION, SHORT_LEASE, retry_while_unavailable},
        transaction_race::{HeadStart, Pause, race_against_transaction},
    },
};
use crate::store::{Claimed, Fenced, Lease, State};

/// After a takeover, only the new owner can use the receipts.
pub async fn a_takeover_keeps_the_receipts_and_fences_the_old_token(application: &dyn Application) {
    let old = start_run(application, LONG_LEASE).await;
    let receipt = old.add_receipt(application).await;
    assert_eq!(old.renew(ENDED_LEASE).await, Fenced::Applied);

    let new = old.successor(LONG_LEASE);
    assert_acquired_as_attempt(new.claim().await, 2);

    assert_handed_over(application, &old, &new, &receipt).await;
}

/// A takeover fences the old owner's open transaction.
pub async fn no_receipt_commits_after_a_takeover(application: &dyn Application) {
    for pause in Pause::ALL {
        let old = start_run(application, SHORT_LEASE).await;
        old.wait_until_abandoned().await;

        let new = old.successor(LONG_LEASE);
        assert_new_owner_sees_outcome(application, &old, &new, pause, claim_until_owner(&new)).await;
    }
}

/// Repeats a holder's claim until the record has the holder's token.
///
/// While a transaction is open, a store may make the claim wait, or reject it for the time being.
async fn claim_until_owner(holder: &Holder<'_>) {
    let deadline = Deadline::start();
    loop {
        let claimed = retry_while_unavailable(|| holder.store.claim(&holder.id, &holder.claim)).await;
        let is_owner = match claimed {
            Claimed::Acquired { .. } => true,
            // A try that reported an error may still have acquired the record.
            Claimed::Existing(record) => record.token == holder.token(),
        };
        if is_owner {
            return;
        }
        deadline.sleep_or_fail("taken over").await;
    }
}

/// A release fences the owner's open transaction.
pub async fn no_receipt_commits_after_a_release(application: &dyn Application) {
    for pause in Pause::ALL {
        let old = start_run(application, LONG_LEASE).await;
        let receipt = NamedReceipt::random();

        let release = retry_while_unavailable(|| old.store.release(&old.id, old.token()));
        let head_start = HeadStart::for_store_calls(application).await;
        let race = race_against_transaction(application, &old, &receipt, pause, head_start, release).await;

        // A release that waits for the transaction is correct too, and the receipt then commits before it.
        let committed_after_release = race.other_finished_first && race.commit.is_ok();
        assert!(!committed_after_release, "{pause:?}: a receipt committed without its record");

        // In either order, the key's next record must not inherit the receipt.
        let new = old.rival(LONG_LEASE);
        assert_acquired_as_attempt(new.claim().await, 1);
        new.assert_receipts(&[]).await;
    }
}

/// `replace_token` also sets the lease of its claim.
pub async fn a_new_token_keeps_the_steps_and_receipts_and_fences_the_old_one(application: &dyn Application) {
    // Both old leases differ from that of the new claim, so the record shows whether it has got the new lease.
    let longer_lease = Lease { term: LONG_LEASE.term * 2, ..LONG_LEASE };
    for old_lease in [longer_lease, ENDED_LEASE] {
        let old = start_run(application, LONG_LEASE).await;
        let receipt = old.add_receipt(application).await;
        let steps = response("steps");
        assert_eq!(old.renew_with_steps(old_lease, &steps).await, Fenced::Applied);

        let new = old.with_new_token();
        assert_eq!(new.replace_token().await, Fenced::Applied);

        let record = new.read_record().await;
        let has_new_lease = matches!(record.state, State::InFlight { lease_left } if lease_left <= LONG_LEASE.term);
        assert!(has_new_lease, "the record should have the lease of the claim: {record:?}");
        assert_eq!((record.token, record.fingerprint), (new.token(), new.claim.fingerprint));
        assert_eq!(record.steps, Some(steps), "the steps changed");

        assert_eq!(old.renew(LONG_LEASE).await, Fenced::Lost, "the old token still renews");
        assert_handed_over(application, &old, &new, &receipt).await;
    }
}

/// `replace_token` is safe to repeat.
pub async fn a_repeated_new_token_is_applied_and_changes_nothing(application: &dyn Application) {
    let old = start_run(application, LONG_LEASE).await;
    let new = old.with_new_token();
    assert_eq!(new.replace_token().await, Fenced::Applied);

    // With the lease ended, the record shows if the repeated call sets the lease again.
    assert_eq!(new.renew(ENDED_LEASE).await, Fenced::Applied);
    let before = new.read_record().await;

    assert_eq!(new.replace_token().await, Fenced::Applied);
    assert_unchanged(&before, &new.read_record().await);
}

/// `replace_token` is fenced, and never creates a record.
pub async fn a_new_token_needs_the_old_token_of_an_unfinished_record(application: &dyn Application) {
    let owner = start_run(application, LONG_LEASE).await;
    assert_replacement_is_lost(&owner.rival(LONG_LEASE), "the claim replaces no token").await;

    let stranger = owner.rival(LONG_LEASE);
    assert_replacement_is_lost(&stranger.with_new_token(), "the claim replaces a foreign token").await;

    assert_eq!(owner.complete(&response("done"), RETENTION).await, Fenced::Applied);
    assert_replacement_is_lost(&owner.with_new_token(), "the record is completed").await;

    let absent = Holder::new(owner.store, LONG_LEASE).with_new_token();
    assert_eq!(absent.replace_token().await, Fenced::Lost, "the record is absent");
    assert_eq!(absent.lookup().await, None, "a record was created");
}

/// Checks that the holder's `replace_token` returns `Lost` and changes nothing. A failure cites `reason`.
async fn assert_replacement_is_lost(holder: &Holder<'_>, reason: &str) {
    let before = holder.read_record().await;
    assert_eq!(holder.replace_token().await, Fenced::Lost, "{reason}");
    assert_unchanged(&before, &holder.read_record().await);
}

/// A receipt that is missing after `replace_token` never commits.
pub async fn no_receipt_commits_after_a_new_token(application: &dyn Application) {
    for pause in Pause::ALL {
        let old = start_run(application, LONG_LEASE).await;
        let new = old.with_new_token();

        let replace_token = async { assert_eq!(new.replace_token().await, Fenced::Applied) };
        assert_new_owner_sees_outcome(application, &old, &new, pause, replace_token).await;
    }
}

/// A waiting `replace_token` blocks only its own record.
pub async fn a_new_token_that_waits_delays_no_other_record(application: &dyn Application) {
    let old = start_run(application, LONG_LEASE).await;
    let bystander = start_run(application, LONG_LEASE).await;
    let new = old.with_new_token();
    let head_start = HeadStart::for_store_calls(application).await;

    // With a single writer, no transaction stays open, and both calls below simply have to succeed.
    let transaction = open_nonblocking_transaction(application, &old, &bystander, head_start).await;

    // Give `replace_token` the time to reach the store, where it waits for the transaction.
    let mut replacement = pin!(maybe_done(new.replace_token()));
    head_start.run(replacement.as_mut()).await;

    // The transaction stays open until the renewal has returned, so a renewal that queues behind `replace_token` times
    // out.
    let renew_then_roll_back = async {
        let renewed = timeout(MAX_WAIT, renew_with_retries(&bystander)).await;
        drop(transaction);
        renewed
    };
    let ((), renewed) = join(replacement.as_mut(), renew_then_roll_back).await;

    assert_eq!(renewed.expect("another record had to wait for the transaction"), Fenced::Applied);
    assert_eq!(replacement.take_output(), Some(Fenced::Applied), "`replace_token` after the rollback");
}

/// Opens a transaction that inserts a receipt for `holder`, and returns it if `bystander` can still renew its lease.
///
/// Returns `None` if the transaction itself delays that renewal, which means that the database has a single writer.
async fn open_nonblocking_transaction(
    application: &dyn Application,
    holder: &Holder<'_>,
    bystander: &Holder<'_>,
    head_start: HeadStart,
) -> Option<Box<dyn ApplicationTransaction>> {
    // One renewal may only be slow, but with a single writer none gets past a transaction.
    const TRIES: usize = 3;

    for _ in 0..TRIES {
        let mut transaction = application.begin().await;
        holder.insert_receipt(transaction.as_mut(), &NamedReceipt::random()).await;

        let has_renewed = head_start.run(renew_with_retries(bystander)).await;
        if has_renewed {
            return Some(transaction);
        }
    }
    None
}

async fn renew_with_retries(holder: &Holder<'_>) -> Fenced {
    retry_while_unavailable(|| holder.store.renew(&holder.id, holder.token(), LONG_LEASE, None)).await
}

/// Checks that `new` has inherited the receipt that `old` has added, and that only `new` can read and add receipts.
async fn assert_handed_over(application: &dyn Application, old: &Holder<'_>, new: &Holder<'_>, receipt: &NamedReceipt) {
    new.assert_receipts(&[receipt]).await;

    assert_eq!(old.receipts().await, None, "the old token still reads receipts");
    let added_by_old = old.try_add_receipt(application, &NamedReceipt::random()).await;
    assert!(added_by_old.is_err(), "the old token still adds receipts");

    let repeated = new.try_add_receipt(application, receipt).await;
    assert!(repeated.is_err(), "a name committed again under the new token");

    let second_receipt = new.add_receipt(application).await;
    new.assert_receipts(&[receipt, &second_receipt]).await;
}

/// Gives the record to `new` during a transaction of `old`, and checks that `new` then knows the transaction's outcome.
///
/// The first read after `change_token` has to show the receipt if, and only if, the transaction ever commits. If the
/// receipt committed after the read, the new owner would repeat its work.
async fn assert_new_owner_sees_outcome(
    application: &dyn Application,
    old: &Holder<'_>,
    new: &Holder<'_>,
    pause: Pause,
    change_token: impl Future<Output = ()>,
) {
    let receipt = NamedReceipt::random();
    let change_then_read = async {
        change_token.await;
        new.receipts().await.expect("the new token should read the receipts")
    };

    let head_start = HeadStart::for_store_calls(application).await;
    let race = race_against_transaction(application, old, &receipt, pause, head_start, change_then_read).await;

    let seen = race.other;
    let commit = race.commit;
    assert_eq!(
        seen.contains(&receipt.content),
        commit.is_ok(),
        "{pause:?}: the new owner read {seen:?}, but {commit:?}"
    );
}
