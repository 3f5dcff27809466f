//! Dumps of Redis.

use std::sync::{
    LazyLock,
    atomic::{AtomicUsize, Ordering},
};

use async_trait::async_trait;
use base64::{Engine, prelude::BASE64_STANDARD};
use redis::{Client, Commands, Connection};
use support::{redis_server::Server, sql::SqlPool};

use super::{Backend, without_times};

/// A numbered database on a server that all tests share. The keys in a dump are fixed, so a prefix would not do.
pub(super) struct Database {
    url: String,
}

impl Database {
    pub(super) fn new() -> Self {
        static SERVER: LazyLock<Server> = LazyLock::new(|| Server::start(&["--databases", "1000"]));
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        Self { url: format!("{}/{}", SERVER.url(), NEXT.fetch_add(1, Ordering::Relaxed)) }
    }

    fn connection(&self) -> Connection {
        Client::open(self.url()).unwrap().get_connection().unwrap()
    }

    fn entries(&self) -> impl Iterator<Item = (String, u64, Vec<u8>)> {
        let mut connection = self.connection();
        let mut keys: Vec<String> = connection.keys("*").unwrap();
        keys.sort();
        keys.into_iter().map(move |key| (key.clone(), connection.pttl(&key).unwrap(), connection.get(&key).unwrap()))
    }
}

#[async_trait]
impl Backend for Database {
    fn url(&self) -> String {
        self.url.clone()
    }

    fn dump(&self) -> String {
        let line = |(key, millis, value)| serde_json::json!([key, millis, BASE64_STANDARD.encode(value)]);
        self.entries().map(|entry| line(entry).to_string() + "\n").collect()
    }

    async fn load(&self, dump: &str) {
        let mut connection = self.connection();
        for line in dump.lines() {
            let (key, millis, value): (String, u64, String) = serde_json::from_str(line).unwrap();
            let () = connection.pset_ex(key, BASE64_STANDARD.decode(value).unwrap(), millis).unwrap();
        }
    }

    async fn records(&self) -> Vec<String> {
        let line = |(key, _, value): (String, u64, Vec<u8>)| {
            let value = without_times(&with_century(value)).escape_ascii().to_string();
            format!("{key} {}", value.replace(value.split(' ').nth(2).unwrap(), "token"))
        };
        self.entries().map(line).collect()
    }

    async fn sql(&self) -> Option<Box<dyn SqlPool>> {
        None
    }
}

/// Up to 0.1.5, Redis has one lifetime for "until it is finished" and "for ever", which have their own since. So has
/// a key without a recovery, once a scan has marked it as stuck.
fn with_century(mut record: Vec<u8>) -> Vec<u8> {
    for lifetime in [b" 0003122064000000", b" 0007884000000000", b" 0006654096000000"] {
        if let Some(at) = record.windows(lifetime.len()).position(|field| field == lifetime) {
            record[at..at + lifetime.len()].copy_from_slice(b" 0003153600000000");
        }
    }
    record
}
