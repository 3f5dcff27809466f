//! Tests the payout of `examples/recipes/wallet.rs`. Each wallet starts with 100 cents, and each payout asks for all of
//! them.

use axum::extract::Request;
use futures_util::future::join_all;
use tower_idempotency::{
    PostgresStore,
    testing::crash::{self, AsyncTrial, Process},
};

use super::{
    AppState, PgPool, app, balance_and_sent, credit_wallet,
    gateway::Fault,
    new_customer, payout, request,
    shop::{Reply, WalletShop},
};

/// The balance and the cents sent, after a payout and without one.
const PAID: (i64, i64) = (0, 100);
const UNPAID: (i64, i64) = (100, 0);

pub(super) async fn check(shop: impl AsyncFn() -> WalletShop) {
    a_pending_transfer_counts_as_sent(shop().await).await;
    many_keys_for_one_balance_send_one_payout(shop().await).await;
    a_new_key_after_a_503_does_not_overdraw_the_wallet(shop().await).await;
    a_rejected_payout_is_credited_once(shop().await).await;
    a_rejection_after_a_lost_reply_credits_nothing(shop().await).await;
    a_transfer_that_fails_later_is_credited_once_by_the_webhook_and_the_retry(shop().await).await;
    the_recovery_makes_a_credit_that_has_failed(shop().await).await;
    a_payout_without_a_key_debits_nothing(shop().await).await;
    a_retry_after_the_retention_is_not_debited_without_a_transfer(shop().await).await;
    for (fault, status, expected) in [(None, 200, PAID), (Some(Fault::Blocked), 400, UNPAID)] {
        no_crash_repeats_or_loses_a_debit_a_transfer_or_a_credit(shop().await, fault, status, expected).await;
    }
    the_recovery_sends_each_debit_that_a_crash_has_left(shop().await).await;
}

async fn a_pending_transfer_counts_as_sent(shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    let first = shop.pay_out(customer, "k").await;
    let retry = shop.pay_out(customer, "k").await;
    assert_eq!((first.status, retry.is_replay, retry.body), (200, true, first.body));
    assert_eq!(shop.books(customer).await, PAID);
}

async fn many_keys_for_one_balance_send_one_payout(shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    let replies = join_all(["a", "b", "c", "d"].map(|key| shop.pay_out(customer, key))).await;
    let mut statuses = Vec::from_iter(replies.iter().map(|reply| reply.status));
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 422, 422, 422]);
    assert_eq!(shop.books(customer).await, PAID);
}

async fn a_new_key_after_a_503_does_not_overdraw_the_wallet(mut shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    assert_eq!(shop.pay_out_during(Fault::Down, customer, "first-key").await, 503);
    assert_eq!(shop.pay_out(customer, "new-key").await.status, 422);
    assert_eq!(shop.books(customer).await, (0, 0));
    shop.recover().await;
    assert_eq!(shop.books(customer).await, PAID);
    let late = shop.pay_out(customer, "first-key").await;
    assert_eq!((late.status, late.is_replay), (200, true));
}

async fn a_rejected_payout_is_credited_once(shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    assert_eq!(shop.pay_out_during(Fault::Blocked, customer, "k").await, 400);
    let retry = shop.pay_out(customer, "k").await;
    assert_eq!((retry.status, retry.is_replay, shop.books(customer).await), (400, true, UNPAID));
    assert_eq!((shop.pay_out(customer, "new").await.status, shop.books(customer).await), (200, PAID));
}

async fn a_rejection_after_a_lost_reply_credits_nothing(shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    for (fault, status) in
        [(Fault::LostReply, 502), (Fault::LaggingLookup, 502), (Fault::Suspended, 502), (Fault::Blocked, 200)]
    {
        assert_eq!((shop.pay_out_during(fault, customer, "k").await, shop.books(customer).await), (status, PAID));
    }
}

async fn a_transfer_that_fails_later_is_credited_once_by_the_webhook_and_the_retry(shop: WalletShop) {
    // Only a retry after a lost reply learns of the failure. Any other retry gets the stored 200.
    for (fault, end, retry) in
        [(None, "failed", 200), (Some(Fault::LostReply), "failed", 400), (Some(Fault::LostReply), "reversed", 400)]
    {
        let customer = new_customer(&shop.pool).await;
        shop.gateway.ledger().fault = fault;
        shop.pay_out(customer, "k").await;
        shop.gateway.ledger().fault = None;
        assert_eq!(shop.books(customer).await, PAID);
        let reference = shop.gateway.end_newest(end);
        let webhook = async || credit_wallet(&mut shop.pool.acquire().await.unwrap(), &reference).await.unwrap();
        webhook().await;
        assert_eq!(shop.books(customer).await, UNPAID);
        assert_eq!(shop.pay_out(customer, "k").await.status, retry);
        webhook().await;
        assert_eq!(shop.books(customer).await, UNPAID);
    }
}

async fn the_recovery_makes_a_credit_that_has_failed(mut shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    shop.execute("alter table payouts add constraint broken check (not has_failed)").await;
    assert_eq!(shop.pay_out_during(Fault::Blocked, customer, "k").await, 500);
    shop.execute("alter table payouts drop constraint broken").await;
    assert_eq!(shop.books(customer).await, (0, 0));
    shop.recover().await;
    assert_eq!((shop.pay_out(customer, "k").await.status, shop.books(customer).await), (400, UNPAID));
}

async fn a_payout_without_a_key_debits_nothing(shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    let reply = Reply::to(shop.app.clone(), payout_request(customer, None)).await;
    assert_eq!((reply.status, shop.books(customer).await), (400, UNPAID));
}

async fn a_retry_after_the_retention_is_not_debited_without_a_transfer(shop: WalletShop) {
    let customer = new_customer(&shop.pool).await;
    assert_eq!(shop.pay_out(customer, "k").await.status, 200);
    shop.execute("update idempotency_keys set expires_at = now()").await;
    shop.execute(&format!("update wallets set cents = 100 where customer = {customer}")).await;
    assert_eq!((shop.pay_out(customer, "k").await.status, shop.books(customer).await), (200, (0, 200)));
}

async fn no_crash_repeats_or_loses_a_debit_a_transfer_or_a_credit(
    shop: WalletShop,
    fault: Option<Fault>,
    status: u16,
    expected: (i64, i64),
) {
    shop.gateway.ledger().fault = fault;
    let report = crash::test_async(async |process| {
        let customer = new_customer(&shop.pool).await;
        shop.trial(process, customer, status, move |books| assert_eq!(books, expected))
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
}

async fn the_recovery_sends_each_debit_that_a_crash_has_left(mut shop: WalletShop) {
    let mut customers = Vec::new();
    let report = crash::test_async(async |process| {
        let customer = new_customer(&shop.pool).await;
        customers.push(customer);
        let check = |books| assert!([UNPAID, (0, 0), PAID].contains(&books), "{books:?}");
        // The client gives up after the crash.
        shop.trial(process, customer, 200, check).retry_with(async || true)
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
    let all_books = async |shop: &WalletShop| join_all(customers.iter().map(|customer| shop.books(*customer))).await;
    assert!(all_books(&shop).await.contains(&(0, 0)), "no crash came between a debit and its transfer");
    shop.recover_all("idempotency_keys join payouts on scope = customer::text where status = 'STARTED'").await;
    let books = all_books(&shop).await;
    assert!(books.iter().all(|books| [UNPAID, PAID].contains(books)), "{books:?}");
}

fn payout_request(customer: i64, key: Option<&str>) -> Request {
    let mut request = request("/payouts", key, &payout(customer));
    request.extensions_mut().insert(customer);
    request
}

impl WalletShop {
    async fn pay_out(&self, customer: i64, key: &str) -> Reply {
        Reply::to(self.app.clone(), payout_request(customer, Some(key))).await
    }

    async fn pay_out_during(&self, fault: Fault, customer: i64, key: &str) -> u16 {
        self.gateway.ledger().fault = Some(fault);
        let reply = self.pay_out(customer, key).await;
        self.gateway.ledger().fault = None;
        reply.status
    }

    pub(super) async fn books(&self, customer: i64) -> (i64, i64) {
        balance_and_sent(&self.pool, &self.gateway, customer).await
    }

    /// Returns a crash trial of one payout, whose client accepts only this status.
    fn trial(&self, process: Process, customer: i64, status: u16, check: impl Fn((i64, i64)) + 'static) -> AsyncTrial {
        let url = self.url.clone();
        let gateway = self.gateway.clone();
        let send = async move || {
            let store = process.watch(PostgresStore::connect(&url).await.unwrap());
            let state = AppState { pool: PgPool::connect_lazy(&url).unwrap(), gateway };
            let app = app(state.clone(), super::layer(&state, store));
            Reply::to(app, payout_request(customer, Some("k"))).await.status == status
        };
        let pool = self.pool.clone();
        let gateway = self.gateway.clone();
        AsyncTrial::new(move || send.clone()(), async move || check(balance_and_sent(&pool, &gateway, customer).await))
    }
}
