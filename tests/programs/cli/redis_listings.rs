//! On Redis, the CLI's listings are complete, or the command fails.

use std::{
    io::{BufRead, BufReader},
    time::Duration,
};

use futures_util::future::join_all;
use support::redis_server::{Cluster, Server};
use tower_idempotency::RedisStore;

use crate::cli::program::{Program, Ran, SCOPE, claimed, id};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_only_read_gets_the_records_or_an_error() {
    let server = Server::start(&[]);
    claimed(&RedisStore::new(server.connect_patiently().await), &id(SCOPE, "k"), Duration::ZERO).await;
    server.command::<()>(&["ACL", "SETUSER", "default", "resetkeys", "%R~idempotency:*"]);
    let program = Program::on(&server.url());
    let stats = program.run(&["stats", "--json"]);
    let has_counts = stats.out.contains(r#""abandoned":1,"blocked":null"#);
    assert!(stats.code == Some(0) && has_counts && stats.error.contains("not counted"), "{stats:?}");
    assert_eq!(program.json(&["list"])[0]["key"], "k");
    program.refuses(&["list", "--half-done"], 1, &["permissions"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_fails_after_a_failover_between_two_pages_and_is_complete_when_it_is_repeated() {
    const RECORDS: usize = 2400;
    let mut cluster = Cluster::start(true);
    let store = RedisStore::cluster(cluster.connect_patiently().await);
    // The lines of one page do not fit into a pipe, so the CLI reads its second page only when the test lets it.
    join_all((0..RECORDS).map(async |key| claimed(&store, &id(SCOPE, &format!("{key:0200}")), Duration::ZERO).await))
        .await;
    let program = Program::on(&cluster.urls()[0].replace("redis:", "redis+cluster:"));
    let mut process = program.command(&["list", "--json"]).spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    (0..3).for_each(|shard| cluster.fail_over(shard));
    let listed = 1 + lines.count();
    let ran = Ran::from(process.wait_with_output().unwrap());
    assert!(ran.code == Some(1) && ran.error.contains("again"), "{listed} records, {ran:?}");
    assert_eq!(program.json(&["list"]).len(), RECORDS);
}
