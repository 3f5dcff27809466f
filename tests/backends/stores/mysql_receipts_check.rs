//! A MySQL store whose user has privileges only on the records table checks for receipts before it releases a key.

use futures_util::{FutureExt, future::join_all};
use support::{
    calls::{claimed, id},
    mysql::{Database, Server},
    proxy::Proxy,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tokio::runtime::Runtime;
use tower_idempotency::{
    MySqlStore, Store,
    store::{Fenced, Token},
};

use super::runtimes::{run, worker};

/// The end of the statement that checks whether the receipts table is readable.
const CHECK: &[u8] = b"_receipts` limit 0";

/// Creates the records table and its user, and returns that user's URL at this port.
async fn clerk_url(database: &Database, port: u16) -> String {
    let admin = database.pool(1).await;
    admin.run(&admin.store().ddl()).await;
    let user = format!("clerk_{}", &Token::random().as_uuid().simple().to_string()[..16]);
    let grant = "grant select, insert, update, delete on idempotency_keys";
    admin.run(&format!("create user {user}; {grant} to {user}")).await;
    format!("mysql://{user}@127.0.0.1:{port}/{}", database.name)
}

/// Returns a store that has looked its table up, but has not checked for receipts.
async fn open(url: &str) -> MySqlStore {
    let store = MySqlStore::connect(url).await.unwrap().statement_time(PATIENCE);
    assert_eq!(store.lookup(&id("unknown")).await.unwrap(), None);
    store
}

#[tokio::test]
async fn releases_share_one_check_even_with_callers_that_have_timed_out() {
    let database = Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let store = open(&clerk_url(&database, proxy.port()).await).await;
    let release = async |number: u32| store.release(&id(&number.to_string()), Token::random()).await.unwrap();
    let releases = async {
        assert!((0..50).all(|number| release(number).now_or_never().is_none()));
        assert_eq!(join_all((50..60).map(release)).await, [Fenced::Lost; 10]);
    };
    let messages = proxy.messages(releases).await;
    let checks = messages.iter().filter(|message| message.bytes.windows(CHECK.len()).any(|part| part == CHECK));
    assert_eq!(checks.count(), 1);
}

#[test]
fn a_worker_that_blocks_during_its_check_stalls_no_release_of_another() {
    let main = Runtime::new().unwrap();
    let database = main.block_on(Server::shared().database());
    let url = main.block_on(clerk_url(&database, database.port));
    for has_moved in [false, true] {
        let blocked = worker();
        let healthy = worker();
        let store = run(&blocked, open(&url));
        if has_moved {
            run(&healthy, store.lookup(&id("unknown"))).unwrap();
        }
        let unknown = id("unknown");
        let mut release = store.release(&unknown, Token::random());
        let early = run(&blocked, async { (&mut release).now_or_never() });
        run(&healthy, async {
            let token = claimed(&store, "k").await;
            assert_eq!(store.release(&id("k"), token).await.unwrap(), Fenced::Applied);
        });
        assert_eq!(early.unwrap_or_else(|| run(&blocked, release)).unwrap(), Fenced::Lost);
    }
}
