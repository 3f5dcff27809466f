//! How each store's receipt statement behaves after a takeover, a completion or the record's expiry.

use std::time::Duration;

use support::calls::{claim, claimed, completed, id};
use tower_idempotency::store::{Claimed, Lease, Token};

use super::app::ReceiptShop;

const EXPIRED: Lease = Lease { term: Duration::ZERO, unsettled: Duration::ZERO };

pub(super) async fn take_over(shop: &ReceiptShop, key: &str, old: Token) -> Option<Token> {
    let claim = claim().replacing(old);
    matches!(shop.store.claim(&id(key), &claim).await, Ok(Claimed::Acquired { .. })).then_some(claim.token)
}

pub(super) async fn count(shop: &ReceiptShop, key: &str, token: Token) -> Option<usize> {
    shop.store.receipts(&id(key), token).await.unwrap().map(|receipts| receipts.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_statement_needs_a_live_record_its_token_and_a_new_name() {
    for shop in ReceiptShop::each().await {
        let old = claimed(&shop.store, "k").await;
        assert!(shop.prepare("k", Token::random()).await.is_err() && shop.prepare("absent", old).await.is_err());
        shop.prepare("k", old).await.unwrap().commit().await.unwrap();
        shop.end_lease("k").await;
        let new = take_over(&shop, "k", old).await.unwrap();
        assert_eq!((count(&shop, "k", old).await, count(&shop, "k", new).await), (None, Some(1)));
        assert!(shop.prepare("k", new).await.is_err());

        let (done, expired) = (claimed(&shop.store, "done").await, claimed(&shop.store, "expired").await);
        completed(&shop.store, "done", done, "paid").await;
        let _ = shop.store.renew(&id("expired"), expired, EXPIRED, None).await.unwrap();
        assert!(shop.prepare("done", done).await.is_err() && shop.prepare("expired", expired).await.is_err());
        assert_eq!(shop.charges().await, ["k"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_used_again_has_no_receipts_and_a_purge_leaves_none() {
    for shop in ReceiptShop::each().await {
        for _ in 0..2 {
            let token = claimed(&shop.store, "k").await;
            assert_eq!(count(&shop, "k", token).await, Some(0));
            shop.prepare("k", token).await.unwrap().commit().await.unwrap();
            let _ = shop.store.renew(&id("k"), token, EXPIRED, None).await.unwrap();
        }
        assert_eq!(shop.store.purge(10).await.unwrap(), 1);
        assert_eq!(shop.pool.number("select count(*) from idempotency_keys_receipts").await, 0);
    }
}
