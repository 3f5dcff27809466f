//! Conformance cases for receipts when a record's fencing token changes.

use std::{pin::pin, time::Duration};

use futures_util::future::{join, maybe_done};
use tokio::time::timeout;

use super::{application::*, support::*};
use crate::store::{Claimed, Fenced, Lease, State};

const ENDED: Lease = Lease { term: Duration::ZERO, ..LONG };

/// After a takeover, the new owner can read the receipts but cannot repeat them. The old owner can neither read nor add
/// receipts.
pub async fn a_takeover_keeps_the_receipts_and_fences_the_old_token(application: &dyn Application) {
    let old = run_of(application, LONG).await;
    let entry = old.add(application).await;
    assert_eq!(old.renew(ENDED).await, Fenced::Applied);
    let new = old.successor(LONG);
    acquired(new.claim().await, 2);
    assert_handed_over(application, &old, &new, &entry).await;
}

/// No receipt of the old owner commits after a takeover. Otherwise both runs would commit the same work.
pub async fn no_receipt_commits_after_a_takeover(application: &dyn Application) {
    for pause in PAUSES {
        let old = run_of(application, SHORT).await;
        old.until_abandoned().await;
        let new = old.successor(LONG);
        let take_over = async {
            let waiting = Waiting::start();
            // A store may wait for the transaction, or temporarily reject the claim.
            while let Claimed::Existing(record) = until_available(|| new.store.claim(&new.id, &new.claim)).await
                && record.token != new.claim.token
            {
                waiting.for_what("taken over").await;
            }
        };
        assert_decides(application, &old, &new, pause, take_over).await;
    }
}

/// No receipt commits after its record is released. Otherwise the application's writes would commit, and the released
/// key could run again.
pub async fn no_receipt_commits_after_a_release(application: &dyn Application) {
    for pause in PAUSES {
        let old = run_of(application, LONG).await;
        let release = until_available(|| old.store.release(&old.id, old.claim.token));
        let head_start = HeadStart::for_store_calls(application).await;
        let race = old.race(application, &Entry::new(), pause, head_start, release).await;
        assert!(!(race.was_overtaken && race.commit.is_ok()), "{pause:?}: a receipt committed without its record");
        let new = old.rival(LONG);
        acquired(new.claim().await, 1);
        new.assert_has(&[]).await;
    }
}

/// `replace_token` works in flight and after the lease has ended, and sets the lease of its claim.
pub async fn a_new_token_keeps_the_steps_and_receipts_and_fences_the_old_one(application: &dyn Application) {
    for lease in [Lease { term: LONG.term * 2, ..LONG }, ENDED] {
        let old = run_of(application, LONG).await;
        let steps = response("steps");
        let entry = old.add(application).await;
        let renewed = old.store.renew(&old.id, old.claim.token, lease, Some(&steps)).await;
        assert_eq!(renewed.expect("renew"), Fenced::Applied);

        let new = old.with_new_token();
        assert_eq!(new.replace_token().await, Fenced::Applied);
        let record = new.record().await;
        let has_lease = matches!(record.state, State::InFlight { lease_left } if lease_left <= LONG.term);
        assert!(has_lease, "the record should have the lease of the claim: {record:?}");
        assert_eq!((record.token, record.fingerprint), (new.claim.token, new.claim.fingerprint));
        assert_eq!(record.steps, Some(steps), "the steps changed");
        assert_eq!(old.renew(LONG).await, Fenced::Lost, "the old token still renews");
        assert_handed_over(application, &old, &new, &entry).await;
    }
}

/// A repeated `replace_token` succeeds and changes nothing, so a call whose reply was lost can be retried.
pub async fn a_repeated_new_token_is_applied_and_changes_nothing(application: &dyn Application) {
    let new = run_of(application, LONG).await.with_new_token();
    assert_eq!(new.replace_token().await, Fenced::Applied);
    assert_eq!(new.renew(ENDED).await, Fenced::Applied);
    let before = new.record().await;
    assert_eq!(new.replace_token().await, Fenced::Applied);
    assert_unchanged(&before, &new.record().await);
}

/// `replace_token` is fenced like any other write, and never creates a record.
pub async fn a_new_token_needs_the_old_token_of_an_unfinished_record(application: &dyn Application) {
    let assert_lost = async |holder: Holder<'_>, what: &str| {
        let before = holder.record().await;
        assert_eq!(holder.replace_token().await, Fenced::Lost, "{what}");
        assert_unchanged(&before, &holder.record().await);
    };
    let holder = run_of(application, LONG).await;
    assert_lost(holder.rival(LONG), "the claim replaces no token").await;
    assert_lost(holder.rival(LONG).with_new_token(), "the claim replaces a foreign token").await;
    assert_eq!(holder.complete(&response("done"), RETENTION).await, Fenced::Applied);
    assert_lost(holder.with_new_token(), "the record is completed").await;

    let absent = Holder::new(holder.store, LONG).with_new_token();
    assert_eq!(absent.replace_token().await, Fenced::Lost, "the record is absent");
    assert_eq!(absent.lookup().await, None, "a record was created");
}

/// A receipt that is not visible after `replace_token` never commits. A run relies on this to resolve a commit whose
/// outcome is unknown.
pub async fn no_receipt_commits_after_a_new_token(application: &dyn Application) {
    for pause in PAUSES {
        let old = run_of(application, LONG).await;
        let new = old.with_new_token();
        let replace = async { assert_eq!(new.replace_token().await, Fenced::Applied) };
        assert_decides(application, &old, &new, pause, replace).await;
    }
}

/// While `replace_token` waits for a transaction, calls for other records are not delayed. A database with a single
/// writer also passes, because there the transaction itself delays all other records.
pub async fn a_new_token_that_waits_delays_no_other_record(application: &dyn Application) {
    let old = run_of(application, LONG).await;
    let other = run_of(application, LONG).await;
    let renew_other = || until_available(|| other.store.renew(&other.id, other.claim.token, LONG, None));
    let new = old.with_new_token();
    let head_start = HeadStart::for_store_calls(application).await;
    // One renewal may only be slow, but with a single writer none gets past a transaction. In that case no transaction
    // stays open, and both calls below have to succeed.
    let mut open = None;
    for _ in 0..3 {
        let mut transaction = application.begin().await;
        let executed = transaction.execute(old.statement(&Entry::new())).await;
        executed.expect("the statement has the token and a new name");
        if head_start.give(renew_other()).await {
            open = Some(transaction);
            break;
        }
    }
    let mut replace = pin!(maybe_done(new.replace_token()));
    head_start.give(replace.as_mut()).await;
    let renew_and_roll_back = async {
        let renewed = timeout(DEADLINE, renew_other()).await;
        drop(open);
        renewed
    };
    let ((), renewed) = join(replace.as_mut(), renew_and_roll_back).await;
    assert_eq!(renewed.expect("another record had to wait for the transaction"), Fenced::Applied);
    assert_eq!(replace.take_output(), Some(Fenced::Applied), "`replace_token` after the rollback");
}

async fn assert_handed_over(application: &dyn Application, old: &Holder<'_>, new: &Holder<'_>, entry: &Entry) {
    new.assert_has(&[entry]).await;
    assert_eq!(old.receipts().await, None, "the old token still reads receipts");
    assert!(old.try_to_add(application, &Entry::new()).await.is_err(), "the old token still adds receipts");
    assert!(new.try_to_add(application, entry).await.is_err(), "a name committed again under the new token");
    new.assert_has(&[entry, &new.add(application).await]).await;
}

/// Changes the token during a transaction, and checks that the next read tells whether that ever commits.
async fn assert_decides(
    application: &dyn Application,
    old: &Holder<'_>,
    new: &Holder<'_>,
    pause: Pause,
    change: impl Future<Output = ()>,
) {
    let entry = Entry::new();
    let change_and_read = async {
        change.await;
        new.receipts().await.expect("the new token should read the receipts")
    };
    let head_start = HeadStart::for_store_calls(application).await;
    let race = old.race(application, &entry, pause, head_start, change_and_read).await;
    let is_read = race.other.contains(&entry.receipt);
    assert_eq!(is_read, race.commit.is_ok(), "{pause:?}: the new owner read {:?}, but {:?}", race.other, race.commit);
}

impl Holder<'_> {
    async fn replace_token(&self) -> Fenced {
        until_available(|| self.store.replace_token(&self.id, &self.claim)).await
    }
}
