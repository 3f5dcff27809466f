//! Every call of every store, dropped at each of its awaits: the pool is as good as before, for the application too.

use std::{future::poll_fn, mem, sync::Arc, task::Poll, time::Duration};

use http::Extensions;
use support::{
    calls::{self, DAY, LONG, answer, claim, id},
    mysql::IN_TRANSACTION,
    redis_server,
    sql::{Home, Kind, Seen, SqlPool, SqlStore},
};
use tokio::time::timeout;
use tower_idempotency::{
    RedisStore, Store,
    store::{Claim, Filter, Inspect, Lease, RecordId, Token, TransactionalStore},
};

/// How many connections the pool of an application has.
const CONNECTIONS: u32 = 3;

const CALLS: [&str; 8] = ["claim", "take over", "renew", "complete", "release", "look up", "purge", "list"];

/// Makes a call on a record that was claimed before, and whose lease is over.
async fn call(name: &str, store: &dyn Inspect, id: &RecordId, token: Token) {
    match name {
        "claim" => drop(store.claim(&calls::id(&format!("new-{}", id.key().as_str())), &claim()).await),
        "take over" => drop(store.claim(id, &claim().replacing(token)).await),
        "renew" => drop(store.renew(id, token, LONG, None).await),
        "complete" => drop(store.complete(id, token, &answer("done"), DAY).await),
        "release" => drop(store.release(id, token).await),
        "look up" => drop(store.lookup(id).await),
        "purge" => drop(store.purge(10).await),
        "list" => drop(store.list(&Filter::new(), None, 10).await),
        _ => unreachable!("there is no call {name}"),
    }
}

/// Makes each call again and again, and drops it at its first await, at its second, and so on, until it gets to its end.
async fn drop_at_every_await(
    names: &[&str],
    store: &dyn Store,
    call: impl AsyncFn(&str, &RecordId, Token),
    application_works: impl AsyncFn(&str),
) {
    for name in names {
        for awaits in 1.. {
            let (id, token) = claimed(store, &format!("{name}-{awaits}").replace(' ', "-")).await;
            let mut call = Box::pin(call(name, &id, token));
            let mut left = awaits;
            let has_ended = poll_fn(|context| {
                left -= 1;
                match call.as_mut().poll(context) {
                    Poll::Ready(()) => Poll::Ready(true),
                    Poll::Pending if left == 0 => Poll::Ready(false),
                    Poll::Pending => Poll::Pending,
                }
            });
            let has_ended = has_ended.await;
            drop(call);
            application_works(&format!("after `{name}` was dropped at await {awaits}")).await;
            if has_ended {
                break;
            }
        }
    }
}

/// Claims a key whose lease is over at once, and one that can be purged.
async fn claimed(store: &dyn Store, key: &str) -> (RecordId, Token) {
    let over = |unsettled| {
        let lease = Lease { term: Duration::ZERO, unsettled };
        Claim::new(Token::random(), claim().fingerprint, lease)
    };
    let (gone, kept) = (over(Duration::ZERO), over(DAY));
    let _gone = store.claim(&id(&format!("gone-{key}")), &gone).await.unwrap();
    let _kept = store.claim(&id(key), &kept).await.unwrap();
    (id(key), kept.token)
}

/// An application that uses the pool of its store in the plain way, and whose work is looked at from elsewhere.
struct Shop {
    pool: Arc<dyn SqlPool>,
    store: Arc<dyn SqlStore>,
    elsewhere: Arc<dyn SqlPool>,
    /// Selects the settings of a session as a text.
    settings: String,
    before: String,
    /// The settings of each connection that was used again.
    seen: Seen,
}

impl Shop {
    async fn open(home: &Home, settings: &str) -> Self {
        let ((pool, seen), elsewhere) = (home.watched_pool(CONNECTIONS, settings).await, home.pool(2).await);
        let store = pool.store();
        store.migrate().await.unwrap();
        elsewhere.run("create table charges (n int)").await;
        let before = elsewhere.text(settings).await;
        Self { pool, store, elsewhere, settings: settings.to_owned(), before, seen }
    }

    /// Works on all connections of the pool at once.
    async fn works(&self, after: &str) {
        let charge = "insert into charges values (1)";
        let settings = self.pool.on_each_connection(CONNECTIONS, &self.settings, charge).await;
        let settings = [settings, mem::take(&mut *self.seen.lock().unwrap())].concat();
        assert!(settings.iter().all(|settings| *settings == self.before), "{settings:?} {after}");
        let seen = self.elsewhere.number("select count(*) from charges where n = 1").await;
        assert_eq!(seen, i64::from(CONNECTIONS), "acknowledged charges that others see, {after}");
        self.elsewhere.run("delete from charges where n = 1").await;
    }

    async fn call(&self, name: &str, id: &RecordId, token: Token) {
        match name {
            "migrate" => drop(self.store.migrate().await),
            "check" => drop(self.store.check().await),
            "commit" => self.run(id, token, true).await,
            "roll back" => self.run(id, token, false).await,
            // Its lease is taken over while it runs.
            "commit too late" => self.run(id, Token::random(), true).await,
            _ => call(name, &self.store, id, token).await,
        }
    }

    /// The run of a handler that charges in its transaction.
    async fn run(&self, id: &RecordId, token: Token, succeeds: bool) {
        let mut extensions = Extensions::new();
        let mut run = self.store.prepare(id, token, &mut extensions);
        // It fails while the server is told to hold everything up.
        if self.pool.write(&extensions, "insert into charges values (-1)").await.is_err() {
            return;
        }
        if succeeds {
            drop(run.commit(&answer("charged"), DAY).await);
        } else {
            run.rollback().await;
        }
    }

    async fn survives_dropped_calls(&self, rows_can_be_held: bool) {
        let names = [&CALLS[..], &["commit", "roll back", "commit too late", "migrate", "check"]].concat();
        let call = async |name: &str, id: &RecordId, token| self.call(name, id, token).await;
        drop_at_every_await(&names, &self.store, call, async |after: &str| self.works(after).await).await;
        for name in names.iter().filter(|_| rows_can_be_held) {
            let (id, token) = claimed(&self.store, &format!("held-{name}").replace(' ', "-")).await;
            let holder = self.elsewhere.hold("select * from idempotency_keys for update").await;
            // Long enough for it to get there on most machines; nothing is wrong if it does not.
            let _ = timeout(Duration::from_millis(50), self.call(name, &id, token)).await;
            drop(holder);
            self.works(&format!("after `{name}` was dropped while it waited for a record")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_call_leaves_no_transaction_and_no_setting_on_a_pooled_connection() {
    for home in Home::each().await {
        let settings = match home.kind {
            Kind::MySql => &format!(
                "select concat_ws(' ', {IN_TRANSACTION}, @@session.wait_timeout, @@session.innodb_lock_wait_timeout, \
                 @@session.lock_wait_timeout, @@session.autocommit \
                 /*M!100600 , @@session.max_statement_time, @@session.tx_isolation */ \
                 /*!80000 , @@session.transaction_isolation */)"
            ),
            Kind::Postgres => {
                "select coalesce(string_agg(name || ' = ' || setting, ', ' order by name), '') from pg_settings
                 where source = 'session'"
            }
            Kind::Sqlite => {
                "select concat_ws(' ', synchronous, foreign_keys, query_only)
                 from pragma_synchronous, pragma_foreign_keys, pragma_query_only"
            }
        };
        let shop = Shop::open(&home, settings).await;
        shop.survives_dropped_calls(home.kind != Kind::Sqlite).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_redis_a_dropped_call_leaves_its_response_to_nobody() {
    let server = redis_server::Server::start(&[]);
    let connection = server.connect().await;
    let store = RedisStore::new(connection.clone());
    let call = async |name: &str, id: &RecordId, token| match name {
        "check" => drop(store.check().await),
        _ => call(name, &store, id, token).await,
    };
    let application_works = async |after: &str| {
        for value in [after, "another"] {
            let mut commands = redis::pipe();
            commands.cmd("set").arg("charge").arg(value).ignore().cmd("get").arg("charge");
            let (kept,): (String,) = commands.query_async(&mut connection.clone()).await.unwrap();
            assert_eq!(kept, value, "{after}");
        }
    };
    drop_at_every_await(&[&CALLS[..], &["check"]].concat(), &store, call, application_works).await;
}
