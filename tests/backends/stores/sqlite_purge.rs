//! How much the purge reads from a SQLite file, which it does under the only write lock.

#![cfg(target_os = "linux")]

use std::{fs, sync::Arc};

use support::{
    calls::{claimed, completed},
    process,
    sqlite::{Folder, run},
};
use tower_idempotency::Purge;

const RECORDS: usize = 200;
const SIZE: usize = 500_000;

fn bytes_read() -> usize {
    let counters = fs::read_to_string("/proc/self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap()
}

#[tokio::test]
async fn the_purge_of_sqlite_reads_each_response_only_a_few_times() {
    // The counter belongs to the whole process.
    if process::passed_alone(&[]) {
        return;
    }
    let folder = Folder::new();
    let store = Arc::new(folder.store().await);
    let body = "x".repeat(SIZE);
    for key in (0..RECORDS).map(|number| number.to_string()) {
        completed(&store, &key, claimed(&store, &key).await, &body).await;
    }
    run(&folder.pool().await, "update idempotency_keys set expires_at = 1, purge_at = 1").await;

    let before = bytes_read();
    assert_eq!(Purge::new(store).run().await.unwrap(), RECORDS);
    let times = (bytes_read() - before) / (RECORDS * SIZE);
    println!("each response was read {times} times");
    assert!(times < 6, "each response was read {times} times");
}
