//! What operators and other releases do with receipts.

use std::{env, fs, process::Command};

use http::Request;
use serde_json::{Value, json};
use support::{
    calls::{answer, claimed, id},
    example::Running,
    root,
    sockets::{Http, Version},
};
use tower_idempotency::{
    EncryptedStore, EncryptionKeys, IdempotencyKey, Scope, Settled, Store,
    store::{Fenced, RecordId},
};

use super::app::{Shop, charge, charge_and_fail, layer, send};

/// Returns all that the program prints.
fn idempotency(shop: &Shop, arguments: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_idempotency"));
    let output = command.env("IDEMPOTENCY_STORE", &shop.url).args(arguments.split(' ')).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_creates_and_shows_receipts_and_never_releases_one() {
    for shop in Shop::without_receipts().await {
        shop.pool.run(&idempotency(&shop, "schema --receipts")).await;
        shop.pool.run("drop table idempotency_keys_receipts").await;
        assert!(idempotency(&shop, "migrate --receipts").contains("so does the table for receipts"));
        shop.post("k", charge_and_fail).await;
        let shown = idempotency(&shop, "show k --scope tenant");
        assert!(shown.contains("receipt   charge: committed"), "{shown}");
        let shown: Value = idempotency(&shop, "show k --scope tenant --json --body").parse().unwrap();
        assert_eq!(shown["receipts"], json!([{ "name": "charge", "is_finished": true, "result": "k" }]));
        assert!(idempotency(&shop, "release k --scope tenant --erase-steps --yes").contains("not released"));
        assert_eq!(shop.layer().release(&id("k")).await.unwrap(), Settled::HasReceipt);
        assert_eq!((shop.post("k", charge).await, shop.charges().await.len()), (200, 1));

        claimed(&shop.store, "empty").await;
        shop.end_lease("empty").await;
        assert!(idempotency(&shop, "release empty --scope tenant --yes").starts_with("released"));
        assert_eq!(shop.store.lookup(&id("empty")).await.unwrap(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_releases_no_key_with_a_receipt_that_it_may_not_read() {
    for shop in Shop::servers().await {
        shop.post("k", charge_and_fail).await;
        let printed =
            idempotency(&super::sessions::clerk(&shop).await.0, "release k --scope tenant --erase-steps --yes");
        assert!(printed.contains("idempotency_keys_receipts"), "{printed}");
        assert_eq!((shop.post("k", charge).await, shop.charges().await.len()), (200, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn erasing_and_forgetting_remove_receipts_without_a_right_on_them() {
    for shop in Shop::each().await {
        let is_file = shop.url.starts_with("sqlite");
        let clerk = if is_file { shop.clone() } else { super::sessions::clerk(&shop).await.0 };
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

#[tokio::test(flavor = "multi_thread")]
async fn a_receipt_alone_makes_a_record_half_done_and_shows_which_encryption_key_may_settle_it() {
    let folder = support::sqlite::Folder::new();
    let file = folder.path().join("key");
    let shop = Shop::create(format!("sqlite:{}", folder.file().display()), folder).await;
    shop.pool.migrate_receipts().await.unwrap();
    let (store, first) = (EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [7; 32])), shop.clone());
    send(layer(store.clone()), "k", move |attempt| charge_and_fail(first.clone(), attempt)).await;
    // As after a crash that follows the commit.
    shop.pool.run("update idempotency_keys set response_body = null").await;
    let with_key = |key, command: &str| {
        fs::write(&file, [key; 32]).unwrap();
        idempotency(&shop, &format!("{command} --encryption-key 1:{}", file.display()))
    };
    assert!(idempotency(&shop, "list --half-done").ends_with(" (encrypted or unreadable)\n"));
    assert!(with_key(7, "list --half-done").ends_with(" charge\n"));
    let settle = "settle k --scope tenant --status 201 --yes";
    assert!(idempotency(&shop, settle).contains("add --encryption-key"));
    assert!(with_key(8, settle).contains("does not decrypt"));
    assert!(with_key(7, settle).starts_with("settled"));
    assert_eq!(send(layer(store), "k", async |_| ()).await, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_receipts_keep_their_names_and_can_be_read() {
    let folder = support::sqlite::Folder::new();
    let shop = Shop::create(format!("sqlite:{}", folder.file().display()), folder).await;
    shop.pool.migrate_receipts().await.unwrap();
    let store = EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [7; 32]));
    let (first, retry) = (shop.clone(), shop.clone());
    send(layer(store.clone()), "k", move |attempt| charge_and_fail(first.clone(), attempt)).await;
    let path = root().join("tests/golden/encrypted-receipt.txt");
    let golden = fs::read_to_string(path).unwrap();
    let (name_hash, receipt) = golden.trim().split_once(' ').unwrap();
    assert_eq!(shop.pool.text("select hex(name_hash) from idempotency_keys_receipts").await, name_hash);
    shop.pool.run(&format!("update idempotency_keys_receipts set receipt = x'{receipt}'")).await;
    shop.pool.run("update idempotency_keys set response_body = null").await;
    assert_eq!(send(layer(store), "k", move |attempt| charge(retry.clone(), attempt)).await, 200);
    assert_eq!(shop.charges().await, ["k"]);
}

#[ignore = "scripts/check-releases builds the release"]
#[tokio::test(flavor = "multi_thread")]
async fn a_build_of_0_1_1_keeps_receipts_in_a_takeover_and_starts_an_expired_key_without_them() {
    for shop in Shop::each().await {
        let program = env::var("TOWER_IDEMPOTENCY_RELEASES").unwrap() + "/shop-0_1_1";
        let old = Running::start(Command::new(program).args([shop.url.as_str(), "--migrate"]));
        let url = old.next_line().unwrap().replace("listening on ", "");
        let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
        let order = async |ending| {
            let request = Request::post(&url).header("idempotency-key", "k").header("x-ending", ending);
            Http::new(Version::Http2).send(request.body(String::new().into()).unwrap()).await.unwrap();
            let record = shop.store.lookup(&id).await.unwrap().unwrap();
            (record.attempt, shop.store.receipts(&id, record.token).await.unwrap())
        };
        assert_eq!(order("interrupted").await, (1, Some(Vec::new())));
        let (token, mut tx) = (shop.store.lookup(&id).await.unwrap().unwrap().token, shop.begin("k").await.unwrap());
        tx.execute(shop.store.receipt_statement(&id, token, &"ab".repeat(16), &answer("7")).unwrap()).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(order("interrupted").await, (2, Some(vec![answer("7")])));
        shop.pool.run("update idempotency_keys set expires_at = created_at").await;
        assert_eq!(order("interrupted").await, (1, Some(Vec::new())));
        assert_eq!(order("paid").await, (2, None));
    }
}
