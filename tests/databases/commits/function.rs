//! The PostgreSQL function that inserts a receipt, and the fallback statement that is used without it.

use std::sync::Arc;

use sqlx::postgres::PgPoolOptions;
use support::{
    calls::{id, until},
    postgres::{Database, PgBouncer, Server},
    prelude::take_over_id,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{Attempt, Isolation, PostgresStore};

use super::app::{CommitShop, Do, Do::*, respond, sql};

const FUNCTION: &str = "idempotency_keys_receipt_1";

/// Notes with each receipt how it was added, and whether its commit waits for the disk.
const SPY: &str = "
    create function spy() returns trigger language plpgsql as $$ begin
        insert into writes values (case when current_query() ~ 'with added' then 'text' else 'function' end);
        assert current_setting('synchronous_commit') <> 'off';
        return new;
    end $$;
    create trigger spy before insert on idempotency_keys_receipts for each row execute function spy()";

/// A shop with the tables of 0.1.4, whose transactions run as a clerk who does not own them.
struct Clerks {
    shop: CommitShop,
    owner: PostgresStore,
    clerk: String,
    url: String,
    database: Database,
}

impl Clerks {
    async fn open() -> Self {
        let database = Server::shared().database().await;
        let (admin, clerk) = (database.pool(4).await, format!("{}_clerk", database.name));
        let options = (*admin.connect_options()).clone().username(&clerk).options([("synchronous_commit", "off")]);
        let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect_lazy_with(options);
        let (shop, owner) = (CommitShop::create(pool, admin.clone(), ()).await, PostgresStore::new(admin.clone()));
        admin.run(&format!("{}; {SPY}", owner.receipts_ddl())).await;
        admin.run(&format!("create role {clerk} login; grant all on all tables in schema public to {clerk}")).await;
        let url = database.url().replacen("//postgres", &format!("//{clerk}"), 1);
        Self { shop, owner, clerk, url, database }
    }

    async fn migrated(isolation: Isolation) -> Self {
        let mut clerks = Self::open().await;
        clerks.owner.migrate_receipts().await.unwrap();
        clerks.shop.store = Arc::new(clerks.owner.clone().isolation(isolation));
        clerks
    }

    /// Books once, and returns how the receipt was added.
    async fn book(&self, more: Option<Do>) -> String {
        assert_eq!(self.shop.book_anew([Insert("booked")].into_iter().chain(more).collect()).await, 201);
        let [booked, how] = self.shop.take_rows().await.try_into().unwrap();
        assert_eq!(booked, "booked");
        how
    }
}

#[tokio::test]
async fn only_the_owner_adds_the_function_to_the_tables_of_the_last_release() {
    let mut clerks = Clerks::open().await;
    assert_eq!(clerks.book(None).await, "text");
    assert!(clerks.url.contains(&clerks.clerk));
    let of_clerk = PostgresStore::connect(&clerks.url).await.unwrap();
    of_clerk.migrate_receipts().await.unwrap();
    clerks.shop.store = Arc::new(of_clerk);
    assert_eq!(clerks.book(None).await, "text");

    clerks.owner.migrate_receipts().await.unwrap();
    clerks.shop.store = Arc::new(PostgresStore::connect(&clerks.url).await.unwrap());
    assert_eq!(clerks.book(None).await, "function");
    clerks.shop.store = Arc::new(clerks.owner.clone().hide_values());
    assert_eq!(clerks.book(None).await, "text");
}

#[tokio::test]
async fn a_function_that_is_dropped_or_revoked_fails_no_commit() {
    for isolation in [Isolation::ReadCommitted, Isolation::Serializable] {
        for change in [format!("drop function {FUNCTION}"), format!("revoke all on function {FUNCTION} from public")] {
            let clerks = Clerks::migrated(isolation).await;
            assert_eq!(clerks.book(None).await, "function");
            clerks.shop.other.run(&change).await;
            assert_eq!([clerks.book(None).await, clerks.book(None).await], ["text"; 2], "{change}");
        }
    }
}

#[tokio::test]
async fn a_function_with_another_body_is_not_called_until_a_migration_has_replaced_it() {
    let mut clerks = Clerks::migrated(Isolation::ReadCommitted).await;
    let signature = format!("{FUNCTION}(bytea, bytea, uuid, bytea, bytea) returns void");
    clerks.shop.other.run(&format!("create or replace function {signature} language sql as ''")).await;
    let store = PostgresStore::new(clerks.database.pool(2).await);
    clerks.shop.store = Arc::new(store.clone());
    assert_eq!(clerks.book(None).await, "text");
    store.migrate_receipts().await.unwrap();
    assert_eq!(clerks.book(None).await, "function");
}

#[tokio::test]
async fn a_commit_that_fails_as_a_missing_function_does_is_not_sent_again() {
    let clerks = Clerks::migrated(Isolation::ReadCommitted).await;
    let deferred = "
        create function refuse() returns trigger language plpgsql as $$ begin perform no_such_function(); end $$;
        create constraint trigger refuse after insert on writes initially deferred
            for each row when (new.name = 'refused') execute function refuse()";
    clerks.shop.other.run(deferred).await;
    assert_eq!(clerks.shop.book_anew(vec![Insert("refused")]).await, 422);
    assert_eq!(clerks.book(None).await, "function");
}

#[tokio::test]
async fn the_function_refuses_a_run_that_was_replaced_and_a_session_without_foreign_keys() {
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let clerks = Clerks::migrated(isolation).await;
        let replaced = async |shop: CommitShop, attempt: Attempt| {
            let pool = shop.pool.clone();
            // The closure waits for this lock, so it has its snapshot before the takeover.
            let lock = shop.other.hold("select pg_advisory_xact_lock(62)").await;
            let script = [Insert("late"), sql("select pg_advisory_xact_lock(62)")];
            let take_over = async {
                let waits = "select count(*) from pg_locks where locktype = 'advisory' and not granted \
                    and database = (select oid from pg_database where datname = current_database())";
                until("it waits", async || (shop.other.number(waits).await > 0).then_some(())).await;
                take_over_id(&shop.store, &id("k")).await;
                drop(lock);
            };
            respond(tokio::join!(pool.commit(&attempt, "book", &script), take_over).0)
        };
        assert_ne!(clerks.shop.post("k", replaced).await, 201);
        assert_eq!(clerks.shop.take_rows().await, [""; 0]);

        let mut shop = clerks.shop.clone();
        shop.pool = Arc::new(clerks.database.pool(1).await);
        assert_eq!(shop.book_anew(vec![Insert("a"), sql("set local session_replication_role = replica")]).await, 422);
        assert_eq!(shop.take_rows().await, [""; 0]);
    }
}

#[tokio::test]
async fn behind_a_pooler_the_function_is_called_and_may_be_dropped() {
    let mut clerks = Clerks::migrated(Isolation::ReadCommitted).await;
    let pooler = PgBouncer::without_prepared_statements(&clerks.database, "server_round_robin = 1");
    clerks.shop.store = Arc::new(PostgresStore::connect(pooler.url()).await.unwrap());
    clerks.shop.pool = Arc::new(PgPoolOptions::new().max_connections(1).connect_lazy(pooler.url()).unwrap());
    assert_eq!(clerks.book(None).await, "function");
    assert_eq!(clerks.book(Some(sql(&format!("drop function {FUNCTION}")))).await, "text");
    assert_eq!(clerks.book(None).await, "text");
}

/// The store would ignore such functions, and the owner of the table could not replace them.
#[tokio::test]
async fn a_superuser_adds_no_function_to_the_tables_of_another_role() {
    let database = Server::shared().database().await;
    let owner = database.application_pool(1).await;
    let functions = "select count(*) from pg_proc where proname like 'idempotency_keys%'";
    let store = PostgresStore::new(owner.clone());
    owner.run(&(store.ddl() + &store.receipts_ddl())).await;
    database.pool(1).await.store().migrate_receipts().await.unwrap();
    assert_eq!(owner.number(functions).await, 0);
    store.migrate_receipts().await.unwrap();
    assert_eq!(owner.number(functions).await, 4);
}
