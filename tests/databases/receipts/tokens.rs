//! A run looks up a single receipt, and replaces its own fencing token to learn whether a transaction has committed.

use std::{pin::pin, time::Duration};

use futures_util::future::join_all;
use support::{
    calls::{LONG, answer, claim, claimed, completed, id},
    sql::Kind,
};
use tokio::time::timeout;
use tower_idempotency::{
    CachedStore, EncryptedStore, EncryptionKeys, MemoryStore, Store,
    store::{Fenced, Lease, State, Token},
    testing::Faulty,
};

use super::app::ReceiptShop;

fn wrapped(shop: &ReceiptShop) -> impl Store {
    Faulty::new(CachedStore::new(EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [1; 32]))))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_of_many_calls_finds_only_its_own_receipt() {
    for shop in ReceiptShop::each().await {
        let (store, id, name) = (wrapped(&shop), id("k"), |number: u128| format!("{:032x}", number << 121));
        let (token, mut tx) = (claimed(&store, "k").await, shop.begin("k").await.unwrap());
        assert!(store.keeps_receipts().await.unwrap());
        for number in 0..100 {
            let statement = store.receipt_statement(&id, token, &name(number), &answer(&name(number)));
            tx.execute(statement.unwrap()).await.unwrap();
        }
        tx.commit().await.unwrap();
        let find = async |token, number| store.find_receipt(&id, token, &name(number)).await.unwrap();
        let (found, all, foreign) = tokio::join!(
            join_all((0..300).map(|call| find(token, call % 101))),
            store.receipts(&id, token),
            find(Token::random(), 0)
        );
        for (call, found) in (0..).zip(found) {
            assert_eq!(found, Some(Vec::from_iter((call % 101 < 100).then(|| answer(&name(call % 101))))));
        }
        assert_eq!((all.unwrap().unwrap().len(), foreign), (100, None));
    }
}

/// Replaces tokens in each state of a record, and returns the attempt number after two changes.
async fn replace_twice(store: &impl Store) -> u32 {
    let (id, old) = (id("k"), claimed(store, "k").await);
    let replace = async |claim| store.replace_token(&id, claim).await.unwrap();
    let read = async || store.lookup(&id).await.unwrap().unwrap();
    let _ = store.renew(&id, old, LONG, Some(&answer("steps"))).await.unwrap();
    let (first, rival, nobody) = (claim().replacing(old), claim().replacing(old), claim());
    assert_eq!(store.replace_token(&support::calls::id("absent"), &first).await.unwrap(), Fenced::Lost);
    assert_eq!(store.lookup(&support::calls::id("absent")).await.unwrap(), None);
    assert_eq!((replace(&nobody).await, replace(&first).await), (Fenced::Lost, Fenced::Applied));
    assert_eq!(replace(&rival).await, Fenced::Lost);
    assert_eq!(store.renew(&id, old, LONG, None).await.unwrap(), Fenced::Lost);

    let _ = store.renew(&id, first.token, Lease { term: Duration::ZERO, ..LONG }, None).await.unwrap();
    assert_eq!(replace(&first).await, Fenced::Applied);
    assert!(matches!(read().await.state, State::Abandoned { .. }), "a repeated call changes nothing");
    let second = claim().replacing(first.token);
    assert_eq!(replace(&second).await, Fenced::Applied);
    let record = read().await;
    assert!(matches!(record.state, State::InFlight { .. }));
    assert_eq!((record.token, record.steps), (second.token, Some(answer("steps"))));

    completed(store, "k", second.token, "paid").await;
    let late = claim().replacing(second.token);
    assert_eq!((replace(&late).await, replace(&second).await), (Fenced::Lost, Fenced::Applied));
    assert_eq!(read().await.state, State::Completed(answer("paid")));
    record.attempt
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_token_keeps_the_steps_and_on_sql_the_attempt() {
    assert_eq!(replace_twice(&MemoryStore::new()).await, 3);
    for shop in ReceiptShop::each().await {
        assert_eq!(replace_twice(&wrapped(&shop)).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_token_waits_for_a_commit_and_delays_no_other_key() {
    for shop in ReceiptShop::each().await {
        let (old, other) = (claimed(&shop.store, "k").await, claimed(&shop.store, "j").await);
        let (tx, new, key) = (shop.prepare("k", old).await.unwrap(), claim().replacing(old), id("k"));
        // More calls than the store has connections.
        let mut replaced = pin!(join_all((0..8).map(|_| shop.store.replace_token(&key, &new))));
        assert!(timeout(Duration::from_millis(400), &mut replaced).await.is_err());
        if shop.pool.kind() != Kind::Sqlite {
            let other = claim().replacing(other);
            assert_eq!(shop.store.replace_token(&id("j"), &other).await.unwrap(), Fenced::Applied);
            completed(&shop.store, "j", other.token, "paid").await;
        }
        tx.commit().await.unwrap();
        assert!(replaced.await.into_iter().all(|replaced| replaced.unwrap() == Fenced::Applied));
        assert_eq!(shop.store.receipts(&key, new.token).await.unwrap(), Some(vec![answer("k")]));
    }
}
