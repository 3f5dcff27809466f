//! One store is shared by several runtimes, as with actix-web's workers. A runtime that blocks or exits stalls no
//! other.
//!
//! In these tests, a worker is a single-threaded runtime. It is blocked whenever the test is outside its `block_on`.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use http::Extensions;
use support::{
    calls::{DAY, LONG, answer, claim, claimed, completed, id, kept},
    sockets::PATIENCE,
};
use tokio::{
    runtime::{Builder, Runtime},
    task::{AbortHandle, yield_now},
    time::timeout,
};
use tower_idempotency::{
    Store,
    store::{Committed, Fenced, Token},
};

type Shared = Arc<dyn Store>;

pub(super) fn worker() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

pub(super) fn run<T>(worker: &Runtime, work: impl Future<Output = T>) -> T {
    worker.block_on(async { timeout(PATIENCE, work).await.expect("the worker is not stalled") })
}

/// Runs a test with each kind of store that has connections. Its second argument says whether that is SQLite.
fn on_each_store(test: impl Fn(&dyn Fn(&Runtime) -> Shared, bool)) {
    #[cfg(feature = "sql")]
    {
        use support::sql::{Home, Kind};

        let main = Runtime::new().unwrap();
        for home in main.block_on(Home::each()) {
            // After a slow login the store would borrow a connection, which belongs to a runtime of the application.
            let pool = main.block_on(home.pool(1));
            let held = main.block_on(pool.hold("select 1"));
            let open = async || {
                let store = pool.store();
                store.migrate_receipts().await.unwrap();
                store
            };
            test(&|runtime| runtime.block_on(open()), home.kind == Kind::Sqlite);
            main.block_on(async { drop(held) });
        }
    }
    #[cfg(feature = "redis")]
    {
        use support::redis_server::{Server, prefix};

        println!("on Redis");
        let open = async || tower_idempotency::RedisStore::connect(Server::shared().url()).await.unwrap();
        test(&|runtime| Arc::new(runtime.block_on(open()).prefix(prefix())), false);
    }
}

/// Takes some records through their lives, side by side.
async fn serve(store: &Shared, name: &str) {
    // A release is never sent again, so no new connection can hide a stalled one.
    assert_eq!(store.release(&id("unknown"), Token::random()).await.unwrap(), Fenced::Lost);
    let request = async |number| {
        let key = format!("{name}-{number}");
        let token = claimed(store, &key).await;
        assert_eq!(store.renew(&id(&key), token, LONG, None).await.unwrap(), Fenced::Applied);
        if store.keeps_receipts().await.unwrap() {
            assert_eq!(store.receipts(&id(&key), token).await.unwrap(), Some(Vec::new()));
        }
        completed(store, &key, token, "paid").await;
        assert_eq!(kept(store, &key).await, Some(answer("paid")));
    };
    join_all((0..8).map(request)).await;
    store.purge(10).await.unwrap();
}

/// Starts calls of every kind, and leaves them unfinished. With `is_thorough` these include the calls that take a
/// connection at once, and the tasks of the store get a few turns.
async fn begin_calls(store: &Shared, is_thorough: bool) -> AbortHandle {
    let call = |number: usize| {
        let store = Arc::clone(store);
        async move {
            let (id, token) = (id(&format!("blocked-{number}")), Token::random());
            match number % if is_thorough { 8 } else { 5 } {
                0 => drop(store.claim(&id, &claim()).await),
                1 => drop(store.renew(&id, token, LONG, None).await),
                2 => drop(store.complete(&id, token, &answer(""), DAY).await),
                3 => drop(store.release(&id, token).await),
                4 => drop(store.receipts(&id, token).await),
                5 => drop(store.lookup(&id).await),
                6 => drop(store.replace_token(&id, &claim()).await),
                _ => drop(store.purge(10).await),
            }
        }
    };
    let mut calls: Vec<_> = (0..24).map(|number| call(number).boxed()).collect();
    calls.retain_mut(|call| call.now_or_never().is_none());
    for _ in 0..if is_thorough { 2 } else { 0 } {
        yield_now().await;
    }
    tokio::spawn(join_all(calls)).abort_handle()
}

#[test]
fn a_blocked_worker_stalls_no_other() {
    on_each_store(|open, _| {
        let (main, blocked, healthy) = (Runtime::new().unwrap(), worker(), worker());
        let store = open(&main);
        run(&blocked, serve(&store, "first"));
        let calls = run(&blocked, begin_calls(&store, true));
        run(&healthy, serve(&store, "healthy"));
        calls.abort();
        run(&blocked, serve(&store, "again"));
    });
}

#[test]
fn the_only_worker_so_far_can_be_blocked_when_a_second_one_comes() {
    on_each_store(|open, is_sqlite| {
        let (blocked, healthy) = (worker(), worker());
        let store = open(&blocked);
        run(&blocked, serve(&store, "first"));
        // Nothing can take the write lock of SQLite from a batch that has begun.
        let calls = run(&blocked, begin_calls(&store, !is_sqlite));
        run(&healthy, serve(&store, "healthy"));
        calls.abort();
        run(&blocked, serve(&store, "again"));
    });
}

#[test]
fn a_worker_that_ends_fails_no_call_of_another() {
    on_each_store(|open, _| {
        let (ending, healthy) = (worker(), worker());
        let store = open(&ending);
        run(&ending, serve(&store, "first"));
        drop(ending);
        run(&healthy, serve(&store, "healthy"));
    });
}

#[cfg(feature = "sql")]
#[test]
fn the_transactions_of_a_blocked_worker_leave_no_stalled_connection_in_the_pool() {
    use support::sql::{Home, Kind};

    let main = Runtime::new().unwrap();
    for home in main.block_on(Home::each()) {
        let (blocked, healthy, pool) = (worker(), worker(), main.block_on(home.pool(3)));
        let store = main.block_on(async { pool.store() });
        main.block_on(store.migrate()).unwrap();
        // Side by side, so they need every connection. SQLite has only one writer.
        let count = if home.kind == Kind::Sqlite { 1 } else { 3 };
        let transact = async |name: &str| {
            let mut open = Vec::new();
            for key in (0..count).map(|number| format!("{name}-{number}")) {
                let (token, mut extensions) = (claimed(&store, &key).await, Extensions::new());
                open.push(store.prepare(&id(&key), token, &mut extensions));
                pool.write(&extensions, "select 1").await.unwrap();
            }
            for mut transaction in open {
                assert_eq!(transaction.commit(&answer("paid"), DAY).await.unwrap(), Committed::Applied);
            }
        };
        run(&blocked, async {
            transact("first").await;
            // A connection returns to its pool in a task.
            while blocked.metrics().num_alive_tasks() > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        run(&healthy, transact("healthy"));
    }
}

#[cfg(feature = "redis")]
#[test]
fn a_connection_that_the_first_worker_finishes_opening_after_a_second_one_has_come_stalls_nobody() {
    use support::redis_server::{Server, prefix};
    use tower_idempotency::RedisStore;

    let blocked = worker();
    let healthy = worker();
    let connected = blocked.block_on(RedisStore::connect(Server::shared().url())).unwrap();
    let store: Shared = Arc::new(RedisStore::new(connected.new_connection()).prefix(prefix()));
    let id = id("k");
    let mut connecting = store.lookup(&id);
    assert!(run(&blocked, async { (&mut connecting).now_or_never().is_none() }));
    run(&healthy, serve(&store, "first"));
    assert_eq!(run(&blocked, connecting).unwrap(), None);
    run(&healthy, serve(&store, "again"));
}

#[cfg(feature = "redis")]
#[test]
fn a_store_that_follows_sentinels_outlives_the_runtime_that_has_created_it() {
    use support::redis_server::Server;
    use tower_idempotency::RedisStore;

    let primary = Server::start(&[]);
    let (_replica, sentinel, first) = (primary.replica(), primary.sentinel(), worker());
    let store = first.block_on(RedisStore::connect_sentinel([sentinel.url()], "redis://shop")).unwrap();
    drop(first);
    run(&worker(), serve(&(Arc::new(store) as Shared), "healthy"));
}
