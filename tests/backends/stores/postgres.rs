//! Cases specific to PostgreSQL: schemas, roles, sessions, the server's clock, cancelled statements and indexes.

use std::time::Duration;

use futures_util::future::join_all;
use sqlx::{
    PgPool,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use support::{
    calls::{DAY, LONG, answer, claim, claimed, completed, id, kept, told, until},
    concurrency,
    postgres::{Database, Server, end_idle_sessions},
    sockets::{PATIENCE, Runs},
    sql::SqlPool,
};
use tower_idempotency::{
    PostgresStore, Store,
    store::{Claim, Claimed, Fenced, Lease, State, Token},
};

async fn migrated(database: &Database, connections: u32) -> (PostgresStore, PgPool) {
    let pool = database.pool(connections).await;
    let store = PostgresStore::new(pool.clone());
    store.migrate().await.unwrap();
    (store, pool)
}

/// Records whose time is over, or is not for a day.
async fn fill(pool: &PgPool, rows: u32, expires: &str) {
    pool.run(&format!(
        "insert into idempotency_keys (scope, idempotency_key, status, attempt, token, request_hash, response_status,
             response_body, lease_until, expires_at, purge_at)
         select 'filled', gen_random_uuid()::text, 'COMPLETED', 1, gen_random_uuid(), sha256('x'), 200, '\\x00',
             now() - interval '2 minutes', {expires}, {expires} from generate_series(1, {rows})"
    ))
    .await;
}

const OVER: &str = "now() - interval '1 minute'";

#[tokio::test(flavor = "multi_thread")]
async fn ten_instances_may_make_the_schema_at_the_same_time_whatever_the_default_isolation_is() {
    let database = Server::shared().database().await;
    let pool = database.pool(1).await;
    let name = pool.text("select current_database()").await;
    pool.run(&format!("alter database {name} set default_transaction_isolation = serializable")).await;
    let store = PostgresStore::new(database.pool(12).await);
    assert!(store.clone().schema("a.b").unwrap_err().to_string().contains("\"a.b\""));
    let store = store.schema("shop").unwrap();
    for outcome in join_all((0..10).map(|_| store.migrate())).await {
        outcome.unwrap();
    }
    claimed(&store, "k").await;
}

#[tokio::test]
async fn the_table_that_a_store_saw_first_stays_its_table_whatever_new_sessions_see() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 1).await;
    claimed(&store, "k").await;
    pool.run("create schema \"Tenant $1\"; create table \"Tenant $1\".idempotency_keys (like idempotency_keys including all)").await;
    let name = &database.name;
    let see = async |schema: &str| {
        pool.run(&format!("alter database {name} set search_path to {schema}")).await;
        end_idle_sessions(&pool).await;
    };
    see("\"Tenant $1\"").await;
    for store in [&store, &store.clone()] {
        assert!(matches!(store.claim(&id("k"), &claim()).await.unwrap(), Claimed::Existing(_)));
        store.check().await.unwrap();
        store.migrate().await.unwrap();
    }
    // A store that sees this table first keeps to it, also if its name has strange characters.
    let theirs = PostgresStore::new(database.pool(1).await).without_prepared_statements();
    claimed(&theirs, "k").await;
    see("public").await;
    assert!(matches!(theirs.claim(&id("k"), &claim()).await.unwrap(), Claimed::Existing(_)));
    pool.run("drop table idempotency_keys").await;
    see("\"Tenant $1\"").await;
    assert!(told(&store.claim(&id("k"), &claim()).await.unwrap_err()).contains("PostgresStore::migrate"));
    store.migrate().await.unwrap();
    assert_eq!(pool.number("select count(*) from public.idempotency_keys").await, 0);
}

#[tokio::test]
async fn a_role_that_owns_its_schema_and_nothing_else_can_migrate() {
    let database = Server::shared().database().await;
    let admin = database.pool(1).await;
    let role = format!("shop_{}", Token::random().as_uuid().simple());
    admin.run(&format!("create role {role} login; create schema payments authorization {role}")).await;
    let options = database.url().parse::<PgConnectOptions>().unwrap().username(&role);
    let pool = PgPoolOptions::new().max_connections(1).connect_with(options).await.unwrap();
    let store = PostgresStore::new(pool.clone()).schema("payments").unwrap();
    store.migrate().await.unwrap_or_else(|error| panic!("{}", told(&error)));
    claimed(&store, "k").await;
    pool.close().await;
    admin.run(&format!("drop schema payments cascade; drop role {role}")).await;
}

#[tokio::test]
async fn no_time_zone_matters() {
    let database = Server::shared().database().await;
    let (store, _) = migrated(&database, 2).await;
    for zone in ["Pacific/Kiritimati", "Pacific/Pago_Pago", "Europe/Berlin"] {
        let options = database.url().parse::<PgConnectOptions>().unwrap().options([("timezone", zone)]);
        let abroad = PostgresStore::new(PgPoolOptions::new().connect_with(options).await.unwrap());
        let token = claimed(&abroad, zone).await;
        for store in [&store, &abroad] {
            let record = store.lookup(&id(zone)).await.unwrap().unwrap();
            let State::InFlight { lease_left } = record.state else { panic!("{record:?}") };
            assert!(lease_left <= LONG.term && lease_left > LONG.term / 2, "{zone}: {lease_left:?}");
        }
        let ended = Lease { term: Duration::ZERO, ..LONG };
        assert_eq!(store.renew(&id(zone), token, ended, None).await.unwrap(), Fenced::Applied);
        let record = abroad.lookup(&id(zone)).await.unwrap().unwrap();
        assert!(matches!(record.state, State::Abandoned { .. }), "{zone}: {record:?}");
    }
}

#[tokio::test]
async fn a_long_response_has_more_time_to_get_there_than_others() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 4).await;
    let token = claimed(&store, "k").await;
    let long = answer(&"x".repeat(8 << 20));
    let hasty = PostgresStore::new(pool).statement_time(Duration::from_millis(1));
    let fenced = until("it is stored", async || hasty.complete(&id("k"), token, &long, DAY).await.ok()).await;
    assert_eq!(fenced, Fenced::Applied);
}

/// Neither a lock on the table nor a synchronous standby that is away ends because nobody waits any more.
#[tokio::test(flavor = "multi_thread")]
async fn statements_that_are_given_up_leave_no_server_processes_behind() {
    let server = Server::own();
    let database = server.database().await;
    let (_, admin) = migrated(&database, 1).await;
    let blocker = database.pool(1).await;
    let store = PostgresStore::new(database.pool(5).await).statement_time(Duration::from_millis(300));
    let _ = until("it works", async || store.claim(&id("k"), &claim()).await.ok()).await;
    let at_work =
        "select count(*) from pg_stat_activity where query like '/* tower-idempotency */%' and state = 'active'";
    let stalls = [
        ("begin; lock table idempotency_keys in access exclusive mode", "rollback"),
        ("alter system set synchronous_standby_names = 'away'", "alter system reset synchronous_standby_names"),
    ];
    for (stall, relief) in stalls {
        blocker.run(stall).await;
        blocker.run("select pg_reload_conf()").await;
        let fails = async || store.claim(&id(&Token::random().as_uuid().to_string()), &claim()).await.err();
        for _ in 0..8 {
            until("a call fails", fails).await;
        }
        let left = admin.number(at_work).await;
        assert!(left <= 2, "{left} processes after {stall}");
        blocker.run(relief).await;
        blocker.run("select pg_reload_conf()").await;
        let _ = until("it works again", async || store.claim(&id("k"), &claim()).await.ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_only_reads_since_another_one_took_its_place_is_left_at_once() {
    let database = Server::shared().database().await;
    let (_, admin) = migrated(&database, 1).await;
    let alter = format!("alter database {}", database.name);
    admin.run(&format!("{alter} set default_transaction_read_only = on")).await;
    // Whoever connects now is on the old primary.
    let pool = database.pool(5).await;
    drop(join_all((0..5).map(|_| pool.acquire())).await);
    until("all are idle", async || (pool.num_idle() == 5).then_some(())).await;
    let store = PostgresStore::new(pool);
    admin.run(&format!("set default_transaction_read_only = off; {alter} reset default_transaction_read_only")).await;
    for number in 0..5 {
        claimed(&store, &number.to_string()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_serialization_failure_that_does_not_end_fails_the_call_after_five_tries() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 2).await;
    let held = claimed(&store, "held").await;
    pool.run(
        "create sequence tries;
         create function refuse() returns trigger language plpgsql as $$ begin
             perform nextval('tries');
             raise exception 'busy' using errcode = '40001';
         end $$;
         create trigger refuse before insert or update or delete on idempotency_keys
             for each statement execute function refuse()",
    )
    .await;
    for error in [
        store.claim(&id("new"), &claim()).await.unwrap_err(),
        store.renew(&id("held"), held, LONG, None).await.unwrap_err(),
        store.complete(&id("held"), held, &answer("x"), DAY).await.unwrap_err(),
        store.release(&id("held"), held).await.unwrap_err(),
    ] {
        assert!(error.is_unavailable() && told(&error).contains("busy"), "{}", told(&error));
    }
    assert_eq!(pool.number("select last_value from tries").await, 4 * 5);
    pool.run("drop trigger refuse on idempotency_keys").await;
    completed(&store, "held", held, "x").await;
    claimed(&store, "new").await;
}

#[tokio::test]
async fn the_connections_of_a_store_follow_the_options_of_the_pool_and_close_with_it() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 1).await;
    // So that the store cannot borrow it.
    let held = pool.acquire().await.unwrap();
    claimed(&store, "before").await;
    // As with a password that changes every hour.
    pool.set_connect_options((*pool.connect_options()).clone().application_name("renewed"));
    let admin = database.pool(1).await;
    end_idle_sessions(&admin).await;
    claimed(&store, "after").await;
    let sessions =
        "select count(*) from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()";
    assert_eq!(admin.number(&format!("{sessions} and application_name = 'renewed'")).await, 1);
    drop(held);
    pool.close().await;
    until("the sessions have ended", async || (admin.number(sessions).await == 0).then_some(())).await;
}

#[tokio::test]
async fn a_connection_that_is_kept_or_on_its_way_back_closes_with_the_pool() {
    for is_on_its_way in [false, true] {
        let database = Server::shared().database().await;
        let (_, admin) = migrated(&database, 1).await;
        let ((gate, is_open), waiting) = (tokio::sync::watch::channel(true), Runs::default());
        let counted = waiting.clone();
        let pool = PgPoolOptions::new().after_release(move |_, _| {
            let mut is_open = is_open.clone();
            (!*is_open.borrow()).then(|| counted.count());
            Box::pin(async move { Ok(is_open.wait_for(|is_open| *is_open).await.is_ok()) })
        });
        let pool = pool.connect_lazy_with((*admin.connect_options()).clone().application_name(&database.name));
        let store = PostgresStore::new(pool.clone());
        claimed(&store, "first").await;
        gate.send_replace(false);
        claimed(&store, "second").await;
        let sessions = format!("select count(*) from pg_stat_activity where application_name = '{}'", database.name);
        assert!(admin.number(&sessions).await > 0);
        if is_on_its_way {
            waiting.reach(1).await;
        }
        let closed = pool.close();
        assert!(!is_on_its_way || admin.number(&sessions).await > 0);
        gate.send_replace(true);
        closed.await;
        until("the sessions have ended", async || (admin.number(&sessions).await == 0).then_some(())).await;
    }
}

#[tokio::test]
async fn writes_in_a_row_need_no_ping_and_the_hooks_of_the_pool_still_run() {
    let database = Server::shared().database().await;
    let ((_, admin), returns) = (migrated(&database, 1).await, Runs::default());
    let counted = returns.clone();
    // sqlx calls this before each ping of a connection that comes back.
    let pool = PgPoolOptions::new().after_release(move |_, _| {
        counted.count();
        Box::pin(async { Ok(true) })
    });
    let store = PostgresStore::new(pool.connect_lazy_with((*admin.connect_options()).clone()));
    let returned = async || {
        let (before, key) = (returns.total(), Token::random().as_uuid().to_string());
        let token = claimed(&store, &key).await;
        assert_eq!(store.renew(&id(&key), token, LONG, None).await.unwrap(), Fenced::Applied);
        completed(&store, &key, token, "x").await;
        returns.total() - before
    };
    until("three writes share a connection", async || (returned().await == 0).then_some(())).await;
    let before = returns.total();
    let busy = async {
        while returns.total() == before {
            returned().await;
        }
    };
    tokio::time::timeout(PATIENCE, busy).await.expect("a busy connection comes back too");
}

#[tokio::test]
async fn a_purge_of_a_partitioned_table_removes_only_its_batch() {
    let database = Server::shared().database().await;
    let (_, pool) = migrated(&database, 2).await;
    let partitioned = "
        create table parts (like idempotency_keys including all) partition by hash (scope, idempotency_key);
        create table part_0 partition of parts for values with (modulus 2, remainder 0);
        create table part_1 partition of parts for values with (modulus 2, remainder 1);
        drop table idempotency_keys; alter table parts rename to idempotency_keys";
    pool.run(partitioned).await;
    fill(&pool, 100, OVER).await;
    fill(&pool, 100, "now() + interval '1 hour'").await;
    let store = PostgresStore::new(pool.clone());
    assert_eq!([store.purge(60).await.unwrap(), store.purge(60).await.unwrap()], [60, 40]);
    assert_eq!(pool.number("select count(*) from idempotency_keys where expires_at > now()").await, 100);
}

#[tokio::test]
async fn a_store_that_gets_no_connection_of_its_own_takes_one_of_the_application() {
    let database = Server::shared().database().await;
    let (_, admin) = migrated(&database, 1).await;
    let role = format!("clerk_{}", Token::random().as_uuid().simple());
    admin.run(&format!("create role {role} login connection limit 2; grant all on idempotency_keys to {role}")).await;
    let options = database.url().parse::<PgConnectOptions>().unwrap().username(&role);
    let pool = PgPoolOptions::new().max_connections(2).connect_with(options).await.unwrap();
    drop(join_all([pool.acquire(), pool.acquire()]).await);
    let store = PostgresStore::new(pool.clone());
    let token = claimed(&store, "k").await;
    completed(&store, "k", token, "x").await;
    pool.close().await;
    assert!(store.lookup(&id("k")).await.is_err());
    admin.run(&format!("drop owned by {role}; drop role {role}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_takes_too_long_is_ended_by_the_server_and_smaller_ones_follow() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 4).await;
    // Each row takes 10 ms to delete.
    pool.run(
        "create function slow() returns trigger language plpgsql as $$ begin perform pg_sleep(0.01); return old; end $$;
         create trigger slow before delete on idempotency_keys for each row execute function slow()",
    )
    .await;
    fill(&pool, 40, OVER).await;
    let store = store.purge_time(Duration::from_millis(250));
    assert_eq!(store.purge(1000).await.unwrap(), 40);
    assert_eq!(pool.number("select count(*) from idempotency_keys").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_of_a_purge_does_not_read_what_the_ones_before_removed() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 1).await;
    fill(&pool, 2000, OVER).await;
    pool.run("update idempotency_keys set purge_at = purge_at - random() * interval '1 hour'").await;
    pool.run("vacuum analyze idempotency_keys").await;
    // A report that has begun before keeps the entries of the index.
    let report = "set transaction isolation level repeatable read; select count(*) from idempotency_keys";
    let _report = database.pool(1).await.hold(report).await;
    let admin = database.pool(1).await;
    let read = async || {
        end_idle_sessions(&admin).await;
        admin
            .number("select idx_tup_read from pg_stat_user_indexes where indexrelname = 'idempotency_keys_purge_at'")
            .await
    };
    let before = read().await;
    for _ in 0..20 {
        assert_eq!(store.purge(100).await.unwrap(), 100);
    }
    let entries = read().await - before;
    assert!((2000..4000).contains(&entries), "{entries} entries for 2,000 records");
    assert_eq!(store.purge(100).await.unwrap(), 0);
    fill(&pool, 10, OVER).await;
    assert_eq!(store.purge(100).await.unwrap(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_that_were_planned_for_a_new_table_do_not_scan_it_after_it_has_grown() {
    let database = Server::shared().database().await;
    let (store, pool) = migrated(&database, 1).await;
    store.migrate_receipts().await.unwrap();
    pool.run("alter table idempotency_keys set (autovacuum_enabled = off)").await;
    let write = async |number: u32| {
        let key = number.to_string();
        let token = claimed(&store, &key).await;
        assert_eq!(store.renew(&id(&key), token, LONG, None).await.unwrap(), Fenced::Applied);
        match number % 2 {
            0 => completed(&store, &key, token, "x").await,
            _ => assert_eq!(store.release(&id(&key), token).await.unwrap(), Fenced::Applied),
        }
    };
    // A connection keeps the plan of a statement after its fifth execution.
    for round in 0..40 {
        join_all((round * 6..round * 6 + 6).map(write)).await;
    }
    fill(&pool, 50_000, "now() + interval '1 day'").await;
    join_all((1000..1006).map(write)).await;
    let admin = database.pool(1).await;
    end_idle_sessions(&admin).await;
    let scanned = admin.number("select seq_tup_read from pg_stat_user_tables where relname = 'idempotency_keys'").await;
    assert!(scanned < 50_000, "sequential scans have read {scanned} rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_completion_changes_no_index_also_if_interrupted_runs_are_kept_for_ever() {
    let database = Server::shared().database().await;
    let ((store, _), admin) = (migrated(&database, 1).await, database.pool(1).await);
    for (key, unsettled) in [("a", DAY), ("b", Duration::MAX)] {
        let claim = Claim::new(Token::random(), claim().fingerprint, Lease { unsettled, ..LONG });
        assert!(matches!(store.claim(&id(key), &claim).await.unwrap(), Claimed::Acquired { .. }));
        completed(&store, key, claim.token, "x").await;
    }
    end_idle_sessions(&admin).await;
    let hot = "select n_tup_hot_upd from pg_stat_user_tables where relname = 'idempotency_keys'";
    assert_eq!(admin.number(hot).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_acknowledged_survives_a_crash_where_commits_are_asynchronous() {
    let server = Server::own();
    let database = server.database().await;
    let pool = database.pool(5).await;
    pool.run("alter system set wal_writer_delay = '10s'").await;
    pool.run("select pg_reload_conf()").await;
    pool.run(&format!("alter database {} set synchronous_commit = off", database.name)).await;
    pool.close().await;

    let (store, _) = migrated(&database, 5).await;
    let token = claimed(&store, "completed").await;
    completed(&store, "completed", token, "charged").await;
    let released = claimed(&store, "released").await;
    let running = claimed(&store, "in flight").await;
    assert_eq!(store.release(&id("released"), released).await.unwrap(), Fenced::Applied);
    server.stop().await;
    server.start().await;

    let (store, _) = migrated(&database, 5).await;
    assert_eq!(kept(&store, "completed").await, Some(answer("charged")));
    let record = store.lookup(&id("in flight")).await.unwrap().unwrap();
    assert!(record.token == running && matches!(record.state, State::InFlight { .. }), "{record:?}");
    assert_eq!(store.lookup(&id("released")).await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_acknowledged_survives_a_server_that_is_killed_under_load() {
    concurrency::what_was_acknowledged_survives_a_kill(&Server::own()).await;
}
