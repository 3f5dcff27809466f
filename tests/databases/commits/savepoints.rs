//! Above read committed, the commit guard on PostgreSQL works with sqlx's savepoints, whatever their names are.

use std::{
    future::pending,
    pin::pin,
    sync::{Arc, Mutex},
};

use futures_util::future::select;
use sqlx::{PgPool, postgres::PgPoolOptions};
use support::{postgres, sockets::PATIENCE, sql::SqlPool};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Notify,
};
use tower_idempotency::{Attempt, Isolation, PostgresStore};

use super::app::{Do::*, Shop, fail, sql};

/// The start of a savepoint's name in the statements of sqlx. Ours are in lower case.
const OF_SQLX: &[u8; 15] = b"SAVEPOINT _sqlx";

type Replies = Arc<Mutex<String>>;

async fn relay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut edit: impl FnMut(&mut [u8])) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        edit(&mut buffer[..length]);
        let _ = to.write_all(&buffer[..length]).await;
    }
}

/// Returns a serializable shop, in which the server gets this text in place of `OF_SQLX`.
async fn shop_with(text: &'static [u8; 15]) -> (Shop, PgPool, Replies) {
    let (database, listener) = (postgres::schema().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (other, replies) = (database.pool(4).await, Replies::default());
    let options = (*other.connect_options()).clone().port(listener.local_addr().unwrap().port());
    let (port, seen) = (database.port, Arc::clone(&replies));
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let far = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            near.set_nodelay(true).and(far.set_nodelay(true)).unwrap();
            let ((from_near, to_near), (from_far, to_far)) = (near.into_split(), far.into_split());
            let seen = Arc::clone(&seen);
            tokio::spawn(relay(from_far, to_near, move |bytes| {
                seen.lock().unwrap().push_str(&String::from_utf8_lossy(bytes));
            }));
            tokio::spawn(relay(from_near, to_far, move |bytes| {
                for at in 0..bytes.len() {
                    if bytes[at..].starts_with(OF_SQLX) {
                        bytes[at..][..text.len()].copy_from_slice(text);
                    }
                }
            }));
        }
    });
    let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect_lazy_with(options);
    let mut shop = Shop::with_receipts(pool.clone(), other.clone(), database).await;
    shop.store = Arc::new(PostgresStore::new(other).isolation(Isolation::Serializable));
    (shop, pool, replies)
}

#[tokio::test]
async fn if_sqlx_renames_its_savepoints_commits_work_and_the_guard_holds() {
    let (shop, _, replies) = shop_with(b"SAVEPOINT _next").await;
    assert_eq!(shop.book_anew(vec![Insert("seat"), Nested(vec![Insert("meal")])]).await, 201);
    assert_eq!(shop.book_anew(vec![Insert("refused"), Refuse]).await, 409);
    assert_eq!(shop.take_rows().await, ["meal", "seat"]);

    // The failed `begin` makes sqlx lose a level. Without the guard, it would then send `COMMIT` for the outer savepoint.
    let lose = [Try(vec![fail()]), Try(vec![Nested(vec![])]), Try(vec![sql("select 1")]), Try(vec![Insert("payout")])];
    assert_eq!(shop.book_anew(vec![Insert("debit"), Try(vec![Nested(lose.into())])]).await, 422);
    assert_eq!(shop.take_rows().await, [""; 0]);
    assert!(replies.lock().unwrap().contains("_next_savepoint_1"), "sqlx has another name by now");
}

#[tokio::test]
async fn each_ending_keeps_the_connection_and_a_correct_closure_causes_no_error_on_the_server() {
    let (shop, pool, replies) = shop_with(OF_SQLX).await;
    let (session, own) = (pool.text("select pg_backend_pid()::text").await, pool.clone());
    assert_eq!([shop.book_anew(vec![Insert("seat")]).await, shop.book_anew(vec![Refuse]).await], [201, 409]);
    let gives_up = async move |_, attempt: Attempt| {
        attempt.commit("book", &own, async |_| Err::<(), _>(sqlx::Error::RowNotFound)).await.unwrap_err();
    };
    shop.post("k", gives_up).await;
    assert_eq!(shop.take_rows().await, ["seat"]);
    assert!(!replies.lock().unwrap().contains("ERROR"), "{replies:?}");

    for script in [vec![fail()], vec![Try(vec![fail()])], vec![sql("rollback")], vec![sql("commit"), Refuse]] {
        assert_eq!(shop.book_anew(script).await, 422);
    }
    assert_eq!(pool.text("select pg_backend_pid()::text").await, session);
}

/// A dropped call cannot wait, so it relies on sqlx sending a statement in the first poll.
#[tokio::test]
async fn a_dropped_call_keeps_the_connection_and_causes_no_error_on_the_server() {
    let (shop, pool, replies) = shop_with(OF_SQLX).await;
    let session = pool.text("select pg_backend_pid()::text").await;
    let own = pool.clone();
    let handler = async move |_, attempt: Attempt| {
        let has_written = Notify::new();
        let call = attempt.commit("book", &own, async |tx| {
            sqlx::raw_sql("insert into writes values ('seat')").execute(tx).await?;
            has_written.notify_one();
            pending::<sqlx::Result<()>>().await
        });
        select(pin!(call), pin!(has_written.notified())).await;
    };
    shop.post("k", handler).await;
    assert_eq!(shop.take_rows().await, [""; 0]);
    assert_eq!(pool.text("select pg_backend_pid()::text").await, session);
    assert!(!replies.lock().unwrap().contains("ERROR"), "{replies:?}");
}
