//! Workers that block or stop, while others use the same store.

use futures_util::future::join_all;
use tower_idempotency::PostgresStore;

use crate::{example::Database, support::*};

/// Sends payments side by side, and expects each to run.
async fn pay_many(server: &Server, name: &str) {
    let pay = async |number| server.post("/", &format!("idempotency-key: {name}-{number}\r\n{ANNA}"), "").await.status;
    assert_eq!(join_all((0..8).map(pay)).await, [200; 8]);
}

#[actix_web::test]
async fn workers_that_block_or_stop_cost_the_others_no_request() {
    let database = Database::new().await;
    let store = PostgresStore::new(database.pool.clone()).statement_time(2 * PATIENCE);
    store.migrate().await.unwrap();
    let layer = recommended(store).on_abandoned(OnAbandoned::Rerun);
    let handler = async |attempt: Attempt, gate: Data<Gate>, body: String| {
        attempt.step("reserve", async |_| io::Result::Ok(())).await?;
        if body == "block" {
            gate.count();
            while !gate.is_open() {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok::<_, Error>("paid")
    };
    let (troubled, healthy) = (guarded(&layer, handler), guarded(&layer, handler));
    pay_many(&troubled, "first").await;
    // A server passes connections to its two workers in turn.
    let mut blocked = Vec::new();
    for number in 1..=2 {
        let headers = format!("idempotency-key: {number}\r\n{ANNA}content-length: 5\r\n");
        blocked.push(troubled.begin("/", &headers, "block").await);
        troubled.gate.reached_by(number).await;
    }
    pay_many(&healthy, "while-blocked").await;
    troubled.gate.open();
    for client in blocked {
        assert_eq!(client.response().await.body, "paid");
    }
    troubled.handle.stop(false).await;
    pay_many(&healthy, "after-stop").await;
}
