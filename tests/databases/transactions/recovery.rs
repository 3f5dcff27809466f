//! A `recover` function whose statement has failed, so that PostgreSQL has rolled back all its writes.

use std::time::Duration;

use http::{Extensions, Response, StatusCode};
use support::{
    calls::{id, until},
    sockets::{PATIENCE, Runs},
    sql::{Home, Kind},
};
use tower_idempotency::{Attempt, IdempotencyLayer, KeyStatus};

use crate::request::send;

#[tokio::test]
async fn after_a_failed_statement_the_error_of_a_recovery_is_stored_but_not_its_success() {
    for status in [399, 400] {
        let home = Home::on(Kind::Postgres).await;
        let pool = home.pool(4).await;
        let store = pool.store();
        store.migrate().await.unwrap();
        let recoveries = Runs::default();
        let own = recoveries.clone();
        let layer = IdempotencyLayer::transactional(store).scope(|_| Some("tenant".into())).store_timeout(PATIENCE);
        let layer = layer.recover_after(Duration::from_millis(100)).recover("orders", async move |attempt| {
            attempt.step_result::<()>("charge").await?;
            let mut extensions = Extensions::new();
            extensions.insert(attempt);
            pool.write(&extensions, "select 1 / 0").await.unwrap_err();
            own.count();
            Ok(Response::builder().status(status).body("".into())?)
        });
        let charge = async |attempt: Attempt| {
            attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
            StatusCode::SERVICE_UNAVAILABLE
        };
        assert_eq!(send(layer.clone(), "k", charge).await, 503);

        recoveries.reach(1).await;
        let ended =
            async || Some(layer.status(&id("k")).await.unwrap()).filter(|key| !matches!(key, KeyStatus::Running));
        assert_eq!(matches!(until("the recovery ends", ended).await, KeyStatus::Interrupted), status < 400);
    }
}
