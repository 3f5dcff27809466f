//! Each command on each store, with records that a real service has written.

use std::{io::Write, process::Stdio, sync::Arc, time::Duration};

use http::StatusCode;
use serde_json::{Value, json};
use support::{mysql, postgres, redis_server, sqlite};
use tower_idempotency::{MySqlStore, PostgresStore, RedisStore, SqliteStore, Store, StoredResponse, store::Fenced};

use crate::cli::program::{Program, SCOPE, Service, claimed, has_all, id, numbers};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn every_command_does_its_work_on_postgresql() {
    let server = postgres::Server::shared();
    let database = server.database().await;
    let program = Program::on(database.url()).with(&["--table", "keys_of_the_shop", "--schema", "shop"]);
    let store = PostgresStore::new(database.pool(4).await).table("keys_of_the_shop").unwrap().schema("shop").unwrap();
    check(&program, store, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_does_its_work_on_mariadb() {
    let server = mysql::Server::shared();
    let database = server.database().await;
    let program = Program::on(database.url());
    check(&program, MySqlStore::new(database.pool(4).await), true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_does_its_work_on_sqlite() {
    let folder = sqlite::Folder::new();
    let program = Program::on(&format!("sqlite:{}", folder.file().display()));
    let pool = sqlx::SqlitePool::connect_lazy_with(SqliteStore::options(folder.file()));
    check(&program, SqliteStore::new(pool), true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_does_its_work_on_redis() {
    let server = redis_server::Server::start(&["--requirepass", "secret"]);
    let program = Program::on(&server.url()).with(&["--prefix", "shop:"]);
    check(&program, RedisStore::new(server.connect().await).prefix("shop:"), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_does_its_work_on_a_redis_cluster() {
    let cluster = redis_server::Cluster::start(false);
    let nodes: Vec<_> = cluster.primaries.iter().map(|node| node.address().to_string()).collect();
    let program = Program::on(&format!("redis+cluster://{}", nodes.join(",")));
    check(&program, RedisStore::cluster(cluster.connect().await), false).await;
}

/// A store and its program in a file, for what is the same on all stores.
pub(crate) async fn on_sqlite() -> (Program, Arc<dyn Store>, sqlite::Folder) {
    let folder = sqlite::Folder::new();
    let store = SqliteStore::open(folder.file()).await.unwrap();
    (Program::on(&format!("sqlite:{}", folder.file().display())), Arc::new(store), folder)
}

async fn check(program: &Program, store: impl Store + Clone, is_sql: bool) {
    migrates(program, is_sql);
    claimed(&store, &id(SCOPE, "in flight"), HOUR).await;
    claimed(&store, &id(SCOPE, "abandoned"), Duration::ZERO).await;
    complete(&store, "completed", HOUR).await;
    complete(&store, "expired", Duration::from_millis(1)).await;
    while store.lookup(&id(SCOPE, "expired")).await.unwrap().is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    lists(program, is_sql);
    counts(program, is_sql);
    shows(program);
    refuses(program);
    purges(program, is_sql);
    handles_long_keys(program, &store).await;
    settles(program, store.clone()).await;
    releases(program, store.clone()).await;
    super::half_done::lets_work_go_on(program, store.clone()).await;
    super::forgetting::erases_and_forgets(program, store.clone()).await;
    super::corrections::replaces_no_finding_in_silence(program, store).await;
}

async fn handles_long_keys(program: &Program, store: &impl Store) {
    use tower_idempotency::{IdempotencyKey, Scope, store::RecordId};
    let (paid, unpaid) = ("k".repeat(256), "k".repeat(1024));
    for key in [&paid, &unpaid] {
        let id = RecordId::new(Scope::new("long"), IdempotencyKey::from_stored(key).unwrap());
        claimed(store, &id, Duration::ZERO).await;
        assert!(program.json(&["list", "--scope", "long"]).iter().any(|record| record["key"] == **key));
    }
    program.says(&["settle", &paid, "--scope", "long", "--status", "201", "--yes"]);
    program.says(&["release", &format!("\"{unpaid}\""), "--scope", "long", "--yes", &program.attempt("long", &unpaid)]);
    let left = program.json(&["list", "--scope", "long"]);
    assert_eq!((left.len(), &left[0]["key"], &left[0]["status"]), (1, &json!(paid), &json!("completed")));
}

async fn complete(store: &impl Store, key: &str, retention: Duration) {
    let id = id(SCOPE, key);
    let token = claimed(store, &id, HOUR).await;
    let response = http::Response::builder().status(201).header("location", "/ch/7").body("secret".into()).unwrap();
    let fenced = store.complete(&id, token, &StoredResponse::of(&response), retention).await;
    assert_eq!(fenced.unwrap(), Fenced::Applied);
}

fn migrates(program: &Program, is_sql: bool) {
    if !is_sql {
        program.refuses(&["schema"], 2, &["Redis", "schema"]);
        let ran = program.run(&["migrate"]);
        assert!(ran.code == Some(0) && ran.out.contains("Redis"), "{ran:?}");
        // The servers of the tests write no file.
        assert!(has_all(&ran.error, &["warning", "appendonly"]), "{ran:?}");
        return;
    }
    assert!(program.says(&["schema"]).contains("create table if not exists"));
    for _ in 0..2 {
        assert!(program.says(&["migrate"]).contains("table"));
    }
}

fn lists(program: &Program, is_sql: bool) {
    let keys = |arguments: &[&str]| {
        let found = program.json(&[&["list"], arguments].concat());
        let mut keys: Vec<_> = found.iter().map(|record| record["key"].as_str().unwrap().to_owned()).collect();
        keys.sort();
        keys
    };
    assert_eq!(keys(&[]), ["abandoned", "completed", "in flight"]);
    assert_eq!(keys(&["--status", "abandoned"]), ["abandoned"]);
    assert_eq!(keys(&["--status", "in-flight", "--status", "completed"]), ["completed", "in flight"]);
    assert_eq!(keys(&["--scope", SCOPE]).len(), 3);
    assert_eq!(keys(&["--scope", ""]), [""; 0]);
    assert_eq!(keys(&["--status", "abandoned", "--older-than", "1h"]), [""; 0]);
    if is_sql {
        assert_eq!(keys(&["--older-than", "1ms"]).len(), 3);
    } else {
        program.refuses(&["list", "--older-than", "1ms"], 2, &["--status abandoned"]);
    }

    let table = program.says(&["list"]);
    let row = |start: &str| table.lines().find(|line| line.starts_with(start)).unwrap_or_else(|| panic!("{table}"));
    assert!(row("STATUS").ends_with("SCOPE"));
    // A key and a scope with a blank stand in quotes, as one can give them.
    assert!(row("in-flight").contains(r#""in flight""#) && row("in-flight").ends_with(r#""tenant 42""#), "{table}");
    assert!(row("completed").contains(" 201 ") && !table.contains("secret"), "{table}");
}

fn counts(program: &Program, is_sql: bool) {
    let stats = &program.json(&["stats"])[0];
    assert_eq!((&stats["in_flight"], &stats["abandoned"], &stats["completed"]), (&json!(1), &json!(1), &json!(1)));
    assert_eq!(stats["expired"], u8::from(is_sql));
    assert_eq!(stats["oldest_abandoned"]["key"], "abandoned");
    let text = program.says(&["stats"]);
    assert!(has_all(field(&text, "abandoned"), &["abandoned", "\"tenant 42\""]), "{text}");
}

/// Returns the rest of the line that has this label.
#[track_caller]
fn field<'a>(text: &'a str, label: &str) -> &'a str {
    text.lines().find_map(|line| line.strip_prefix(label)).expect(text).trim_start()
}

fn shows(program: &Program) {
    let show = |key: &str| program.says(&["show", key, "--scope", SCOPE]);
    assert!(field(&show("in flight"), "status").starts_with("in-flight"));
    assert!(field(&show("\"abandoned\""), "status").starts_with("abandoned"));
    let completed = show("completed");
    assert!(completed.contains("201 Created") && completed.contains("location: /ch/7"), "{completed}");
    assert!(numbers(field(&completed, "body")) == [6] && !completed.contains("secret"), "{completed}");
    assert_eq!(program.says(&["show", "completed", "--scope", SCOPE, "--body"]), "secret");

    let listed = program.json(&["list", "--status", "completed"]).remove(0);
    assert_eq!(listed["key_hash"], id(SCOPE, "completed").key_hash());
    assert!(completed.contains(&id(SCOPE, "completed").key_hash()), "{completed}");

    let document = |more: &[&str]| program.json(&[&["show", "completed", "--scope", SCOPE], more].concat()).remove(0);
    assert_eq!(document(&[])["response"]["headers"], json!([["location", "/ch/7"]]));
    assert_eq!(document(&[])["response"]["body"], Value::Null);
    assert_eq!(document(&[])["key_hash"], listed["key_hash"]);
    assert_eq!(document(&["--body"])["response"]["body"], "secret");
}

fn refuses(program: &Program) {
    for (key, term) in
        [("in flight", "lease"), ("completed", "response"), ("expired", "no record"), ("nowhere", "no record")]
    {
        program.refuses(&["settle", key, "--scope", SCOPE, "--status", "200", "--yes"], 3, &[key, term]);
        program.refuses(&["release", key, "--scope", SCOPE, "--yes"], 3, &[key, term]);
    }
    program.refuses(&["show", "abandoned"], 3, &["idempotency list", "--scope"]);
    program.refuses(&["show", "abandoned", "--scope", "-"], 3, &["\"-\"", "--scope"]);
    // Nobody is there to answer.
    program.refuses(&["settle", "abandoned", "--scope", SCOPE, "--status", "200"], 2, &["--yes"]);
    program.refuses(&["release", "abandoned", "--scope", SCOPE, &program.attempt(SCOPE, "abandoned")], 2, &["--yes"]);
    for inexact in [&[][..], &["--attempt", "1"]] {
        program.refuses(&[&["release", "abandoned", "--scope", SCOPE, "--yes"], inexact].concat(), 2, &["--attempt"]);
    }
    assert_eq!(program.json(&["show", "abandoned", "--scope", SCOPE])[0]["status"], "abandoned");
}

fn purges(program: &Program, is_sql: bool) {
    if is_sql {
        program.refuses(&["purge"], 2, &["--yes"]);
        assert_eq!(numbers(&program.says(&["purge", "--yes"])), [1]);
        assert_eq!(program.json(&["purge", "--yes"]), [json!({ "removed": 0 })]);
    } else {
        assert!(program.says(&["purge"]).contains("Redis"));
    }
    assert_eq!(program.json(&["list"]).len(), 3, "what is not over stays");
}

async fn settles(program: &Program, store: impl Store) {
    let service = Service::start(store).await;
    assert_eq!(service.charge("pay-1").await.status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(service.charge("pay-1").await.problem(), "outcome-unknown");
    let show = ["show", "pay-1", "--scope", SCOPE];
    let shown = program.says(&show);
    assert!(has_all(field(&shown, "step"), &["reserve", " finished"]) && !shown.contains("seat"), "{shown}");
    let show = [&show[..], &["--body"]].concat();
    program.refuses(&show, 3, &["response"]);
    let step = json!({ "name": "reserve", "is_finished": true, "result": "seat 7" });
    assert_eq!(program.json(&show)[0]["steps"], json!([step]));

    let body: Vec<u8> = (0..=255).collect();
    let settle = ["settle", "pay-1", "--scope", SCOPE, "--status", "202", "--retention", "1d", "--yes"];
    program.refuses(&settle, 3, &["reserve", "--erase-steps"]);
    let mut command = program.command(&[&settle[..], &["--erase-steps"]].concat());
    command.args(["--header", "content-type: application/x-receipt", "--header", "x-by: a", "--header", "x-by: b"]);
    let mut settling = command.args(["--body", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    settling.stdin.take().unwrap().write_all(&body).unwrap();
    let settled = tokio::task::block_in_place(|| settling.wait_with_output().unwrap());
    assert!(settled.status.success(), "{settled:?}");
    assert!(has_all(str::from_utf8(&settled.stdout).unwrap(), &["pay-1", "202"]), "{settled:?}");

    let retry = service.charge("pay-1").await;
    assert_eq!((retry.status, retry.is_replay(), &retry.body[..]), (StatusCode::ACCEPTED, true, &body[..]));
    assert_eq!(retry.headers["content-type"], "application/x-receipt");
    assert_eq!(retry.headers.get_all("x-by").iter().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(service.runs.total(), 1);
    assert_eq!(program.output(&["show", "pay-1", "--scope", SCOPE, "--body"]).stdout, body);
}

async fn releases(program: &Program, store: impl Store) {
    let service = Service::start(store).await;
    assert_eq!(service.charge("pay-2").await.status, StatusCode::GATEWAY_TIMEOUT);
    program.refuses(&["release", "pay-2", "--scope", SCOPE, "--yes"], 3, &["reserve", "--erase-steps"]);
    let released = program.json(&[
        "release",
        "pay-2",
        "--scope",
        SCOPE,
        "--yes",
        "--erase-steps",
        &program.attempt(SCOPE, "pay-2"),
    ]);
    assert_eq!(released, [json!({ "scope": SCOPE, "key": "pay-2", "outcome": "released" })]);
    assert_eq!(service.charge("pay-2").await.text(), "attempt 1");
    assert_eq!(service.runs.total(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_sqlite_path_creates_no_file() {
    let folder = sqlite::Folder::new();
    let program = Program::on(&format!("sqlite:{}", folder.file().display()));
    for command in [&["list"][..], &["show", "k"], &["purge"]] {
        assert_eq!(program.run(command).code, Some(1), "{command:?}");
        assert!(!folder.file().exists(), "{command:?}");
    }
}
