//! The stores' connections to database servers: how many there are, when they are replaced, and when they are closed.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, TryFutureExt, future::join_all};
use http::Extensions;
use sqlx::{Pool, pool::PoolOptions};
use support::{
    calls::{DAY, LONG, answer, assert_mentions, claim, claimed, completed, id, kept, told, until},
    databases::{Database, Hosted, Server},
    proxy::Proxy,
    sockets::PATIENCE,
    sql::{Kind, SqlPool, SqlStore, Stored},
};
use tokio::time::timeout;
use tower_idempotency::{
    Store,
    store::{Committed, Fenced, Lease, Token},
};

macro_rules! on_each_server {
    ($($test:ident,)*) => {
        #[cfg(feature = "mysql")]
        on_each_server!(mysql, MySql: $($test)*);
        #[cfg(feature = "postgres")]
        on_each_server!(postgres, Postgres: $($test)*);
    };
    ($module:ident, $database:ident: $($test:ident)*) => {
        mod $module {$(
            #[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                super::ProxiedDatabase::<sqlx::$database>::open().await.$test().await;
            }
        )*}
    };
}

on_each_server! {
    a_renewal_gets_past_connections_that_went_silent,
    silence_fails_one_call_at_most_and_handlers_get_working_connections,
    new_connect_options_retire_the_old_connections,
    a_store_follows_its_pool_to_another_database,
    the_batch_after_new_connect_options_uses_them_although_the_store_is_never_idle,
    a_call_whose_reply_is_lost_is_sent_twice_unless_it_is_a_release,
    errors_that_end_or_refuse_a_connection_are_transient,
    stores_on_one_pool_share_five_connections,
    at_the_limit_of_the_server_writes_do_not_try_to_log_in_first,
    a_store_that_stops_waiting_for_the_pool_costs_it_no_connection,
    a_call_that_is_not_polled_holds_neither_the_pool_nor_the_store,
    connections_end_with_the_last_store,
    a_store_takes_nothing_from_the_pool_that_sqlx_tests_share,
    check_names_the_missing_right_and_leaves_no_record,
    one_connection_is_kept_for_renewals,
    a_long_queue_of_writes_shares_its_connection_with_other_calls,
    without_connections_of_its_own_a_store_uses_the_pool_and_gets_past_silence,
}

/// The settings that both stores have.
pub(super) trait Configured: Hosted + Stored {
    fn store_with_statement_time(pool: Pool<Self>, time: Duration) -> Arc<dyn SqlStore>;
    fn store_with_own_connections(pool: Pool<Self>, limit: u32) -> Arc<dyn SqlStore>;
}

macro_rules! configured {
    ($database:ident: $store:ident) => {
        impl Configured for sqlx::$database {
            fn store_with_statement_time(pool: Pool<Self>, time: Duration) -> Arc<dyn SqlStore> {
                Arc::new(tower_idempotency::$store::new(pool).statement_time(time))
            }

            fn store_with_own_connections(pool: Pool<Self>, limit: u32) -> Arc<dyn SqlStore> {
                Arc::new(tower_idempotency::$store::new(pool).own_connections(limit).statement_time(PATIENCE))
            }
        }
    };
}

#[cfg(feature = "mysql")]
configured!(MySql: MySqlStore);
#[cfg(feature = "postgres")]
configured!(Postgres: PostgresStore);

/// A database with the table, behind a proxy.
struct ProxiedDatabase<DB: Hosted> {
    admin: Pool<DB>,
    proxy: Proxy,
    database: Database<DB>,
}

impl<DB: Configured> ProxiedDatabase<DB>
where
    Pool<DB>: SqlPool,
{
    async fn a_renewal_gets_past_connections_that_went_silent(self) {
        let pool = self.pool(&self.user().await, 2);
        let store = DB::store_with_statement_time(pool, Duration::MAX);
        let token = claimed(&store, "k").await;
        keep_busy(&store).await;
        self.proxy.silence_open();
        let lease = Lease { term: Duration::from_secs(3), ..LONG };
        let renewed = timeout(PATIENCE, store.renew(&id("k"), token, lease, None)).await;
        assert_eq!(renewed.expect("the lease decides, not the statement time").unwrap(), Fenced::Applied);
        completed(&store, "k", token, "x").await;
    }

    async fn silence_fails_one_call_at_most_and_handlers_get_working_connections(self) {
        let pool = self.pool(&self.user().await, 3);
        let store = DB::store_with_statement_time(pool.clone(), Duration::from_secs(3));
        keep_busy(&store).await;
        pool.on_each_connection(3, "select 'open'", "select 1").await;
        self.proxy.silence_open();
        let _ = store.claim(&id("first"), &claim()).await;
        let (token, mut prepared) = (claimed(&store, "k").await, Extensions::new());
        let mut transaction = store.prepare(&id("k"), token, &mut prepared);
        pool.write(&prepared, "select 1").await.unwrap();
        assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Applied);
    }

    async fn new_connect_options_retire_the_old_connections(self) {
        let (old, new) = (self.user().await, self.user().await);
        let pool = self.pool(&old, 1);
        let (_held, store) = (pool.acquire().await.unwrap(), pool.store());
        keep_busy(&store).await;
        pool.set_connect_options(self.url(&new).parse().unwrap());
        self.admin.run(&format!("revoke insert on idempotency_keys from {old}")).await;
        keep_busy(&store).await;
        self.until_sessions(&old, 1).await;
    }

    async fn a_store_follows_its_pool_to_another_database(self) {
        let (pool, new) = (self.database.pool(1).await, Self::open().await);
        let (_held, store) = (pool.acquire().await.unwrap(), pool.store());
        keep_busy(&store).await;
        pool.set_connect_options(new.database.url().parse().unwrap());
        completed(&store, "k", claimed(&store, "k").await, "x").await;
        assert_eq!(kept(&new.admin.store(), "k").await, Some(answer("x")));
    }

    async fn the_batch_after_new_connect_options_uses_them_although_the_store_is_never_idle(self) {
        let new = Self::open().await;
        let pool = self.database.pool(1).await;
        let _held = pool.acquire().await.unwrap();
        let store = DB::store_with_own_connections(pool.clone(), 5);
        let old_token = claimed(&store, "old").await;
        let new_token = claimed(&new.admin.store(), "new").await;
        let renew = async |key, token| store.renew(&id(key), token, LONG, Some(&answer("steps"))).await.unwrap();

        let locker = self.database.pool(1).await;
        locker.run(Self::either("lock tables idempotency_keys write", "begin; lock table idempotency_keys")).await;
        let (first, (second, ())) = tokio::join!(renew("old", old_token), async {
            until("a batch is blocked", async || (self.blocked().await == 1).then_some(())).await;
            pool.set_connect_options(new.database.url().parse().unwrap());
            tokio::join!(renew("new", new_token), locker.close())
        });
        assert_eq!([first, second], [Fenced::Applied; 2]);
    }

    async fn a_call_whose_reply_is_lost_is_sent_twice_unless_it_is_a_release(self) {
        let user = self.user().await;
        let pool = self.pool(&user, 1);
        let _held = pool.acquire().await.unwrap();
        let store = pool.store();
        let key = id("k");
        let token = claimed(&store, "k").await;
        self.proxy.lose_answers_to(Some(b"delete from"));
        store.release(&id("unknown"), token).await.unwrap_err();
        assert_eq!(self.proxy.broken(), 1);
        self.proxy.lose_answers_to(Some(b"least("));
        store.replace_token(&key, &claim().replacing(token)).await.unwrap_err();
        assert_eq!(self.proxy.broken(), 1 + 2);
        self.admin.store().migrate_receipts().await.unwrap();
        self.admin.run(&format!("grant select on idempotency_keys_receipts to {user}")).await;
        self.proxy.lose_answers_to(Some(b"r.receipt"));
        store.receipts(&key, token).await.unwrap_err();
        assert_eq!(self.proxy.broken(), 1 + 2 + 2);
        self.proxy.heal();
        self.admin.run("drop table idempotency_keys_receipts").await;
        assert_mentions(&told(&store.receipts(&key, token).await.unwrap_err()), &["migrate_receipts"]);
    }

    async fn errors_that_end_or_refuse_a_connection_are_transient(self) {
        let user = self.user().await;
        let (pool, mut prepared) = (self.pool(&user, 1), Extensions::new());
        let _transaction = pool.store().prepare(&id("k"), Token::random(), &mut prepared);
        let end_when_idle = Self::either("set wait_timeout = 1", "set idle_in_transaction_session_timeout = 1");
        pool.write(&prepared, end_when_idle).await.unwrap();
        self.until_sessions(&user, 0).await;
        let ended = pool.write(&prepared, "select 1").await.unwrap_err();

        self.admin.run(&format!("alter user {user} {}", Self::either("identified by 'new'", "nologin"))).await;
        let pool = self.pool(&user, 1);
        let _transaction = pool.store().prepare(&id("k"), Token::random(), &mut prepared);
        let refused = pool.write(&prepared, "select 1").await.unwrap_err();
        assert!(ended.is_transient() && refused.is_transient(), "{ended:?}, {refused:?}");
    }

    async fn stores_on_one_pool_share_five_connections(self) {
        let pool = self.pool(&self.user().await, 1);
        let _held = pool.acquire().await.unwrap();
        let stores: Vec<_> = (0..12).map(|_| pool.store()).collect();
        join_all(stores.iter().map(keep_busy)).await;
        assert!(self.proxy.opened() <= 1 + 5, "{} connections", self.proxy.opened());
    }

    async fn at_the_limit_of_the_server_writes_do_not_try_to_log_in_first(self) {
        let user = self.user().await;
        let limit = Self::either("with max_user_connections", "connection limit");
        self.admin.run(&format!("alter user {user} {limit} 4")).await;
        let pool = self.pool(&user, 4);
        pool.on_each_connection(4, "select 'open'", "select 1").await;
        let store = pool.store();
        // Repeated, because sqlx retries a refused login in the background, more often the longer the writes take.
        until("100 writes cause fewer than 50 logins", async || {
            let before = self.proxy.opened();
            for _ in 0..100 {
                claimed(&store, &Token::random().as_uuid().to_string()).await;
            }
            (self.proxy.opened() - before < 50).then_some(())
        })
        .await;
    }

    async fn a_store_that_stops_waiting_for_the_pool_costs_it_no_connection(self) {
        let user = self.user().await;
        // Its own login takes so long that it asks the pool too, but is done first.
        self.proxy.delay(Duration::from_millis(60));
        // Repeated, because a busy machine may wake the store only when its own login is done.
        let counts = until("the store asks the pool", async || {
            let (pool, before) = (self.pool(&user, 1), self.proxy.opened());
            pool.store().named("missing").unwrap().check().await.unwrap_err();
            Some((pool.size(), self.proxy.opened() - before)).filter(|(_, logins)| *logins > 1)
        });
        assert_eq!(counts.await, (1, 2));
    }

    /// Without connections of its own, a store borrows one as it does after a slow login.
    async fn a_call_that_is_not_polled_holds_neither_the_pool_nor_the_store(self) {
        for own_connections in [0, 5] {
            let pool = self.pool(&self.user().await, 1);
            let (store, key, claim) = (DB::store_with_own_connections(pool.clone(), own_connections), id("k"), claim());
            // The first call of a store also looks up the table.
            for mut call in [
                store.claim(&key, &claim).map_ok(drop).boxed(),
                store.release(&key, claim.token).map_ok(drop).boxed(),
                store.keeps_receipts().map_ok(drop).boxed(),
            ] {
                let early = (&mut call).now_or_never();
                pool.run("select 1").await;
                timeout(PATIENCE, store.lookup(&key)).await.expect("the store serves others").unwrap();
                match early {
                    Some(outcome) => outcome.unwrap(),
                    None => call.await.unwrap(),
                }
            }
        }
    }

    async fn connections_end_with_the_last_store(self) {
        let user = self.user().await;
        let pool = self.pool(&user, 1);
        let (_held, first, last) = (pool.acquire().await.unwrap(), pool.store(), pool.store());
        keep_busy(&first).await;
        drop(first);
        keep_busy(&last).await;
        drop(last);
        self.until_sessions(&user, 1).await;
    }

    /// `#[sqlx::test]` gives each test a pool below one parent, and needs a connection of the parent to clean up.
    async fn a_store_takes_nothing_from_the_pool_that_sqlx_tests_share(self) {
        let parent = self.database.pool(5).await;
        let pool = PoolOptions::new().max_connections(1).parent(parent.clone());
        let pool = pool.connect(self.database.url()).await.unwrap();
        let (_held, store) = (pool.acquire().await.unwrap(), pool.store());
        keep_busy(&store).await;
        assert_eq!(parent.on_each_connection(4, "select 'open'", "select 1").await.len(), 4);
    }

    async fn check_names_the_missing_right_and_leaves_no_record(self) {
        let user = self.user().await;
        for right in ["SELECT", "INSERT", "UPDATE", "DELETE"] {
            self.admin.run(&format!("revoke {right} on idempotency_keys from {user}")).await;
            let error = told(&self.pool(&user, 1).store().check().await.unwrap_err());
            assert!(error.contains(right), "{right}: {error}");
            self.admin.run(&format!("grant {right} on idempotency_keys to {user}")).await;
        }
        let store = self.pool(&user, 1).store();
        for checked in join_all((0..8).map(|_| store.check())).await {
            checked.unwrap();
        }
        self.admin.run("alter table idempotency_keys add constraint unfinished check (status = 'STARTED')").await;
        assert_mentions(&told(&store.check().await.unwrap_err()), &["complete", "unfinished"]);
        assert_eq!(self.admin.number("select count(*) from idempotency_keys").await, 0);
    }

    async fn one_connection_is_kept_for_renewals(self) {
        let user = self.user().await;
        self.admin.run(&self.admin.store().named("other").unwrap().ddl()).await;
        self.admin.run(&format!("grant all on other to {user}")).await;
        let pool = self.pool(&user, 1);
        let (_held, store) = (pool.acquire().await.unwrap(), DB::store_with_own_connections(pool, 3));
        let (token, key) = (claimed(&store, "k").await, id("k"));
        // The lookups of one store would share a connection.
        let readers = Vec::from_iter((0..6).map(|_| store.named("other").unwrap()));
        for reader in &readers {
            reader.check().await.unwrap();
        }
        let locker = self.database.pool(1).await;
        locker.run(Self::either("lock tables other write", "begin; lock table other")).await;
        let (found, ()) = tokio::join!(join_all(readers.iter().map(|reader| reader.lookup(&key))), async {
            until("reads are blocked", async || (self.blocked().await >= 2).then_some(())).await;
            assert_eq!(store.renew(&key, token, LONG, None).await.unwrap(), Fenced::Applied);
            assert_eq!((self.blocked().await, self.proxy.opened()), (2, 1 + 3));
            locker.close().await;
        });
        assert!(found.iter().all(Result::is_ok), "{found:?}");
    }

    async fn a_long_queue_of_writes_shares_its_connection_with_other_calls(self) {
        let pool = self.database.pool(1).await;
        let _held = pool.acquire().await.unwrap();
        let store = DB::store_with_own_connections(pool, 2);
        let keys = Vec::from_iter((0..2000).map(|at| at.to_string()));
        let (tokens, last) = tokio::join!(join_all(keys.iter().map(|key| claimed(&store, key))), async {
            store.lookup(&id("0")).await.unwrap();
            store.lookup(&id("1999")).await.unwrap()
        });
        assert!(last.is_none(), "the reads have waited for all writes");
        join_all(keys.iter().zip(tokens).take(300).map(|(key, token)| completed(&store, key, token, "x"))).await;
    }

    async fn without_connections_of_its_own_a_store_uses_the_pool_and_gets_past_silence(self) {
        let pool = self.pool(&self.user().await, 3);
        let store = DB::store_with_own_connections(pool.clone(), 0);
        keep_busy(&store).await;
        pool.on_each_connection(3, "select 'open'", "select 1").await;
        assert_eq!(self.proxy.opened(), 3);
        self.proxy.silence_open();
        claimed(&store, "k").await;
    }

    async fn open() -> Self {
        let database = Server::<DB>::shared().database().await;
        let admin = database.pool(2).await;
        admin.run(&admin.store().ddl()).await;
        Self { admin, proxy: Proxy::before(([127, 0, 0, 1], database.port).into()).await, database }
    }

    /// Creates a user with the rights that the documentation lists.
    async fn user(&self) -> String {
        let user = format!("clerk_{}", &Token::random().as_uuid().simple().to_string()[..16]);
        let grant = "grant select, insert, update, delete on idempotency_keys";
        self.admin.run(&format!("create user {user}; {grant} to {user}")).await;
        user
    }

    fn url(&self, user: &str) -> String {
        format!("{}://{user}@127.0.0.1:{}/{}", DB::URL_SCHEMES[0], self.proxy.port(), self.database.name)
    }

    fn pool(&self, user: &str, connections: u32) -> Pool<DB> {
        PoolOptions::new().max_connections(connections).connect_lazy(&self.url(user)).unwrap()
    }

    async fn until_sessions(&self, user: &str, sessions: i64) {
        let of = Self::either("information_schema.processlist where user", "pg_stat_activity where usename");
        let count = format!("select count(*) from {of} = '{user}'");
        until("sessions have ended", async || (self.admin.number(&count).await == sessions).then_some(())).await;
    }

    /// Counts the sessions that wait for a table lock.
    async fn blocked(&self) -> i64 {
        let blocked = Self::either(
            "select count(*) from information_schema.processlist where db = database() and state like 'Waiting for table%'",
            "select count(*) from pg_stat_activity where datname = current_database() and wait_event = 'relation'",
        );
        self.admin.number(blocked).await
    }

    fn either(mysql: &'static str, postgres: &'static str) -> &'static str {
        if DB::KIND == Kind::MySql { mysql } else { postgres }
    }
}

/// Makes enough calls at once that the store opens several connections.
async fn keep_busy(store: &Arc<dyn SqlStore>) {
    join_all((0..8).map(async |_| {
        let key = Token::random().as_uuid().to_string();
        completed(store, &key, claimed(store, &key).await, "x").await;
        assert_eq!(kept(store, &key).await, Some(answer("x")));
    }))
    .await;
}
