//! The PostgreSQL functions that switch roles around a receipt, and the statements that are used without them.

use std::sync::Arc;

use sqlx::postgres::PgPoolOptions;
use support::{
    calls::id,
    postgres::{Database, PgBouncer, Server},
    prelude::take_over_id,
    proxy::Proxy,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{Attempt, Isolation, PostgresStore};

use super::app::{CommitShop, Do::*, respond, sql};

const LEVELS: [Isolation; 2] = [Isolation::ReadCommitted, Isolation::Serializable];

/// Notes the session's user and role at the receipt and at the commit, and whether a function has switched them.
const SPIES: &str = "
    create function note() returns trigger language plpgsql security definer as $$ begin
        insert into public.writes values (concat_ws(' ', tg_name, regexp_replace(session_user, '.*_', ''),
            regexp_replace(coalesce(nullif(current_setting('role'), 'none'), session_user), '.*_', '')));
        if tg_name = 'receipt' and current_query() ~ '_receipt_role_1' then
            insert into public.writes values ('function');
        end if;
        return new;
    end $$;
    create table orders (id int);
    grant insert on orders, writes to public;
    create trigger receipt before insert on idempotency_keys_receipts for each row execute function note();
    create constraint trigger commit after insert on orders initially deferred for each row execute function note()";

/// The changes after which a tenant cannot call the functions.
const LOSSES: [&str; 4] = [
    "revoke usage on schema public from public",
    "revoke execute on function idempotency_keys_receipt_role_1 from public",
    "drop function idempotency_keys_receipt_role_1",
    "drop function idempotency_keys_keep_role_1",
];

/// A shop whose transactions begin as the superuser, behind a proxy. It has three more roles, whose names start with
/// that of the database. `_app` may add receipts, `_tenant` may only place orders, and `_login` may switch to both.
struct Tenants {
    shop: CommitShop,
    proxy: Proxy,
    database: Database,
}

impl Tenants {
    async fn open(isolation: Isolation) -> Self {
        let database = Server::shared().database().await;
        let admin = database.pool(4).await;
        let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
        let mut shop = CommitShop::with_receipts(admin.clone(), admin.clone(), ()).await;
        shop.store = Arc::new(PostgresStore::new(admin.clone()).isolation(isolation));
        let name = &database.name;
        let roles = format!(
            "create role {name}_app; create role {name}_tenant;
            create role {name}_login login noinherit in role {name}_app, {name}_tenant;
            grant select on idempotency_keys to {name}_app; grant insert on idempotency_keys_receipts to {name}_app"
        );
        admin.run(&format!("{roles}; {SPIES}")).await;
        let mut tenants = Self { shop, proxy, database };
        tenants.connect(&tenants.proxy_url()).await;
        tenants
    }

    fn proxy_url(&self) -> String {
        self.database.url().replace(&format!(":{}", self.database.port), &format!(":{}", self.proxy.port()))
    }

    /// Replaces the pool, and commits once, because a pool uses the functions from its second transaction on.
    async fn connect(&mut self, url: &str) {
        let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect(url).await.unwrap();
        self.shop.pool = Arc::new(pool);
        self.order("set local role @_app").await;
    }

    /// Places an order, and then sends these statements, in which `@` is the database's name. Returns what the spies
    /// have noted.
    async fn order(&self, then: &str) -> String {
        let session = "select session_user || ' ' || current_user";
        let before = self.shop.pool.text(session).await;
        let script = vec![sql("insert into orders values (1)"), sql(&then.replace('@', &self.database.name))];
        assert_eq!(self.shop.book_anew(script).await, 201, "{then}");
        assert_eq!(self.shop.pool.text(session).await, before, "{then}");
        self.shop.take_rows().await.join(", ")
    }

    /// Returns how many messages have contained the key during an order of a tenant. The server logs a message that
    /// fails, and only a failed message is sent again.
    async fn count_messages_with_key(&self, key: &str) -> usize {
        let script = vec![sql(&format!("set local role {}_tenant", self.database.name))];
        let sent = self.proxy.messages(async { assert_eq!(self.shop.book(key, script).await, 201) }).await;
        let digits = hex::encode(key);
        let has_key = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(&digits);
        sent.iter().filter(|message| !message.is_reply && has_key(&message.bytes)).count()
    }
}

#[tokio::test]
async fn the_receipt_has_the_first_role_and_the_commit_has_the_last_one() {
    for isolation in LEVELS {
        let mut tenants = Tenants::open(isolation).await;
        let pooler = PgBouncer::start(&tenants.database);
        for url in [tenants.database.url().to_owned(), pooler.url().to_owned()] {
            tenants.connect(&url).await;
            for (then, commit) in [
                ("select 1", "postgres postgres"),
                ("reset all", "postgres postgres"),
                ("set local role @_tenant", "postgres tenant"),
                ("set local session authorization @_tenant", "tenant tenant"),
                ("set local session authorization @_login; set local role @_tenant", "login tenant"),
                ("set local search_path = pg_catalog; set local role @_tenant", "postgres tenant"),
            ] {
                let expected = format!("commit {commit}, function, receipt postgres postgres");
                assert_eq!(tenants.order(then).await, expected, "{then}");
            }
        }
    }
}

#[tokio::test]
async fn each_transaction_has_its_own_first_role_which_is_used_only_if_it_may_add_receipts() {
    for isolation in LEVELS {
        let mut tenants = Tenants::open(isolation).await;
        let name = tenants.database.name.clone();
        let url = tenants.database.url().replace("postgres@", &format!("{name}_login@"));
        tenants.connect(&url).await;
        assert_eq!(tenants.order("set local role @_app").await, "commit login app, function, receipt login app");
        tenants.shop.pool.run(&format!("set role {name}_app")).await;
        assert_eq!(tenants.order("set local role @_tenant").await, "commit login tenant, function, receipt login app");
    }
}

#[tokio::test]
async fn no_message_with_a_receipt_fails_after_a_tenant_has_lost_the_functions() {
    for isolation in LEVELS {
        for loss in LOSSES {
            let tenants = Tenants::open(isolation).await;
            assert_eq!(tenants.count_messages_with_key("before-the-loss").await, 1);
            tenants.shop.other.run(loss).await;
            assert_eq!(tenants.count_messages_with_key("after-the-loss").await, 1, "{loss}");
            tenants.shop.take_rows().await;
            let noted = tenants.order("set local role @_tenant").await;
            assert_eq!(noted, "commit postgres tenant, receipt postgres postgres", "{loss}");
        }
    }
}

/// The tables of 0.4.0 lack both functions, and its grants do not mention them.
#[tokio::test]
async fn a_store_that_starts_without_usable_functions_causes_no_error_on_the_server() {
    for loss in LOSSES {
        let mut tenants = Tenants::open(Isolation::ReadCommitted).await;
        tenants.shop.other.run(&format!("{loss}; grant usage on schema public to {}_app", tenants.database.name)).await;
        tenants.shop.store = tenants.shop.other.store();
        tenants.proxy.record_messages();
        tenants.connect(&tenants.proxy_url()).await;
        let noted = tenants.order("set local role @_tenant").await;
        assert_eq!(noted, "commit postgres tenant, receipt postgres postgres", "{loss}");
        assert!(!tenants.proxy.replies().contains("ERROR"), "{loss}");
    }
}

#[tokio::test]
async fn a_function_that_is_lost_during_the_transaction_fails_no_commit() {
    for isolation in LEVELS {
        for function in ["receipt_role_1", "receipt_1"] {
            let tenants = Tenants::open(isolation).await;
            let then = format!("drop function idempotency_keys_{function}; set local role @_tenant");
            assert_eq!(tenants.order(&then).await, "commit postgres tenant, receipt postgres postgres", "{function}");
        }
    }
}

#[tokio::test]
async fn on_a_pool_of_two_stores_the_check_of_one_does_not_count_for_the_other() {
    let mut tenants = Tenants::open(Isolation::ReadCommitted).await;
    let other = PostgresStore::new(tenants.database.pool(2).await).table("other").unwrap();
    other.migrate_receipts().await.unwrap();
    tenants.shop.other.run("revoke execute on function other_receipt_role_1 from public").await;
    tenants.shop.store = Arc::new(other);
    assert_eq!(tenants.count_messages_with_key("of-the-other-store").await, 1);
}

#[tokio::test]
async fn a_tenant_whose_run_has_lost_its_key_commits_nothing() {
    for isolation in LEVELS {
        let tenants = Tenants::open(isolation).await;
        let script = [Insert("late"), sql(&format!("set local role {}_tenant", tenants.database.name))];
        let replaced = async move |shop: CommitShop, attempt: Attempt| {
            take_over_id(&shop.store, &id("k")).await;
            respond(shop.pool.commit(&attempt, "book", &script).await)
        };
        assert_eq!(tenants.shop.post("k", replaced).await, 500);
        assert_eq!(tenants.shop.take_rows().await, [""; 0]);
    }
}
