//! Cancelling any SQL store call at any await point leaves the pool usable, also for the application.

use std::{mem, sync::Arc, time::Duration};

use http::Extensions;
use support::{
    calls::{DAY, answer},
    sql::{Home, Kind, Seen, SqlPool, SqlStore},
};
use tokio::time::timeout;
use tower_idempotency::store::{RecordId, Token, TransactionalStore};

use crate::stores::dropping::{CALLS, call, claimed, drop_at_every_await};

/// How many connections the pool of an application has.
const CONNECTIONS: u32 = 3;

/// An application that uses the pool of its store in the plain way, and whose work is looked at from elsewhere.
struct SharedPool {
    pool: Arc<dyn SqlPool>,
    store: Arc<dyn SqlStore>,
    elsewhere: Arc<dyn SqlPool>,
    /// Selects the settings of a session as a text.
    settings: String,
    before: String,
    /// The settings of each connection that was used again.
    seen: Seen,
}

impl SharedPool {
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
            #[cfg(feature = "mysql")]
            Kind::MySql => &format!(
                "select concat_ws(' ', {}, @@session.wait_timeout, @@session.innodb_lock_wait_timeout, \
                 @@session.lock_wait_timeout, @@session.autocommit \
                 /*M!100600 , @@session.max_statement_time, @@session.tx_isolation */ \
                 /*!80000 , @@session.transaction_isolation */)",
                support::mysql::IN_TRANSACTION
            ),
            #[cfg(not(feature = "mysql"))]
            Kind::MySql => unreachable!(),
            Kind::Postgres => {
                "select coalesce(string_agg(name || ' = ' || setting, ', ' order by name), '') from pg_settings
                 where source = 'session'"
            }
            Kind::Sqlite => {
                "select concat_ws(' ', synchronous, foreign_keys, query_only)
                 from pragma_synchronous, pragma_foreign_keys, pragma_query_only"
            }
        };
        let shared = SharedPool::open(&home, settings).await;
        shared.survives_dropped_calls(home.kind != Kind::Sqlite).await;
    }
}
