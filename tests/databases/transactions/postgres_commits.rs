//! A commit on PostgreSQL follows the same rules whether it takes one message (with the SQL function) or two.

use std::time::Duration;

use http::Extensions;
use sqlx::PgPool;
use support::{
    calls::{DAY, LONG, answer, claim, claimed, id, told, until},
    postgres::{Database, Server},
    proxy::Proxy,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tokio::time::timeout;
use tower_idempotency::{
    IdempotencyKey, PostgresStore, Scope, Store,
    store::{Committed, Fenced, Lease, RecordId, State, StoreTransaction, Token, TransactionalStore},
};

/// A table of charges, which a test writes in the transactions of a store, without a layer.
struct ChargeTable {
    pool: PgPool,
    store: PostgresStore,
    database: Database,
}

impl ChargeTable {
    async fn open(has_function: bool) -> Self {
        Self::on(Server::shared().database().await, has_function).await
    }

    async fn on(database: Database, has_function: bool) -> Self {
        let pool = database.application_pool(3).await;
        let store = PostgresStore::new(pool.clone());
        pool.run(&format!("{} create table charges (name text)", store.ddl())).await;
        if has_function {
            store.migrate().await.unwrap();
        }
        Self { pool, store, database }
    }

    async fn both() -> [Self; 2] {
        [Self::open(true).await, Self::open(false).await]
    }

    /// Claims a key, inserts a charge, and sends further statements.
    async fn charge(&self, key: &str, then: &str) -> (Token, Box<dyn StoreTransaction>) {
        let (token, mut prepared) = (claimed(&self.store, key).await, Extensions::new());
        let transaction = self.store.prepare(&id(key), token, &mut prepared);
        self.pool.write(&prepared, &format!("insert into charges values ('{key}'); {then}")).await.unwrap();
        (token, transaction)
    }

    async fn commit(&self, key: &str, then: &str) -> Result<Committed, String> {
        self.charge(key, then).await.1.commit(&answer("x"), DAY).await.map_err(|error| told(&error))
    }

    /// Waits for the transactions that have used the table.
    async fn charges(&self) -> Vec<String> {
        let charges = self.pool.column("lock table charges; select name from charges order by name", 0);
        timeout(PATIENCE, charges).await.expect("the transactions end")
    }
}

#[tokio::test]
async fn nothing_commits_after_the_layer_has_given_up_but_a_lease_that_ran_out_does_not_fence() {
    for table in ChargeTable::both().await {
        for round in 0..20 {
            for (term, expected) in [(Duration::ZERO, Committed::Lost), (Duration::from_millis(1), Committed::Applied)]
            {
                let key = format!("{round} {term:?}");
                let (token, mut transaction) = table.charge(&key, "").await;
                let renewed = table.store.renew(&id(&key), token, Lease { term, ..LONG }, None).await;
                assert_eq!(renewed.unwrap(), Fenced::Applied);
                let state = async || table.store.lookup(&id(&key)).await.unwrap().unwrap().state;
                until("the lease ends", async || matches!(state().await, State::Abandoned { .. }).then_some(())).await;
                assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), expected);
            }
        }
        assert_eq!(table.charges().await.len(), 20);
    }
}

#[tokio::test]
async fn a_run_that_has_lost_its_record_commits_nothing_even_if_its_connection_breaks() {
    let mut table = ChargeTable::open(true).await;
    let proxy = Proxy::before(([127, 0, 0, 1], table.database.port).into()).await;
    table.store =
        PostgresStore::new(PgPool::connect_lazy_with((*table.pool.connect_options()).clone().port(proxy.port())));
    proxy.hang_up_after(b"COMMIT and chain");
    for key in (0..10).map(|at| at.to_string()) {
        let (token, mut transaction) = table.charge(&key, "").await;
        assert_eq!(table.store.release(&id(&key), token).await.unwrap(), Fenced::Applied);
        assert!(transaction.commit(&answer("x"), DAY).await.is_err());
    }
    assert!(table.charges().await.is_empty());
}

#[tokio::test]
async fn a_locked_record_or_another_transaction_commits_nothing() {
    for table in ChargeTable::both().await {
        let (_, mut transaction) = table.charge("locked", "").await;
        let _lock = table.pool.hold("select from idempotency_keys for update").await;
        let committed = timeout(PATIENCE, transaction.commit(&answer("x"), DAY)).await;
        let error = told(&committed.expect("the commit stops waiting for the lock").unwrap_err());
        assert!(error.contains("lock timeout"), "{error}");
        for ending in ["rollback", "rollback; begin read write; insert into charges values ('half')"] {
            let (_, mut transaction) = table.charge(&ending.len().to_string(), ending).await;
            assert_eq!(transaction.commit(&answer("x"), DAY).await.unwrap(), Committed::Ended, "{ending}");
            assert!(!transaction.is_untouched(), "{ending}");
        }
        assert!(table.charges().await.is_empty());
    }
}

/// A renewal locks the record until the disk and the standby have it.
#[tokio::test]
async fn a_commit_waits_for_a_slow_renewal_of_its_own_lease() {
    for table in ChargeTable::both().await {
        table
            .pool
            .run(
                "create sequence renewals;
                 create function slow() returns trigger language plpgsql as
                     $$ begin perform nextval('renewals'); perform pg_sleep(0.6); return null; end $$;
                 create trigger slow after update on idempotency_keys
                     for each row when (new.status = 'STARTED') execute function slow()",
            )
            .await;
        let ((token, mut transaction), key) = (table.charge("k", "").await, id("k"));
        let (renewed, committed) = tokio::join!(table.store.renew(&key, token, LONG, None), async {
            until("it renews", async || table.pool.column("select 1 from renewals where is_called", 0).await.pop())
                .await;
            transaction.commit(&answer("x"), DAY).await
        });
        assert_eq!((renewed.unwrap(), committed.unwrap()), (Fenced::Applied, Committed::Applied));
    }
}

#[tokio::test]
async fn the_commit_is_durable_and_has_the_role_and_lock_timeout_of_the_handler() {
    for mut table in ChargeTable::both().await {
        table
            .pool
            .run(
                "create table seen (settings text);
                 create function see() returns trigger language plpgsql as $$ begin
                     insert into seen select concat_ws(' ', current_setting('synchronous_commit'),
                         current_setting('lock_timeout'), current_setting('role'));
                     return null;
                 end $$;
                 create constraint trigger see after insert on charges deferrable initially deferred
                     for each row execute function see()",
            )
            .await;
        table.store = PostgresStore::new(table.database.pool(1).await);
        let settings = "set local synchronous_commit = off; set local lock_timeout = 7000; set local role shop";
        assert_eq!(table.commit("k", settings).await, Ok(Committed::Applied));
        assert_eq!(table.pool.text("select settings from seen").await, "on 7s shop");
    }
}

#[tokio::test]
async fn any_scope_key_response_and_retention_arrive_as_they_are() {
    for table in ChargeTable::both().await {
        for (scope, length, retention) in
            [("", 0, DAY), ("'); --\\x\0\n$1::", 9, Duration::MAX), ("é'日本", 9, DAY), ("long", 40_000, DAY)]
        {
            let id = RecordId::new(Scope::new(scope), IdempotencyKey::new(r"a'\'$$1").unwrap());
            let (claim, mut prepared, response) = (claim(), Extensions::new(), answer(&"'".repeat(length)));
            let _ = table.store.claim(&id, &claim).await.unwrap();
            let mut transaction = table.store.prepare(&id, claim.token, &mut prepared);
            table.pool.write(&prepared, "set local standard_conforming_strings = off").await.unwrap();
            assert_eq!(transaction.commit(&response, retention).await.unwrap(), Committed::Applied);
            assert_eq!(table.store.lookup(&id).await.unwrap().unwrap().state, State::Completed(response));
        }
    }
}

#[tokio::test]
async fn a_function_that_is_dropped_or_revoked_fails_one_commit_and_no_later_one() {
    for change in ["drop function {}", "revoke execute on function {} from public, shop"] {
        let mut table = ChargeTable::open(true).await;
        table.pool.run(&change.replace("{}", "idempotency_keys_complete_1")).await;
        assert!(table.commit("a", "").await.is_err());
        assert_eq!(table.commit("b", "").await, Ok(Committed::Applied));
        table.store = PostgresStore::new(table.pool.clone());
        table.store.migrate().await.unwrap();
        assert_eq!(table.commit("c", "").await, Ok(Committed::Applied));
        assert_eq!(table.charges().await, ["b", "c"]);
    }
}

#[tokio::test]
async fn an_outdated_function_is_not_called_and_one_that_cannot_be_created_fails_no_migration() {
    let mut table = ChargeTable::open(true).await;
    let rename = "alter schema public rename to moved; create schema public authorization shop;
        alter table moved.charges set schema public; alter schema moved owner to current_user;
        revoke create on schema moved from public";
    table.database.pool(1).await.run(rename).await;
    table.store = PostgresStore::new(table.pool.clone()).schema("moved").unwrap();
    table.store.migrate().await.unwrap();
    assert_eq!(table.commit("k", "").await, Ok(Committed::Applied));
}

#[tokio::test]
async fn commits_share_one_entry_without_values_in_pg_stat_statements() {
    let server = Server::own();
    let database = server.database().await;
    let admin = database.pool(1).await;
    let available =
        admin.number("select count(*) from pg_available_extensions where name = 'pg_stat_statements'").await;
    assert_eq!(available, 1, "PostgreSQL lacks pg_stat_statements (Fedora: dnf install postgresql-contrib)");
    admin.run("alter system set shared_preload_libraries = pg_stat_statements").await;
    server.stop().await;
    server.start().await;
    admin.run("create extension pg_stat_statements").await;
    let table = ChargeTable::on(database, true).await;
    for key in ["a", "b", "c"] {
        assert_eq!(table.commit(key, "").await, Ok(Committed::Applied));
    }
    let commits = r"select query from pg_stat_statements where query ~ '(call|select) \S+_complete_1'";
    let entries = admin.column(commits, 0).await;
    assert!(entries.len() == 1 && !entries[0].contains('\''), "{entries:?}");
}
