//! Tests each handler of `examples/recipes/wallet.rs` that calls a gateway, under the failures that it is designed for.

use tower_idempotency::{
    Once, PostgresStore,
    testing::crash::{self, AsyncTrial},
};

use super::{
    AppState, PgPool, TABLES, count_payments,
    gateway::{Fault, Gateway},
    insert_payment, no_crash_charges_twice_or_loses_a_payment, payouts, runbook,
    shop::{Reply, WalletShop},
    sqlx, transaction,
};

pub const VALID: &str = r#"{"email":"anna@example.com","cents":100}"#;
const INVALID: &str = r#"{"email":"anna","cents":100}"#;
const DECLINED: &str = r#"{"email":"anna@example.com","cents":5000}"#;

/// Runs each case on empty tables.
pub async fn check(url: &str) {
    let pool = PgPool::connect(url).await.unwrap();
    sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();
    let shop = async || WalletShop::open(&pool, url).await;
    a_retry_after_a_lost_reply_finds_the_charge(shop().await).await;
    a_rejection_after_a_lost_reply_does_not_hide_the_charge(shop().await).await;
    no_response_is_stored_while_the_lookup_leaves_the_charge_in_doubt(shop().await).await;
    a_decline_is_stored_even_after_a_lost_reply(shop().await).await;
    a_charge_with_the_status_200_counts_only_if_it_has_succeeded(shop().await).await;
    an_invalid_email_is_stored_and_the_corrected_request_needs_a_new_key(shop().await).await;
    a_retry_after_a_failed_insert_does_not_call_the_gateway(shop().await).await;
    a_retry_after_the_retention_gets_the_first_payment(shop().await).await;
    the_recovery_ends_each_request_that_nobody_retries(shop().await).await;
    a_request_without_a_key_is_charged_again_and_never_recovered(shop().await).await;
    one_key_survives_all_failures_in_a_row(shop().await).await;
    a_failed_checkout_leaves_nothing_to_recover(shop().await).await;
    after_any_crash_the_client_gets_the_only_checkout_that_has_a_row(shop().await).await;
    a_savepoint_keeps_a_write_optional(&pool, url).await;
    payouts::check(shop).await;
    runbook::check(shop).await;
    no_crash_charges_twice_or_loses_a_payment(pool).await;
}

async fn a_retry_after_a_lost_reply_finds_the_charge(shop: WalletShop) {
    assert_eq!(shop.pay_during(Fault::LostReply, Some("k"), VALID).await, 502);
    let (retry, replay) = (shop.pay("k", VALID).await, shop.pay("k", VALID).await);
    assert_eq!((retry.status, retry.is_replay, replay.is_replay, &replay.body), (200, false, true, &retry.body));
    shop.assert_paid(1).await;
}

async fn a_rejection_after_a_lost_reply_does_not_hide_the_charge(shop: WalletShop) {
    assert_eq!(shop.pay_during(Fault::LostReply, Some("k"), VALID).await, 502);
    assert_eq!(shop.pay_during(Fault::Blocked, Some("k"), VALID).await, 200);
    shop.assert_paid(1).await;
}

async fn no_response_is_stored_while_the_lookup_leaves_the_charge_in_doubt(shop: WalletShop) {
    for fault in [Fault::LostReply, Fault::LaggingLookup, Fault::Pending, Fault::Suspended] {
        assert_eq!(shop.pay_during(fault, Some("k"), VALID).await, 502);
    }
    assert_eq!(shop.pay("k", VALID).await.status, 200);
    shop.assert_paid(1).await;
}

async fn a_decline_is_stored_even_after_a_lost_reply(shop: WalletShop) {
    assert_eq!(shop.pay_during(Fault::LostReply, Some("lost"), DECLINED).await, 502);
    for key in ["lost", "new"] {
        let reply = shop.pay(key, DECLINED).await;
        assert_eq!((reply.status, &*reply.body), (400, "Declined"));
    }
    shop.assert_paid(0).await;
}

async fn a_charge_with_the_status_200_counts_only_if_it_has_succeeded(shop: WalletShop) {
    assert_eq!(shop.pay_during(Fault::DeclineWith200, Some("declined"), DECLINED).await, 400);
    assert_eq!(shop.pay_during(Fault::Pending, Some("pending"), VALID).await, 502);
    assert_eq!(shop.count("payments").await, 0);
    assert_eq!(shop.pay("pending", VALID).await.status, 200);
    shop.assert_paid(1).await;
}

async fn an_invalid_email_is_stored_and_the_corrected_request_needs_a_new_key(shop: WalletShop) {
    for is_replay in [false, true] {
        let reply = shop.pay("k", INVALID).await;
        assert_eq!((reply.status, &*reply.body, reply.is_replay), (400, "Invalid email address", is_replay));
    }
    shop.assert_paid(0).await;
    assert!(shop.pay("k", VALID).await.body.contains("key-reused"));
    assert_eq!(shop.pay("corrected", VALID).await.status, 200);
    shop.assert_paid(1).await;
}

async fn a_retry_after_a_failed_insert_does_not_call_the_gateway(shop: WalletShop) {
    assert_eq!(shop.without_inserts("/payments", Some("k")).await, 500);
    assert_eq!(shop.pay("k", VALID).await.status, 200);
    assert_eq!(shop.gateway.ledger().calls, 1);
    shop.assert_paid(1).await;
}

async fn a_retry_after_the_retention_gets_the_first_payment(shop: WalletShop) {
    let first = shop.pay("k", VALID).await;
    shop.execute("update idempotency_keys set expires_at = now()").await;
    let late = shop.pay("k", VALID).await;
    assert_eq!((late.status, late.is_replay, late.body), (200, false, first.body));
    shop.assert_paid(1).await;
}

async fn the_recovery_ends_each_request_that_nobody_retries(mut shop: WalletShop) {
    assert_eq!(shop.pay_during(Fault::LostReply, Some("lost"), VALID).await, 502);
    assert_eq!(shop.pay_during(Fault::LostReply, Some("invalid"), INVALID).await, 502);
    assert_eq!(shop.without_inserts("/payments", Some("not-inserted")).await, 500);
    shop.recover().await;
    shop.assert_paid(2).await;
    for (key, order, status) in [("lost", VALID, 200), ("invalid", INVALID, 400), ("not-inserted", VALID, 200)] {
        let late = shop.pay(key, order).await;
        assert_eq!((late.status, late.is_replay), (status, true), "{key}");
    }
}

async fn a_request_without_a_key_is_charged_again_and_never_recovered(mut shop: WalletShop) {
    assert_eq!(shop.pay_during(Fault::LostReply, None, VALID).await, 502);
    assert_eq!(shop.send("/payments", None, VALID).await.status, 200);
    let first = shop.gateway.charges().remove(0);
    // The requests with keys show that two recovery scans have read the store.
    for key in ["a", "b"] {
        assert_eq!(shop.pay_during(Fault::LostReply, Some(key), VALID).await, 502);
        shop.recover().await;
    }
    assert_eq!((shop.gateway.charges().len(), shop.count("payments").await), (4, 3));
    assert_eq!(count_payments(&shop.pool, &first).await, 0);
    let kept = "idempotency_keys where status = 'STARTED' and attempt = 1 and expires_at > now() + interval '10 years'";
    assert_eq!(shop.count(kept).await, 1);
}

async fn one_key_survives_all_failures_in_a_row(mut shop: WalletShop) {
    for fault in [Fault::LostReply, Fault::LaggingLookup] {
        assert_eq!(shop.pay_during(fault, Some("k"), VALID).await, 502);
    }
    assert_eq!(shop.without_inserts("/payments", Some("k")).await, 500);
    assert!(shop.pay("k", DECLINED).await.body.contains("key-reused"));
    shop.recover().await;
    let late = shop.pay("k", VALID).await;
    assert_eq!((late.status, late.is_replay), (200, true));
    shop.assert_paid(1).await;
}

async fn a_failed_checkout_leaves_nothing_to_recover(shop: WalletShop) {
    for key in [Some("k"), None] {
        assert_eq!(shop.send("/checkouts", key, INVALID).await.status, 502);
        shop.gateway.ledger().fault = Some(Fault::LostReply);
        assert_eq!(shop.send("/checkouts", key, VALID).await.status, 502);
        shop.gateway.ledger().fault = None;
        assert_eq!(shop.without_inserts("/checkouts", key).await, 500);
        assert_eq!(shop.count("idempotency_keys").await, 0);
    }
    let reply = shop.send("/checkouts", Some("k"), VALID).await;
    let reference = shop.gateway.ledger().checkouts.pop().unwrap();
    assert!(reply.body.contains(&format!("/pay/{reference}")), "{}", reply.body);
    assert_eq!((count_payments(&shop.pool, &reference).await, shop.count("payments").await), (1, 1));
}

async fn after_any_crash_the_client_gets_the_only_checkout_that_has_a_row(shop: WalletShop) {
    let report = crash::test_async(async |process| {
        let (gateway, key, url) = (Gateway::default(), uuid::Uuid::new_v4().to_string(), shop.url.clone());
        let (ledger, pool, (sender, bodies)) = (gateway.clone(), shop.pool.clone(), std::sync::mpsc::channel());
        let send = async move || {
            let store = process.watch(PostgresStore::connect(&url).await.unwrap());
            let state = AppState { pool: PgPool::connect_lazy(&url).unwrap(), gateway };
            let app = super::app(state.clone(), super::layer(&state, store));
            let reply = Reply::of(app, "/checkouts", Some(&key), VALID).await;
            sender.send(reply.body).unwrap();
            reply.status == 200
        };
        AsyncTrial::new(
            move || send.clone()(),
            async move || {
                let (body, references) = (bodies.try_iter().last().unwrap(), ledger.ledger().checkouts.clone());
                assert!(body.contains("/pay/"), "{body}");
                for reference in references {
                    let is_shown = body.contains(&format!("/pay/{reference}"));
                    assert_eq!(count_payments(&pool, &reference).await, i64::from(is_shown));
                }
            },
        )
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
}

async fn a_savepoint_keeps_a_write_optional(pool: &PgPool, url: &str) {
    let once = Once::new(PostgresStore::connect(url).await.unwrap()).resumable();
    let for_work = pool.clone();
    let ran = once.key("optional", "k").run(async move |attempt| {
        let work = async |tx: &mut sqlx::PgConnection| {
            insert_payment(tx, 1, "optional").await?;
            sqlx::query("savepoint optional").execute(&mut *tx).await?;
            if sqlx::query("select 1 / 0").execute(&mut *tx).await.is_err() {
                sqlx::query("rollback to savepoint optional").execute(&mut *tx).await?;
            }
            Ok(())
        };
        transaction(&attempt, "transaction", &for_work, work).await
    });
    assert!(ran.await.is_ok());
    assert_eq!(count_payments(pool, "optional").await, 1);
}
