//! Each row of "What survives a failure", with two instances of the printed server and Redis as the store.

use std::{any::Any, iter};

use support::postgres::Standby;
use tower_idempotency::{IdempotencyKey, RedisStore, store::RecordId};

use super::*;

const DURABLE: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// Makes each commit of a note wait while the table `gate` is locked.
const GATE: &str = "create table gate ();
    create function pass() returns trigger language plpgsql as 'begin perform from gate; return null; end';
    create constraint trigger pass after insert on notes initially deferred for each row execute function pass()";

/// The statement in which a failure finds the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    Insert,
    Commit,
}

/// Both instances reach their servers through the same two proxies.
struct Service {
    first: Instance,
    second: Instance,
    redis: redis_server::Server,
    to_redis: Proxy,
    to_database: Proxy,
    pool: PgPool,
}

impl Service {
    async fn start(database: &Database, settings: &[&str]) -> Self {
        let redis = redis_server::Server::start(settings);
        let to_redis = Proxy::before(redis.address()).await;
        let to_database = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
        let url = database.url().replace(&format!(":{}/", database.port), &format!(":{}/", to_database.port()));
        let [first, second] = [(); 2].map(|()| {
            let mut command = configured(Command::new(env!("CARGO_BIN_EXE_production_on_redis")), &url);
            Instance::of_page(command.env("IDEMPOTENCY_REDIS_URL", format!("redis://127.0.0.1:{}", to_redis.port())))
        });
        let pool = add_users(database).await;
        pool.run(GATE).await;
        Self { first, second, redis, to_redis, to_database, pool }
    }

    /// Sends a note to the first instance, and holds its handler until the lock is dropped.
    async fn hold(&self, key: &str, moment: Moment) -> (impl Future<Output = Answer>, Box<dyn Any + Send>) {
        let table = if moment == Moment::Insert { "notes" } else { "gate" };
        let lock = self.pool.hold(&format!("lock table {table}")).await;
        let waiting = format!("select count(*) from pg_locks where relation = '{table}'::regclass and not granted");
        let is_blocked = async || (self.pool.number(&waiting).await > 0).then_some(());
        // On a busy machine, a request can time out before it reaches that statement.
        loop {
            let mut request = Box::pin(self.first.send_once("anna", key, key));
            tokio::select! {
                answer = &mut request => assert_eq!(answer.status, 503),
                () = until("the handler is blocked", is_blocked) => return (request, lock),
            }
        }
    }

    /// Returns the status that a retry at the second instance ends with, whether it is a replay, and the key's notes.
    async fn retry(&self, key: &str) -> (u16, bool, i64) {
        let answer = self.second.send("anna", key, key).await;
        (answer.status.as_u16(), answer.is_replay(), notes(&self.pool, key).await)
    }

    /// Finishes a note, and waits until the store has its response.
    async fn finish(&self, key: &str) {
        assert_eq!(self.first.send("anna", key, key).await.status, 201);
        assert_eq!(self.retry(key).await, (201, true, 1));
    }
}

async fn notes(pool: &PgPool, key: &str) -> i64 {
    until("the database replies", async || {
        let count = sqlx::query_scalar("select count(*) from notes where text = $1");
        count.bind(key.as_bytes()).fetch_one(pool).await.ok()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_note_whose_client_disconnects_is_written_once() {
    let service = Service::start(&postgres::schema().await, &[]).await;
    let (request, lock) = service.hold("k", Moment::Insert).await;
    drop(request);
    drop(lock);
    assert_eq!(service.retry("k").await, (201, true, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_blocks_the_key_and_its_note_is_not_written_again() {
    let service = Service::start(&postgres::schema().await, &[]).await;
    let (request, lock) = service.hold("k", Moment::Commit).await;
    kill(Pid::from_raw(service.first.running.process.id().cast_signed()), Signal::SIGKILL).unwrap();
    drop(request);
    until("the process has ended", async || TcpStream::connect(&service.first.url["http://".len()..]).await.err())
        .await;
    drop(lock);
    until("the commit ends", async || (notes(&service.pool, "k").await == 1).then_some(())).await;

    let store = RedisStore::connect(service.redis.url()).await.unwrap();
    let id = RecordId::new("user/1".into(), IdempotencyKey::new("k").unwrap());
    let state = store.lookup(&id).await.unwrap().unwrap().state;
    assert!(matches!(state, State::InFlight { lease_left } if lease_left.as_secs() <= 30), "{state:?}");
    end_lease_of(&store, &id).await;
    let retry = async || Some(service.second.send_once("anna", "k", "k").await).filter(|retry| retry.status == 409);
    assert_eq!(until("the retry is rejected", retry).await.problem(), "outcome-unknown");
    assert_eq!(notes(&service.pool, "k").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_database_gives_503_or_a_stored_500_and_repeats_no_write() {
    let server = postgres::Server::own();
    let service = Service::start(&server.database().await, &[]).await;
    for (key, moment, status, retried) in
        [("a", Moment::Insert, 503, (201, false, 1)), ("b", Moment::Commit, 500, (500, true, 0))]
    {
        let (request, lock) = service.hold(key, moment).await;
        let (interrupted, ()) = tokio::join!(request, server.stop());
        assert_eq!(interrupted.status, status, "{moment:?}");
        drop(lock);
        server.start().await;
        assert_eq!(service.retry(key).await, retried, "{moment:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_that_loses_the_reply_to_a_commit_gives_a_stored_500_and_repeats_no_write() {
    let server = postgres::Server::own();
    let database = server.database().await;
    let service = Service::start(&database, &[]).await;
    let mut standby = block_in_place(|| Standby::of(&server));
    service.to_database.lose_answers_to(Some(b"COMMIT"));
    assert_eq!(service.first.send("anna", "a", "a").await.status, 500);
    service.to_database.heal();

    server.demote().await;
    server.stop().await;
    block_in_place(|| standby.promote());
    service.to_database.lead_to(([127, 0, 0, 1], standby.port).into());
    let promoted = database.url().replace(&format!(":{}/", database.port), &format!(":{}/", standby.port));
    let service = Service { pool: PgPool::connect_lazy(&promoted).unwrap(), ..service };
    assert_eq!(service.retry("a").await, (500, true, 1));
    service.finish("b").await;
}

#[ignore = "it waits for real timeouts, so `just release-check` runs it"]
#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_vanishes_gives_503_or_a_stored_500_and_repeats_no_write() {
    let trial = async |(moment, status, retried)| {
        let service = Service::start(&postgres::schema().await, &[]).await;
        let (request, lock) = service.hold("k", moment).await;
        service.to_database.silence_open();
        drop(lock);
        assert_eq!(request.await.status, status, "{moment:?}");
        assert_eq!(service.retry("k").await, retried, "{moment:?}");
    };
    join_all([(Moment::Insert, 503, (201, false, 1)), (Moment::Commit, 500, (500, true, 1))].map(trial)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_a_durable_redis_repeats_neither_a_running_nor_a_finished_note() {
    let service = Service::start(&postgres::schema().await, &DURABLE).await;
    service.finish("finished").await;
    let (request, lock) = service.hold("running", Moment::Insert).await;
    service.redis.kill();
    drop(lock);
    assert_eq!(request.await.status, 201);
    assert_eq!(service.second.send_once("anna", "new", "new").await.status, 503);
    assert_eq!(notes(&service.pool, "new").await, 0);
    service.redis.start_again();
    for key in ["finished", "running"] {
        assert_eq!(service.retry(key).await, (201, true, 1), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_redis_with_its_defaults_repeats_a_finished_note() {
    let service = Service::start(&postgres::schema().await, &[]).await;
    service.finish("k").await;
    service.redis.kill();
    service.redis.start_again();
    assert_eq!(service.retry("k").await, (201, false, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_of_redis_repeats_only_the_notes_that_its_replica_has_missed() {
    let service = Service::start(&postgres::schema().await, &[]).await;
    let replica = service.redis.replica();
    service.finish("copied").await;
    service.redis.command::<()>(&["SET", "marker", "1"]);
    until("the replica has the note", async || replica.command::<bool>(&["EXISTS", "marker"]).then_some(())).await;
    replica.command::<()>(&["REPLICAOF", "NO", "ONE"]);
    service.finish("missed").await;
    service.redis.kill();
    service.to_redis.lead_to(replica.address());
    assert_eq!(service.retry("copied").await, (201, true, 1));
    assert_eq!(service.retry("missed").await, (201, false, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_or_an_eviction_repeats_a_finished_note_and_nothing_is_logged_about_it() {
    let service = Service::start(&postgres::schema().await, &DURABLE).await;
    let redis = &service.redis;
    service.finish("flushed").await;
    redis.command::<()>(&["FLUSHDB"]);
    assert_eq!(service.retry("flushed").await, (201, false, 2));

    service.finish("evicted").await;
    redis.command::<()>(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", "1"]);
    until("the keys are evicted", async || (redis.command::<u32>(&["DBSIZE"]) == 0).then_some(())).await;
    redis.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    assert_eq!(service.retry("evicted").await, (201, false, 2));

    kill(Pid::from_raw(service.second.running.process.id().cast_signed()), Signal::SIGKILL).unwrap();
    let log: String = block_in_place(|| iter::from_fn(|| service.second.running.next_line()).collect());
    assert!(!log.contains("key_hash"), "{log}");
}
