//! What operators do with receipts, and how stored ones are read.

use support::{
    calls::{answer, id},
    sql::Kind,
};
use tower_idempotency::{EncryptedStore, EncryptionKeys, Settled, Store, store::Fenced};

use super::app::{ReceiptShop, charge, charge_and_fail, layer, send};

#[tokio::test(flavor = "multi_thread")]
async fn erasing_and_forgetting_remove_receipts_without_a_right_on_them() {
    for shop in ReceiptShop::each().await {
        let is_file = shop.url.starts_with("sqlite");
        let clerk = if is_file { shop.clone() } else { shop.clerk().await.0 };
        for key in ["erased", "forgotten", "other"] {
            assert_eq!(shop.post(key, charge).await, 200);
        }
        shop.post("interrupted", charge_and_fail).await;
        let receipts = async || shop.pool.column("select 'r' from idempotency_keys_receipts", 0).await.len();
        assert_eq!(receipts().await, 4);
        assert_eq!(clerk.layer().erase(&id("erased")).await.unwrap(), Settled::Done);
        assert_eq!(receipts().await, 3);
        assert_eq!(clerk.layer().forget(&id("forgotten")).await.unwrap(), Settled::Done);
        assert_eq!(receipts().await, 2);
        let token = shop.store.lookup(&id("interrupted")).await.unwrap().unwrap().token;
        assert_eq!(clerk.store.erase(&id("interrupted"), token, &answer("")).await.unwrap(), Fenced::Lost);
        assert_eq!(receipts().await, 2);
        assert_eq!((shop.post("erased", charge).await, shop.post("forgotten", charge).await), (409, 200));
        assert_eq!(shop.charges().await, ["erased", "forgotten", "forgotten", "interrupted", "other"]);
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread")]
async fn stored_receipts_keep_their_names_and_can_be_read() {
    let shop = ReceiptShop::on(Kind::Sqlite).await;
    let store = EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [7; 32]));
    let (first, retry) = (shop.clone(), shop.clone());
    send(layer(store.clone()), "k", move |attempt| charge_and_fail(first.clone(), attempt)).await;
    let golden = support::read("tests/golden/encrypted-receipt.txt");
    let (name_hash, receipt) = golden.trim().split_once(' ').unwrap();
    assert_eq!(shop.pool.text("select hex(name_hash) from idempotency_keys_receipts").await, name_hash);
    shop.pool.run(&format!("update idempotency_keys_receipts set receipt = x'{receipt}'")).await;
    shop.pool.run("update idempotency_keys set response_body = null").await;
    assert_eq!(send(layer(store), "k", move |attempt| charge(retry.clone(), attempt)).await, 200);
    assert_eq!(shop.charges().await, ["k"]);
}
