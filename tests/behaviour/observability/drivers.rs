//! The stores' database drivers log no key, scope or response either.

use std::{io::Write, sync::Arc, thread};

use http::Extensions;
use support::{
    calls::{DAY, LONG, answer, claim, until},
    fresh::Fresh,
    mysql, postgres,
    prelude::Runs,
    sql::{Home, SqlPool, SqlStore},
};
use tower_idempotency::{
    IdempotencyKey, MySqlStore, Once, PostgresStore, Scope, Store,
    store::{Claimed, Committed, Fenced, Filter, RecordId, State, Token},
};
use tracing::{Event, Level, Span, Subscriber, info_span};
use tracing_subscriber::{Layer, filter::Targets, fmt, layer::Context, prelude::*, registry::LookupSpan};

use super::{Log, SECRET};

#[tokio::test]
async fn no_store_logs_a_key_scope_or_response() {
    for kind in ["memory", "wrapped", "mysql", "postgres", "redis", "sqlite"] {
        let store = Fresh::of(kind);
        let (log, _guard) = Log::start();
        make_each_call(&store).await;
        assert_no_secret(&log);
    }
}

#[tokio::test]
async fn statements_that_are_sent_as_text_log_no_values_on_connections_of_the_application() {
    let mysql = mysql::Server::shared().database().await;
    let postgres = postgres::Server::shared().database().await;
    let (mysql, postgres) = (mysql.pool(2).await, postgres.pool(2).await);
    let stores: [(&dyn SqlPool, Arc<dyn SqlStore>); 2] = [
        (&mysql, Arc::new(MySqlStore::new(mysql.clone()).own_connections(0))),
        (&postgres, Arc::new(PostgresStore::new(postgres.clone()).own_connections(0).without_prepared_statements())),
    ];
    for (pool, store) in stores {
        store.migrate().await.unwrap();
        let (log, _guard) = Log::start();
        make_each_call(&store).await;
        commit(pool, &*store).await;
        assert_eq!(store.list(&Filter::new().scope(Scope::new(SECRET)), None, 9).await.unwrap().records.len(), 3);
        assert!(log.text().contains("by the handler"), "the application's statements are still logged");
        assert_no_secret(&log);
    }
}

#[tokio::test]
async fn a_commit_that_a_shutdown_cuts_off_logs_no_values() {
    let database = postgres::Server::shared().database().await;
    let cut_off = move || {
        let (log, _guard) = Log::start();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let pool = database.application_pool(3).await;
            let store = pool.store();
            store.migrate().await.unwrap();
            pool.run(
                "create function stall() returns trigger language plpgsql as $$ begin perform pg_sleep(600); end $$;
                 create trigger stall after update on idempotency_keys execute function stall()",
            )
            .await;
            let asleep =
                "select count(*) from pg_stat_activity where datname = current_database() and wait_event = 'PgSleep'";
            tokio::select! {
                () = commit(&pool, &*store) => panic!("it has committed"),
                () = until("it is under way", async || (pool.number(asleep).await == 1).then_some(())) => {}
            }
        });
        drop(runtime);
        assert_no_secret(&log);
    };
    tokio::task::spawn_blocking(cut_off).await.unwrap();
}

/// `tracing` passes events to `log` only in a process that never had a subscriber, so this starts one.
#[tokio::test]
async fn an_application_with_the_crate_log_keeps_its_log_and_gets_no_values() {
    struct Logger(Log);
    impl log::Log for Logger {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }
        fn log(&self, record: &log::Record<'_>) {
            writeln!(self.0.clone(), "{}", record.args()).unwrap();
        }
        fn flush(&self) {}
    }
    if support::process::passed_alone(&[]) {
        return;
    }
    let log = Log::default();
    log::set_logger(Box::leak(Box::new(Logger(log.clone())))).unwrap();
    log::set_max_level(log::LevelFilter::Trace);
    for home in Home::each().await {
        let pool = home.pool(2).await;
        let store = pool.store();
        store.migrate().await.unwrap();
        commit(&*pool, &*store).await;
        let later = format!("select 'later on {:?}'", home.kind);
        pool.run(&later).await;
        until("it is logged", async || log.text().contains(&later).then_some(())).await;
    }
    let database = postgres::Server::shared().database().await;
    let pool = database.pool(2).await;
    pool.store().migrate_receipts().await.unwrap();
    let booked = Once::new(pool.store()).resumable().key(SECRET, SECRET).run(async move |attempt| {
        attempt.commit("book", &pool, async |_| Ok::<_, sqlx::Error>(SECRET.to_owned())).await
    });
    assert_eq!(booked.await.unwrap().into_result(), SECRET);
    assert_no_secret(&log);
}

/// Counts the events for which a layer finds a span, by the way in which it asks.
#[derive(Clone, Default)]
struct Found {
    by_current: Runs,
    by_context: Runs,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Found {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        if !Span::current().is_none() {
            self.by_current.count();
        }
        if context.event_span(event).is_some() {
            self.by_context.count();
        }
    }
}

/// Has another thread log a line in a span, and waits for that thread. sqlx asks this logger about each statement, so
/// some of these lines are logged exactly while the store mutes sqlx.
struct Bystander;

impl log::Log for Bystander {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        if metadata.target() == "sqlx::query" {
            thread::spawn(|| info_span!("other").in_scope(|| tracing::info!("a line"))).join().unwrap();
        }
        false
    }
    fn log(&self, _: &log::Record<'_>) {}
    fn flush(&self) {}
}

/// The subscriber and the logger are global, so this starts its own process.
#[tokio::test]
async fn a_layer_that_asks_its_context_finds_the_span_while_sqlx_is_muted() {
    if support::process::passed_alone(&[]) {
        return;
    }
    let database = postgres::Server::shared().database().await;
    let pool = database.pool(2).await;
    let store = pool.store();
    store.migrate().await.unwrap();
    let log = Log::default();
    let found = Found::default();
    let only_the_bystander = Targets::new().with_target(module_path!(), Level::INFO);
    let layers = fmt::layer().with_writer(log.clone()).and_then(found.clone());
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layers).with(only_the_bystander))
        .unwrap();
    log::set_logger(&Bystander).unwrap();
    log::set_max_level(log::LevelFilter::Trace);

    commit(&pool, &*store).await;

    let lines = log.lines(&[]).len();
    assert!(found.by_current.total() < lines, "no line was logged while sqlx was muted");
    assert_eq!(found.by_context.total(), lines);
    assert_eq!(log.lines(&["other"]).len(), lines, "the layer `fmt` prints the span too");
}

async fn commit(pool: &dyn SqlPool, store: &dyn SqlStore) {
    // PostgreSQL gets a long response in a statement of its own.
    for response in [SECRET.to_owned(), SECRET.repeat(8192)] {
        let ((id, token), mut prepared) = (claimed(store).await, Extensions::new());
        let mut transaction = store.prepare(&id, token, &mut prepared);
        pool.write(&prepared, "select 'by the handler'").await.unwrap();
        assert_eq!(transaction.commit(&answer(&response), DAY).await.unwrap(), Committed::Applied);
    }
}

async fn claimed(store: &(impl Store + ?Sized)) -> (RecordId, Token) {
    let claim = claim();
    let key = IdempotencyKey::new(&format!("{SECRET}-{}", claim.token.as_uuid())).unwrap();
    let id = RecordId::new(Scope::new(SECRET), key);
    assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { .. }));
    (id, claim.token)
}

async fn make_each_call(store: &impl Store) {
    let (id, token) = claimed(store).await;
    assert_eq!(store.renew(&id, token, LONG, Some(&answer(SECRET))).await.unwrap(), Fenced::Applied);
    assert_eq!(store.complete(&id, token, &answer(SECRET), DAY).await.unwrap(), Fenced::Applied);
    assert_eq!(store.lookup(&id).await.unwrap().unwrap().state, State::Completed(answer(SECRET)));
    let (id, token) = claimed(store).await;
    assert_eq!(store.release(&id, token).await.unwrap(), Fenced::Applied);
    let (id, token) = claimed(store).await;
    assert_eq!(store.complete(&id, token, &answer(SECRET), Default::default()).await.unwrap(), Fenced::Applied);
    store.purge(10).await.unwrap();
}

fn assert_no_secret(log: &Log) {
    let hexadecimal: String = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
    let text = log.text().to_lowercase().replace(r"\\x", "").replace(r"\x", "");
    assert_eq!(text.lines().find(|line| line.contains(SECRET) || line.contains(&hexadecimal)), None);
}
