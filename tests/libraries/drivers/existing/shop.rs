//! The service of `examples/recipes/wallet.rs` on a database, with its gateway and a client.

use std::time::{Duration, Instant};

use axum::{Router, body::to_bytes, extract::Request};
use tokio::time::sleep;
use tower::ServiceExt;

use super::{
    AppState, PgPool, count_payments,
    gateway::{Fault, Gateway},
    payments::VALID,
    request, sqlx, start,
};

pub(super) struct WalletShop {
    pub(super) app: Router,
    pub(super) pool: PgPool,
    pub(super) url: String,
    pub(super) gateway: Gateway,
}

pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) is_replay: bool,
    pub(super) body: String,
}

impl WalletShop {
    pub(super) async fn open(pool: &PgPool, url: &str) -> Self {
        let mut shop = Self { app: Router::new(), pool: pool.clone(), url: url.into(), gateway: Gateway::default() };
        shop.restart().await;
        shop.execute("delete from payments; delete from payouts; delete from charges; delete from idempotency_keys")
            .await;
        shop
    }

    pub(super) async fn restart(&mut self) {
        let state = AppState { pool: self.pool.clone(), gateway: self.gateway.clone() };
        self.app = start(state, self.url.clone()).await.unwrap();
    }

    pub(super) async fn send(&self, path: &str, key: Option<&str>, order: &str) -> Reply {
        Reply::of(self.app.clone(), path, key, order).await
    }

    pub(super) async fn pay(&self, key: &str, order: &str) -> Reply {
        self.send("/payments", Some(key), order).await
    }

    pub(super) async fn pay_during(&self, fault: Fault, key: Option<&str>, order: &str) -> u16 {
        self.gateway.ledger().fault = Some(fault);
        let reply = self.send("/payments", key, order).await;
        self.gateway.ledger().fault = None;
        reply.status
    }

    /// Sends a valid order while the table rejects each row.
    pub(super) async fn without_inserts(&self, path: &str, key: Option<&str>) -> u16 {
        self.execute("alter table payments add constraint broken check (false) not valid").await;
        let reply = self.send(path, key, VALID).await;
        self.execute("alter table payments drop constraint broken").await;
        reply.status
    }

    /// Lets an hour pass, and waits until the recovery has completed each request with a key.
    pub(super) async fn recover(&mut self) {
        self.recover_all("idempotency_keys where status = 'STARTED' and idempotency_key not like 'keyless-%'").await;
    }

    /// Lets an hour pass, and waits until the recovery has left none of these rows.
    pub(super) async fn recover_all(&mut self, rows: &str) {
        self.execute("update idempotency_keys set lease_until = now() - interval '1 hour'").await;
        // The first request of an instance starts its recovery scan.
        self.restart().await;
        assert_eq!(self.pay("first", "{}").await.status, 422);
        let deadline = Instant::now() + Duration::from_secs(120);
        while self.count(rows).await > 0 {
            assert!(Instant::now() < deadline, "the recovery has left a request unfinished");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Checks that the gateway has so many charges, that each has one row, and that no key is left open.
    pub(super) async fn assert_paid(&self, expected: usize) {
        let charges = self.gateway.charges();
        assert_eq!((charges.len(), self.count("payments").await), (expected, expected));
        for reference in charges {
            assert_eq!(count_payments(&self.pool, &reference).await, 1);
        }
        assert_eq!(self.count("idempotency_keys where status = 'STARTED'").await, 0);
    }

    pub(super) async fn count(&self, rows: &str) -> usize {
        let count = format!("select count(*) from {rows}");
        sqlx::query_scalar::<_, i64>(&count).fetch_one(&self.pool).await.unwrap().try_into().unwrap()
    }

    pub(super) async fn execute(&self, statements: &str) {
        sqlx::raw_sql(statements).execute(&self.pool).await.unwrap();
    }
}

impl Reply {
    pub(super) async fn of(app: Router, path: &str, key: Option<&str>, order: &str) -> Self {
        Self::to(app, request(path, key, order)).await
    }

    pub(super) async fn to(app: Router, request: Request) -> Self {
        let (head, body) = app.oneshot(request).await.unwrap().into_parts();
        let body = String::from_utf8(to_bytes(body, 1000).await.unwrap().into()).unwrap();
        Self { status: head.status.as_u16(), is_replay: head.headers.contains_key("idempotent-replayed"), body }
    }
}
