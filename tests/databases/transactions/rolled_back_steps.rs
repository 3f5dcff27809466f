//! A step whose writes were rolled back with the run's transaction may still have called another service.

use http::{Extensions, StatusCode};
use support::{calls::id, sockets::PATIENCE, sql::Home};
use tower_idempotency::{Attempt, IdempotencyLayer, KeyStatus};

use crate::request::send;

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_releases_the_key_only_if_the_write_was_made_outside_of_a_step() {
    for home in Home::each().await {
        let pool = home.pool(4).await;
        pool.store().migrate().await.unwrap();
        pool.run("create table charges (name varchar(100))").await;
        let layer = IdempotencyLayer::transactional(pool.store()).scope(|_| Some("tenant".into()));
        let layer = layer.store_timeout(PATIENCE);
        for (key, is_in_step) in [("step", true), ("no-step", false)] {
            let pool = pool.clone();
            let handler = async move |attempt: Attempt| {
                let mut extensions = Extensions::new();
                extensions.insert(attempt.clone());
                let write = pool.write(&extensions, "insert into charges (name) values ('k')");
                if is_in_step {
                    attempt.step("book", |_| write).await.unwrap()
                } else {
                    write.await.unwrap()
                }
                StatusCode::SERVICE_UNAVAILABLE
            };
            assert_eq!(send(layer.clone(), key, handler).await, 503);
            let status = layer.status(&id(key)).await.unwrap();
            assert!(
                matches!((is_in_step, &status), (true, KeyStatus::Interrupted) | (false, KeyStatus::Unknown)),
                "{status:?}"
            );
        }
    }
}
