//! On a server without XA transactions, such as a Galera node, `commit` uses an ordinary transaction.
use std::sync::Arc;

use sqlx::mysql::MySqlPoolOptions;
use support::{mysql::Server, proxy::Proxy, sockets::PATIENCE};
use tower_idempotency::MySqlStore;

use super::app::{CommitShop, Do::*, fail};

const XA_START: &str = "xa start 'tower-idempotency ";
const NO_XA: &str = "set @a = no_xa(), @b = '    ";

#[tokio::test]
async fn without_xa_a_commit_applies_once_and_a_business_error_or_a_failure_rolls_back() {
    let database = Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    proxy.rewrite(XA_START, NO_XA);
    let options = MySqlStore::options(database.url()).unwrap().port(proxy.port());
    let other = database.pool(4).await;
    let mut shop = CommitShop::with_receipts(other.clone(), other, database).await;
    shop.pool =
        Arc::new(MySqlPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect_lazy_with(options));
    shop.other
        .run(
            "create function no_xa() returns int no sql begin
                 signal sqlstate '42000' set mysql_errno = 1235; return 0;
             end",
        )
        .await;

    for _ in 0..2 {
        assert_eq!(shop.book("booked", vec![Insert("booked")]).await, 201);
    }
    assert_eq!(shop.book("refused", vec![Insert("refused"), Refuse]).await, 409);
    assert_eq!(shop.book("failed", vec![Insert("failed"), fail()]).await, 422);
    assert_eq!(shop.take_rows().await, ["booked"]);
}
