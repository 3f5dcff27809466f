//! Times `stats`, `list` and `apply` with 1,000 and 10,000 affected keys among a million, for docs/costs.md.

use std::time::Instant;

use futures_util::{StreamExt, stream};
use support::{postgres, redis_server, sql::SqlPool};
use tower_idempotency::{PostgresStore, RedisStore, Store};

use crate::cli::{
    blocked_in_bulk::{APPLY, RELEASE, recommended, send, settle},
    findings::charge,
    program::{Program, finding, is_progress, outcomes},
};

const RECORDS: u32 = 1_000_000;

/// A third of the affected keys are blocked, a third have an unfinished step, and a third have a stored error. `apply`
/// resolves all of them, so that the next round begins with the million again.
async fn measure(name: &str, program: &Program, store: impl Store + Clone) {
    let layer = recommended(store.clone());
    for affected in [1_000, 10_000] {
        let affect = async |number: u32| match (number % 3, format!("{affected}-{number}")) {
            (0, key) => drop(send(&layer, &key, None).await),
            (1, key) => drop(send(&layer, &key, Some(500)).await),
            (_, key) => drop(charge(store.clone(), &key).await),
        };
        stream::iter(0..affected).for_each_concurrent(32, affect).await;
        let timed = |command: &[&str], input: &str| {
            let start = Instant::now();
            let ran = program.feed(command, input);
            let progress = ran.error.lines().filter(|line| is_progress(line)).count();
            println!("{name}, {affected} keys: {command:?} {:.1?}, {progress} lines of progress", start.elapsed());
            assert_eq!(ran.code, Some(0), "{}", ran.error);
            ran
        };
        timed(&["stats"], "");
        let (mut file, mut steps) = (String::new(), String::new());
        for kind in ["--blocked", "--server-errors", "--half-done"] {
            for (at, line) in timed(&["list", kind, "--json"], "").out.lines().enumerate() {
                let line = serde_json::from_str(line).unwrap();
                file += &match kind {
                    "--half-done" => finding(&line, r#""action": "settle-step", "result": 7"#),
                    _ if at % 2 == 0 => finding(&line, RELEASE),
                    _ => settle(&line, r#"{"status": 201}"#),
                };
                steps.extend((kind == "--half-done").then(|| format!("{}\n", line["key"].as_str().unwrap())));
            }
        }
        assert_eq!(outcomes(&timed(&APPLY, &file).error), [affected.into(), 0, 0, 0, 0]);
        let finish = async |key| assert_eq!(charge(store.clone(), key).await, Some(7));
        stream::iter(steps.lines()).for_each_concurrent(32, finish).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark of several minutes, for docs/costs.md"]
async fn benchmark_commands_among_a_million_keys_on_postgresql() {
    let database = postgres::Server::shared().database().await;
    let pool = database.pool(4).await;
    let store = PostgresStore::new(pool.clone());
    store.migrate_receipts().await.unwrap();
    let fill = format!(
        "insert into idempotency_keys (scope, idempotency_key, status, attempt, token, request_hash, response_status,
            response_body, lease_until, expires_at, purge_at)
        select 'user/' || n % 10000, gen_random_uuid(), 'COMPLETED', 1, gen_random_uuid(), sha256(''), 201,
            repeat('x', 200)::bytea, now(), now() + interval '1 day', now() + interval '1 day'
        from generate_series(1, {RECORDS}) n;
        analyze idempotency_keys"
    );
    pool.run(&fill).await;
    let store = std::sync::Arc::new(store);
    send(&recommended(store.clone()), "paid", Some(201)).await;
    measure("PostgreSQL", &Program::on(database.url()), store).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark of several minutes, for docs/costs.md"]
async fn benchmark_commands_among_a_million_keys_on_redis() {
    let server = redis_server::Server::start(&[]);
    let store = RedisStore::new(server.connect_patiently().await);
    send(&recommended(store.clone()), "paid", Some(201)).await;
    let copy = "for n = ARGV[1], ARGV[1] + 9999 do redis.call('COPY', KEYS[1], 'idempotency:user/' .. n % 10000 .. ':' .. n) end";
    for first in (0..RECORDS).step_by(10_000) {
        server.command::<()>(&["EVAL", copy, "1", "idempotency:shop:paid", &first.to_string()]);
    }
    assert!(server.command::<u32>(&["DBSIZE"]) > RECORDS);
    measure("Redis", &Program::on(&server.url()), store).await;
}
