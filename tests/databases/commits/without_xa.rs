//! On a server without XA transactions, such as a Galera node, `commit` uses an ordinary transaction.
use std::sync::Arc;

use sqlx::mysql::MySqlPoolOptions;
use support::{mysql::Server, sockets::PATIENCE};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
};
use tower_idempotency::MySqlStore;

use super::app::{Do::*, Shop, fail};

const XA_START: &[u8; 28] = b"xa start 'tower-idempotency ";
const NO_XA: &[u8; 28] = b"set @a = no_xa(), @b = '    ";

/// Returns the port of a proxy that calls the function `no_xa` in place of each `xa start`.
async fn without_xa(server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            client.set_nodelay(true).unwrap();
            let (mut requests, mut to_client) = client.into_split();
            let (mut replies, mut to_server) = TcpStream::connect(("127.0.0.1", server)).await.unwrap().into_split();
            tokio::spawn(async move { copy(&mut replies, &mut to_client).await });
            tokio::spawn(async move {
                let mut bytes = vec![0; 1 << 16];
                while let Ok(length @ 1..) = requests.read(&mut bytes).await {
                    if let Some(at) = bytes[..length].windows(XA_START.len()).position(|part| part == XA_START) {
                        bytes[at..][..NO_XA.len()].copy_from_slice(NO_XA);
                    }
                    let _ = to_server.write_all(&bytes[..length]).await;
                }
            });
        }
    });
    port
}

#[tokio::test]
async fn without_xa_a_commit_applies_once_and_a_business_error_or_a_failure_rolls_back() {
    let database = Server::shared().database().await;
    let options = MySqlStore::options(database.url()).unwrap().port(without_xa(database.port).await);
    let other = database.pool(4).await;
    let mut shop = Shop::with_receipts(other.clone(), other, database).await;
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
