//! What the CLI does with receipts.

use std::{fs, process::Command};

use serde_json::{Value, json};
use support::{
    calls::{assert_mentions, claimed, id},
    sql::{KINDS, Kind},
    sqlite::Folder,
};
use tower_idempotency::{EncryptedStore, EncryptionKeys, Settled, Store};

use super::app::{ReceiptShop, charge, charge_and_fail, layer, send};

const SUCCESS: i32 = 0;
const STORE_FAILED: i32 = 1;
const WRONG_USAGE: i32 = 2;
const UNCHANGED: i32 = 3;

/// Checks the exit code of the CLI, and returns all that it prints.
#[track_caller]
fn idempotency(shop: &ReceiptShop, arguments: &str, code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_idempotency"));
    let output = command.env("IDEMPOTENCY_STORE", &shop.url).args(arguments.split(' ')).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{arguments}: {printed}");
    printed
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_creates_and_shows_receipts_and_never_releases_one() {
    for kind in KINDS {
        let shop = ReceiptShop::without_receipts(*kind).await;
        shop.pool.run(&idempotency(&shop, "schema --receipts", SUCCESS)).await;
        shop.pool.run("drop table idempotency_keys_receipts").await;
        assert_mentions(&idempotency(&shop, "migrate --receipts", SUCCESS), &["receipts"]);
        shop.post("k", charge_and_fail).await;
        let shown = idempotency(&shop, "show k --scope tenant", SUCCESS);
        let line = shown.lines().find(|line| line.starts_with("receipt")).expect(&shown);
        assert!(line.contains("charge") && line.contains("committed") && !line.contains("not "), "{shown}");
        let shown: Value = idempotency(&shop, "show k --scope tenant --json --body", SUCCESS).parse().unwrap();
        assert_eq!(shown["receipts"], json!([{ "name": "charge", "is_finished": true, "result": "k" }]));
        assert_mentions(&idempotency(&shop, "release k --scope tenant --erase-steps --yes", UNCHANGED), &["receipt"]);
        assert_eq!(shop.layer().release(&id("k")).await.unwrap(), Settled::HasReceipt);
        assert_eq!((shop.post("k", charge).await, shop.charges().await.len()), (200, 1));

        claimed(&shop.store, "empty").await;
        shop.end_lease("empty").await;
        let shown: Value = idempotency(&shop, "show empty --scope tenant --json", SUCCESS).parse().unwrap();
        let attempt = shown["attempt_id"].as_str().unwrap();
        idempotency(&shop, &format!("release empty --scope tenant --attempt {attempt} --yes"), SUCCESS);
        assert_eq!(shop.store.lookup(&id("empty")).await.unwrap(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_releases_no_key_with_a_receipt_that_it_may_not_read() {
    for shop in ReceiptShop::servers().await {
        shop.post("k", charge_and_fail).await;
        let shown: Value = idempotency(&shop, "show k --scope tenant --json", SUCCESS).parse().unwrap();
        let attempt = shown["attempt_id"].as_str().unwrap();
        let release = format!("release k --scope tenant --attempt {attempt} --erase-steps --yes");
        let printed = idempotency(&shop.clerk().await.0, &release, STORE_FAILED);
        assert!(printed.contains("idempotency_keys_receipts"), "{printed}");
        assert_eq!((shop.post("k", charge).await, shop.charges().await.len()), (200, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receipt_alone_makes_a_record_half_done_and_shows_which_encryption_key_may_settle_it() {
    let (shop, folder) = (ReceiptShop::on(Kind::Sqlite).await, Folder::new());
    let file = folder.path().join("key");
    let (store, first) = (EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [7; 32])), shop.clone());
    send(layer(store.clone()), "k", move |attempt| charge_and_fail(first.clone(), attempt)).await;
    // As after a crash that follows the commit.
    shop.pool.run("update idempotency_keys set response_body = null").await;
    let with_key = |key, command: &str, code| {
        fs::write(&file, [key; 32]).unwrap();
        idempotency(&shop, &format!("{command} --encryption-key 1:{}", file.display()), code)
    };
    let listed = idempotency(&shop, "list --half-done", SUCCESS);
    assert!(listed.lines().last().unwrap().contains("encrypted") && !listed.contains("charge"), "{listed}");
    assert!(with_key(7, "list --half-done", SUCCESS).ends_with(" charge\n"));
    let settle = "settle k --scope tenant --status 201 --yes";
    assert_mentions(&idempotency(&shop, settle, WRONG_USAGE), &["--encryption-key"]);
    assert_mentions(&with_key(8, settle, WRONG_USAGE), &["--encryption-key", "decrypt"]);
    with_key(7, settle, SUCCESS);
    assert_eq!(send(layer(store), "k", async |_| ()).await, 201);
}
