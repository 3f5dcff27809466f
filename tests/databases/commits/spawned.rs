//! A commit in a task that outlives its handler.

use std::sync::Arc;

use http::StatusCode;
use support::sockets::PATIENCE;
use tokio::{
    sync::{Notify, mpsc::unbounded_channel},
    time::timeout,
};
use tower_idempotency::{Attempt, StepError};

use super::app::{CommitShop, call};

#[tokio::test]
async fn a_transaction_whose_work_returns_after_the_run_has_ended_is_rolled_back() {
    let database = support::postgres::schema().await;
    let pool = database.pool(1).await;
    let shop = CommitShop::with_receipts(pool.clone(), database.pool(4).await, database).await;
    let has_responded = Arc::new(Notify::new());
    let may_return = Arc::clone(&has_responded);
    let (results, mut result) = unbounded_channel();
    let handler = async move |_, attempt: Attempt| {
        // After a side effect, the record keeps its fencing token, so the store would accept the receipt.
        call(&attempt, "charge").await.unwrap();
        let (has_written, written) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let book = attempt.commit("book", &pool, async move |tx| {
                sqlx::raw_sql("insert into writes values ('seat')").execute(tx).await?;
                has_written.send(()).unwrap();
                may_return.notified().await;
                Ok::<_, sqlx::Error>(())
            });
            results.send(book.await)
        });
        written.await.unwrap();
        StatusCode::BAD_GATEWAY
    };
    assert_eq!(shop.post("k", handler).await, 502);
    has_responded.notify_one();
    let result = timeout(PATIENCE, result.recv()).await.unwrap();
    assert!(matches!(result, Some(Err(StepError::Lost))), "{result:?}");
    assert_eq!(shop.take_rows().await, [""; 0]);
}
