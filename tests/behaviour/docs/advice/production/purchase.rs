//! The page's handler that decides a price, charges and commits, behind the page's layer and quota on PostgreSQL.

use axum::{
    Extension,
    extract::Request,
    middleware::{Next, from_fn},
    response::IntoResponse,
};
use sqlx::PgPool;
use support::{log::Log, postgres, prelude::*, sql::SqlPool};
use tower_idempotency::PostgresStore;

use super::{
    super::{
        payments::fake::{FakeGateway, Fault},
        quotas::{Quota, check_quota},
    },
    buy::{self, buy},
    layer, send,
};

/// These numbers are too long to occur in a record by chance.
const PRICE: &str = "1999199919";
const SALE: &str = "7007007007";

/// The database and the gateway behind the page's handler.
struct PurchaseShop {
    pool: PgPool,
    store: PostgresStore,
    gateway: FakeGateway,
}

impl PurchaseShop {
    async fn open() -> Self {
        let pool = postgres::schema().await.pool(4).await;
        pool.run(&format!(
            "create table items as select 1::bigint as id, {PRICE}::bigint as cents;
            create table sales (id bigint generated always as identity (start {SALE}), charge text, cents bigint)"
        ))
        .await;
        let store = PostgresStore::new(pool.clone());
        store.migrate_receipts().await.unwrap();
        Self { pool, store, gateway: FakeGateway::start().await }
    }

    fn routes(&self) -> Router {
        Router::new().route("/v1/purchases", post(buy)).with_state(self.state())
    }

    fn state(&self) -> buy::Shop {
        buy::Shop { pool: self.pool.clone(), gateway: self.gateway.client() }
    }

    /// Returns the page's own router, beside a plain route as in the page's `app`.
    fn printed(&self, recover_after: Duration) -> Router {
        let users = layer(self.store.clone()).scope(|_| Some("user/7".into()));
        let users = users.store_timeout(PATIENCE).recover_after(recover_after);
        let notes = Router::new().route("/v1/notes", post(async || ())).route_layer(users.clone());
        notes.merge(buy::routes(users, self.state()))
    }

    fn guard(&self, routes: Router) -> Router {
        guard_with(layer(self.store.clone()), routes)
    }

    async fn sales(&self) -> Vec<String> {
        self.pool.column("select cents::text from sales", 0).await
    }
}

fn guard_with(layer: IdempotencyLayer<impl Store>, routes: Router) -> Router {
    routes.route_layer(layer.scope(|_| Some("user/7".into())).resumable().store_timeout(PATIENCE))
}

/// Interrupts each run after the handler has committed.
fn interrupted(routes: Router) -> Router {
    routes.route_layer(axum::middleware::map_response(async |_: axum::response::Response| StatusCode::BAD_GATEWAY))
}

async fn purchase(app: &Router, key: &str, card: &str) -> Answer {
    send(app, "POST /v1/purchases", "", key, &format!(r#"{{"item": 1, "card": "{card}"}}"#)).await
}

#[tokio::test]
async fn after_a_lost_reply_a_retry_books_one_charge_at_the_first_price() {
    for change in ["update items set cents = 1", "delete from items"] {
        let shop = PurchaseShop::open().await;
        let app = shop.printed(PATIENCE);
        shop.gateway.fail_next(Fault::LoseReply);
        assert_eq!(purchase(&app, "k", "visa").await.status, 503);
        shop.pool.run(change).await;
        assert_eq!(purchase(&app, "k", "visa").await.status, 201);
        assert_eq!(shop.gateway.charged(), [format!("visa {PRICE}")]);
        assert_eq!(shop.sales().await, [PRICE]);
    }
}

#[tokio::test]
async fn after_an_interruption_behind_the_commit_a_retry_neither_calls_nor_books_again() {
    let shop = PurchaseShop::open().await;
    assert_eq!(purchase(&shop.guard(interrupted(shop.routes())), "k", "visa").await.status, 502);
    assert_eq!(purchase(&shop.guard(shop.routes()), "k", "visa").await.text(), SALE);
    assert_eq!(shop.gateway.calls("visa"), 1);
    assert_eq!(shop.sales().await, [PRICE]);
}

/// After a 400, the client would pay again under a new key.
#[tokio::test]
async fn the_rejected_repeat_of_a_charge_gets_the_handlers_503_in_a_rerun_and_without_a_record() {
    let shop = PurchaseShop::open().await;
    let store = Arc::new(Faulty::new(shop.store.clone()));
    let app = guard_with(layer(Arc::clone(&store)).on_outage(OnOutage::Proceed), shop.routes());
    shop.gateway.fail_next(Fault::LoseReply);
    assert_eq!(purchase(&app, "k", "fickle").await.status, 503);

    let rerun = purchase(&app, "k", "fickle").await;
    assert_eq!((rerun.status.as_u16(), rerun.text()), (503, ""), "the layer has had to withhold a response");
    store.fail_next(Operation::Claim, tower_idempotency::testing::Fault::BeforeEffect);
    assert_eq!(purchase(&app, "k", "fickle").await.status, 503);
    assert_eq!(shop.gateway.charged(), [format!("fickle {PRICE}")]);
}

#[tokio::test]
async fn a_charged_purchase_is_booked_although_another_one_has_used_up_the_quota() {
    let shop = PurchaseShop::open().await;
    let quota = Quota { credits: 1, spent: Runs::default() };
    let app = shop.guard(shop.routes().route_layer(from_fn(check_quota))).layer(Extension(quota));
    shop.pool.run("alter table sales add constraint outage check (false)").await;
    assert_eq!(purchase(&app, "charged", "visa").await.status, 503);
    shop.pool.run("alter table sales drop constraint outage").await;
    assert_eq!(purchase(&app, "other", "amex").await.status, 201);
    assert_eq!(purchase(&app, "new", "diners").await.status, 402);

    assert_eq!(purchase(&app, "charged", "visa").await.status, 201);
    assert_eq!(shop.gateway.charged(), [format!("visa {PRICE}"), format!("amex {PRICE}")]);
    assert_eq!(shop.sales().await, [PRICE; 2]);
}

/// Makes ten purchases during a gateway outage, and retries each afterwards. Returns how many cards are charged.
async fn charges_after_an_outage(shop: &PurchaseShop, app: &Router) -> usize {
    let cards = Vec::from_iter((0..10).map(|number| format!("visa-{number}")));
    for card in &cards {
        shop.gateway.fail_all(card, Fault::LoseRequest);
        assert!(!purchase(app, card, card).await.status.is_success());
    }
    shop.gateway.heal();
    for card in &cards {
        purchase(app, card, card).await;
    }
    shop.gateway.charged().len()
}

#[tokio::test]
async fn reruns_exceed_the_printed_quota() {
    let shop = PurchaseShop::open().await;
    let quota = Quota { credits: 3, spent: Runs::default() };
    let app = shop.guard(shop.routes().route_layer(from_fn(check_quota))).layer(Extension(quota));
    assert_eq!(charges_after_an_outage(&shop, &app).await, 10);
}

#[tokio::test]
async fn reruns_do_not_exceed_a_quota_in_a_commit() {
    async fn take_credit(
        Extension(pool): Extension<PgPool>,
        attempt: Attempt,
        request: Request,
        next: Next,
    ) -> axum::response::Response {
        let taken = attempt.commit("credit", &pool, async |tx| {
            let take = sqlx::query("update quotas set credits = credits - 1 where credits > 0").execute(tx).await?;
            Ok::<_, sqlx::Error>(if take.rows_affected() == 0 { Err(()) } else { Ok(()) })
        });
        match taken.await.unwrap() {
            Ok(()) => next.run(request).await,
            Err(()) => StatusCode::PAYMENT_REQUIRED.into_response(),
        }
    }

    let shop = PurchaseShop::open().await;
    shop.pool.run("create table quotas as select 3 as credits").await;
    let app = shop.guard(shop.routes().route_layer(from_fn(take_credit))).layer(Extension(shop.pool.clone()));
    assert_eq!(charges_after_an_outage(&shop, &app).await, 3);
    assert_eq!(shop.sales().await, [PRICE; 3]);
}

#[tokio::test]
async fn the_recovery_books_a_charge_that_nobody_retries_and_a_late_retry_gets_its_response() {
    let shop = PurchaseShop::open().await;
    let app = shop.printed(Duration::from_millis(100));
    shop.gateway.fail_next(Fault::LoseReply);
    assert_eq!(purchase(&app, "k", "visa").await.status, 503);
    eventually_asked(async || !shop.sales().await.is_empty()).await;

    let late = purchase(&app, "k", "visa").await;
    assert_eq!((late.status.as_u16(), late.text(), late.is_replay()), (201, SALE, true));
    assert_eq!(shop.gateway.charged(), [format!("visa {PRICE}")]);
    assert_eq!(shop.sales().await, [PRICE]);
}

#[tokio::test]
async fn without_the_recovery_a_charge_that_nobody_retries_is_reported_as_stuck() {
    let shop = PurchaseShop::open().await;
    let (log, _guard) = Log::start();
    let app = guard_with(layer(shop.store.clone()).recover_after(Duration::from_millis(100)), shop.routes());
    shop.gateway.fail_next(Fault::LoseReply);
    assert_eq!(purchase(&app, "k", "visa").await.status, 503);
    eventually(|| !log.events("key_stuck", &["no-recovery"]).is_empty()).await;
}

#[tokio::test]
async fn the_encrypted_store_hides_decisions_step_results_and_receipts() {
    for is_encrypted in [false, true] {
        let shop = PurchaseShop::open().await;
        let routes = interrupted(shop.routes());
        let app = match is_encrypted {
            true => shop.guard(routes),
            false => guard_with(IdempotencyLayer::new(shop.store.clone()), routes),
        };
        assert_eq!(purchase(&app, "k", "visa").await.status, 502);

        let rows = "select r::text from idempotency_keys r union all select r::text from idempotency_keys_receipts r";
        let rows = shop.pool.column(rows, 0).await;
        assert_eq!(rows.len(), 2);
        for secret in [PRICE, &shop.gateway.ledger().charges[0].id, SALE] {
            let is_readable = rows.iter().any(|row| row.contains(secret) || row.contains(&hex::encode(secret)));
            assert_eq!(is_readable, !is_encrypted, "{secret} in {rows:?}");
        }
    }
}
