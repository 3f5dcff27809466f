//! The copy of a nested result is never wrong, and is not left behind.

use tower_idempotency::{
    EncryptedStore, EncryptionKeys, Settled,
    testing::{Fault, Operation},
};

use crate::engine::harness::{handlers::*, script::*};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn a_result_that_is_not_stored_gets_no_copy() {
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = shop.state.once.resumable();
    assert_eq!(shop.send("once anna { try { step pay { fail } } }").await, 500);
    let payout = shop.state.once.key("nested", "anna").id().unwrap();
    assert_eq!(shop.state.once.release(&payout).await.unwrap(), Settled::Done);
    assert_eq!((shop.send("once anna { step pay }").await, &*shop.take_calls()), (201, "anna pay anna pay"));
}

#[tokio::test(start_paused = true)]
async fn an_instance_without_the_encryption_key_neither_runs_an_expired_key_nor_spoils_its_result() {
    let store = Arc::new(MemoryStore::new());
    let encrypted = Once::new(EncryptedStore::new(store.clone(), EncryptionKeys::new(1, [1; 32])));
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = encrypted.clone();
    assert_eq!(shop.send("once anna; fail").await, 502);
    advance(2 * DAY).await;
    shop.state.once = Once::new(store);
    assert_eq!(shop.send("once anna").await, 500);
    shop.state.once = encrypted;
    assert_eq!((shop.send("once anna").await, &*shop.take_calls()), (201, "anna"));
}

#[tokio::test(start_paused = true)]
async fn a_spawned_run_leaves_no_copy_whenever_its_handler_responds() {
    for seconds in 0..8 {
        let store = Database::new(SECOND);
        let once = Once::new(store.clone());
        let handler = async move |_| {
            tokio::spawn(once.key("notices", "anna").run(async |_| Ok::<_, ()>(())));
            sleep(seconds * SECOND + SECOND / 2).await;
            CREATED
        };
        assert_eq!(send(&in_memory(), handler).await, [201]);
        sleep(MINUTE).await;
        assert_eq!(store.records.inner().len(), 1, "after {seconds} s");
        // A run that outlasts its handler does not write a copy at all.
        assert_eq!(store.records.calls(Operation::Claim) == 1, seconds == 0, "after {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn forget_fails_and_can_be_repeated_if_it_cannot_look_for_the_copies() {
    let store = Database::new(SECOND);
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = Once::new(store.clone());
    assert_eq!(shop.send("once anna; fail").await, 502);
    let once = &shop.state.once;
    let payout = once.key("nested", "anna").id().unwrap();
    let outage = async {
        // The key itself has been read by then.
        sleep(SECOND / 2).await;
        store.records.fail_all(Operation::Lookup, Fault::BeforeEffect);
    };
    assert!(tokio::join!(once.forget(&payout), outage).0.unwrap_err().is_unavailable());
    store.records.heal();
    assert_eq!(once.forget(&payout).await.unwrap(), Settled::Done);
    assert_eq!((shop.send("once anna").await, &*shop.take_calls()), (201, "anna anna"));
}

#[tokio::test(start_paused = true)]
async fn a_run_inside_an_unsaved_decision_keeps_its_copy_which_only_a_retry_reads() {
    let store = Database::new(Duration::ZERO);
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = Once::new(store.clone());
    assert_eq!(shop.send("step hold; decide payee { once anna }; fail").await, 502);
    assert_eq!(store.records.calls(Operation::Lookup), 0);
    sleep(MINUTE).await;
    advance(2 * DAY).await;
    assert_eq!((shop.send("step hold; decide payee { once anna }").await, &*shop.take_calls()), (201, "hold anna"));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_gets_a_new_link_leaves_no_old_one_behind() {
    let store = Database::new(Duration::ZERO);
    let mut shops = [Shop::new(RESUMABLE), Shop::new(|layer| layer.resumable().scope(|_| Some("other".into())))];
    for shop in &mut shops {
        shop.state.once = Once::new(store.clone());
        assert_eq!(shop.send("step hold; once anna; fail").await, 502);
    }
    // The first shop frees its link, and the second restores the expired key from its copy.
    for shop in &shops {
        assert_eq!(shop.send("step hold; once anna").await, 201);
        sleep(MINUTE).await;
        advance(2 * DAY).await;
    }
    store.purge(100).await.unwrap();
    assert_eq!((store.records.inner().len(), &*shops[1].take_calls()), (0, "hold"));
}

#[tokio::test(start_paused = true)]
async fn no_copy_is_written_without_its_link_however_many_claims_fail() {
    for failures in 1..=9 {
        let store = Database::new(Duration::ZERO);
        let mut shop = Shop::new(RESUMABLE);
        shop.state.once = Once::new(store.clone());
        let outage = async {
            sleep(SECOND).await;
            (0..failures).for_each(|_| store.records.fail_next(Operation::Claim, Fault::BeforeEffect));
        };
        assert_eq!(tokio::join!(shop.send("once anna { sleep 2 }; fail"), outage).0, 502);
        store.records.heal();
        let payout = shop.state.once.key("nested", "anna").id().unwrap();
        assert_eq!(shop.state.once.forget(&payout).await.unwrap(), Settled::Done);
        assert_eq!((shop.send("once anna").await, &*shop.take_calls()), (201, "anna anna"), "{failures}");
    }
}
