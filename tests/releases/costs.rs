//! Requests and idle time cost at most a tenth more than in the previous release, except where the changelog says so.
//!
//! Both builds of `background/` run each mode on each store, with two sizes of table, and with and without blocked
//! keys. The program counts its store calls, tasks and heap, and each server counts its statements and rows.
//! On the stores that have a server, both builds also serve the bursts of a bad day, whose round trips a proxy counts.

use std::{
    collections::BTreeMap,
    process::{Command, Stdio},
    thread,
};

use sqlx::{MySqlPool, PgPool, SqlitePool, postgres::PgPoolOptions};
use support::{calls::until, mysql, postgres, proxy::Proxy, redis_server, sql::SqlPool, sqlite::Folder};
use tokio::runtime::Runtime;

use crate::{
    differences::assert_in_changelog,
    program::{built_release, released},
};

const MODES: [&str; 8] = [
    "plain",
    "recommended",
    "resumable",
    "transactional",
    "Once",
    "resumable Once",
    "Once for each job",
    "recommended Once for each job",
];

/// The completed and the blocked records of each table. The scan reads a thousand records at a time.
const TABLES: [(u32, u32); 4] = [(250, 0), (250, 5), (2500, 0), (2500, 50)];

/// The bursts of `background/bad_day.rs`.
const BAD_DAYS: [&str; 3] = ["crash", "expired", "duplicates"];

const MINUTES: f64 = 5.0;
const REQUESTS_PER_MINUTE: u32 = 12;

/// A purge has jitter, and a scan jumps to a random position. So a count has grown only if it is too high in each of
/// this many runs of the new build, compared with each run of the old one.
const RUNS: usize = 5;

/// The bytes of a run may grow by this much in any case. That is a connection's buffers, or a few static tables.
const SPARE_BYTES: f64 = 32.0 * 1024.0;

/// The round trips of a burst may grow by this many in any case, because timing decides which calls share one.
const SPARE_ROUND_TRIPS: f64 = 10.0;

/// An intended growth.
struct Accepted {
    /// The last release with the lower count.
    release: &'static str,
    /// Parts of the line that reports the growth.
    parts: &'static [&'static str],
    /// A part of the changelog's entry.
    changelog: &'static str,
}

const ACCEPTED: &[Accepted] = &[];

type Counts = BTreeMap<String, f64>;

/// A store, and a connection that reads its server's counters. Each server belongs to one store.
enum Place {
    Memory,
    Sqlite(SqlitePool),
    Postgres(PgPool),
    MySql(MySqlPool),
    Redis(redis_server::Server),
}

/// What both builds have to serve.
#[derive(Clone, Copy)]
enum Day {
    Ordinary,
    Bad,
}

struct Bench {
    /// The paths of the old and the new build.
    builds: [String; 2],
    name: &'static str,
    url: String,
    place: Place,
}

#[test]
#[ignore = "needs scripts/build-previous-release"]
fn no_count_has_grown_by_a_tenth_since_the_previous_release() {
    assert_no_growth(["postgres", "mysql", "redis", "sqlite", "memory"], Day::Ordinary);
}

#[test]
#[ignore = "needs scripts/build-previous-release"]
fn no_count_of_a_bad_day_has_grown_by_a_tenth_since_the_previous_release() {
    assert_no_growth(["postgres", "mysql", "redis"], Day::Bad);
}

fn assert_no_growth<const N: usize>(stores: [&'static str; N], day: Day) {
    let grown = thread::scope(|scope| {
        let threads = stores.map(|store| scope.spawn(move || Runtime::new().unwrap().block_on(compare_on(store, day))));
        Vec::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()))
    });
    let accepted = Vec::from_iter(ACCEPTED.iter().filter(|accepted| accepted.release == built_release()));
    let is_accepted = |line: &&String| accepted.iter().any(|it| it.parts.iter().all(|part| line.contains(part)));
    let unexplained = Vec::from_iter(grown.iter().filter(|line| !is_accepted(line)).map(String::as_str));
    assert!(unexplained.is_empty(), "these counts have grown since {}:\n{}", built_release(), unexplained.join("\n"));
}

#[test]
fn each_accepted_growth_is_in_the_changelog_of_the_next_version() {
    ACCEPTED.iter().for_each(|accepted| assert_in_changelog(accepted.release, accepted.changelog));
    let [old, same, grown] = [100.0, 110.0, 111.0].map(|count| vec![Counts::from([("rows".to_owned(), count)])]);
    assert_eq!([growth(&old, &same).len(), growth(&old, &grown).len(), growth(&grown, &old).len()], [0, 1, 0]);
}

async fn compare_on(name: &'static str, day: Day) -> Vec<String> {
    let builds = [released("background"), env!("CARGO_BIN_EXE_background").to_owned()];
    let compare = async |url: &str, place| {
        let bench = Bench { builds, name, url: url.to_owned(), place };
        match day {
            Day::Ordinary => bench.compare().await,
            Day::Bad => bench.compare_bad_days().await,
        }
    };
    match name {
        "postgres" => {
            let server = postgres::Server::own();
            let database = server.database().await;
            // A session reports its rows at the latest when it ends.
            let admin = PgPoolOptions::new().after_release(|_, _| Box::pin(async { Ok(false) }));
            let admin = admin.max_connections(1).connect_lazy(database.url()).unwrap();
            admin.run("alter system set shared_preload_libraries = pg_stat_statements").await;
            admin.run("alter system set autovacuum = off").await;
            server.stop().await;
            server.start().await;
            admin.run("create extension pg_stat_statements").await;
            compare(database.url(), Place::Postgres(admin)).await
        }
        "mysql" => {
            let server = mysql::Server::own();
            let database = server.database().await;
            compare(database.url(), Place::MySql(database.pool(1).await)).await
        }
        "redis" => {
            let server = redis_server::Server::start(&[]);
            compare(&server.url(), Place::Redis(server)).await
        }
        "sqlite" => {
            let folder = Folder::new();
            compare(&format!("sqlite:{}", folder.file().display()), Place::Sqlite(folder.pool().await)).await
        }
        _ => compare("memory", Place::Memory).await,
    }
}

impl Bench {
    /// Returns a line for each count that has grown.
    async fn compare(&self) -> Vec<String> {
        let mut lines = Vec::new();
        self.start(0, (0, 0), &["fill"]);
        for table @ (records, blocked) in TABLES {
            self.place.remove("").await;
            self.start(0, table, &["fill"]);
            self.place.analyze().await;
            for mode in MODES.into_iter().filter(|mode| *mode != "transactional" || self.place.sql().is_some()) {
                for (requests, unit) in [(REQUESTS_PER_MINUTE, "request"), (0, "idle minute")] {
                    let (mut old, mut new) = (Vec::new(), Vec::new());
                    while old.is_empty() || old.len() < RUNS && !growth(&old, &new).is_empty() {
                        old.push(self.count(0, table, mode, requests).await);
                        new.push(self.count(1, table, mode, requests).await);
                    }
                    let case = format!("{}, {mode}, {records} records, {blocked} blocked, per {unit}", self.name);
                    for (name, old, new) in growth(&old, &new) {
                        let units = match name.as_str() {
                            "held bytes" => 1.0,
                            "live tasks" => MINUTES,
                            _ => MINUTES * f64::from(requests.max(1)),
                        };
                        lines.push(format!("{case}: {name} have grown from {:.1} to {:.1}", old / units, new / units));
                    }
                }
            }
        }
        lines
    }

    /// Returns the counts of one run.
    async fn count(&self, build: usize, table: (u32, u32), mode: &str, requests: u32) -> Counts {
        self.place.remove("traffic").await;
        let before = self.place.counters().await;
        let output = self.start(build, table, &[mode, &requests.to_string()]);
        let mut counts: Counts = serde_json::from_slice(&output).unwrap();
        for ((name, after), (_, before)) in self.place.counters().await.into_iter().zip(before) {
            assert!(after > before || name == "rows read", "{} does not count {name}", self.name);
            counts.insert(name.to_owned(), (after - before) as f64);
        }
        counts
    }

    /// Returns a line for each count of a bad day that has grown.
    async fn compare_bad_days(&self) -> Vec<String> {
        let mut lines = Vec::new();
        self.start(0, (0, 0), &["fill"]);
        for case in BAD_DAYS {
            let mut old = Vec::new();
            let mut new = Vec::new();
            while old.is_empty() || old.len() < RUNS && !growth(&old, &new).is_empty() {
                old.push(self.count_burst(0, case).await);
                new.push(self.count_burst(1, case).await);
            }
            println!("{}, bad day, {case}: from {old:?} to {new:?}", self.name);
            for (name, old, new) in growth(&old, &new) {
                lines.push(format!("{}, bad day, {case}: {name} have grown from {old} to {new}", self.name));
            }
        }
        lines
    }

    /// Returns the counts of one burst, whose records the same build has prepared.
    async fn count_burst(&self, build: usize, case: &str) -> Counts {
        self.place.remove("traffic").await;
        self.run(build, &[&self.url, "prepare", case]);

        let port = self.place.port();
        let proxy = Proxy::before(([127, 0, 0, 1], port).into()).await;
        let url = self.url.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
        let mut output = Vec::new();
        let round_trips = proxy.round_trips(async { output = self.run(build, &[&url, "burst", case]) }).await;
        assert!(!round_trips.is_empty(), "{url} does not lead through the proxy");

        let mut counts: Counts = serde_json::from_slice(&output).unwrap();
        counts.insert("round trips".to_owned(), round_trips.len() as f64);
        counts
    }

    fn start(&self, build: usize, (records, blocked): (u32, u32), arguments: &[&str]) -> Vec<u8> {
        self.run(build, &[&[&*self.url, &records.to_string(), &blocked.to_string()], arguments].concat())
    }

    /// Runs a build of the program, and returns what it prints.
    fn run(&self, build: usize, arguments: &[&str]) -> Vec<u8> {
        let mut command = Command::new(&self.builds[build]);
        command.args(arguments);
        let output = command.stderr(Stdio::inherit()).output().unwrap();
        assert!(output.status.success(), "{command:?}");
        output.stdout
    }
}

/// Returns each count whose lowest new value exceeds its highest old value by more than a tenth.
fn growth(old: &[Counts], new: &[Counts]) -> Vec<(String, f64, f64)> {
    let grown = |name: &String| {
        let old = old.iter().map(|counts| counts[name]).fold(0.0, f64::max);
        let new = new.iter().map(|counts| counts[name]).fold(f64::MAX, f64::min);
        let has_spare_bytes = name.ends_with("bytes") && new - old <= SPARE_BYTES;
        let has_spare_round_trips = name == "round trips" && new - old <= SPARE_ROUND_TRIPS;
        let is_spare = has_spare_bytes || has_spare_round_trips;
        (new * 10.0 > old * 11.0 && !is_spare).then(|| (name.clone(), old, new))
    };
    old[0].keys().filter_map(grown).collect()
}

impl Place {
    fn sql(&self) -> Option<&dyn SqlPool> {
        match self {
            Self::Sqlite(pool) => Some(pool),
            Self::Postgres(pool) => Some(pool),
            Self::MySql(pool) => Some(pool),
            Self::Memory | Self::Redis(_) => None,
        }
    }

    fn port(&self) -> u16 {
        match self {
            Self::Postgres(pool) => pool.connect_options().get_port(),
            Self::MySql(pool) => pool.connect_options().get_port(),
            Self::Redis(server) => server.port,
            Self::Memory | Self::Sqlite(_) => unreachable!("this store has no server"),
        }
    }

    /// Removes the records whose scope begins with this text.
    async fn remove(&self, scope: &str) {
        if let Some(pool) = self.sql() {
            pool.run(&format!("delete from idempotency_keys where scope like '{scope}%'")).await;
        } else if let Self::Redis(server) = self {
            let script = "for _, name in ipairs(redis.call('keys', ARGV[1])) do redis.call('del', name) end";
            server.command::<()>(&["eval", script, "0", &format!("idempotency:{scope}*")]);
        }
    }

    async fn analyze(&self) {
        match self {
            Self::Postgres(pool) => pool.run("vacuum analyze idempotency_keys").await,
            Self::MySql(pool) => pool.run("analyze table idempotency_keys").await,
            Self::Memory | Self::Sqlite(_) | Self::Redis(_) => {}
        }
    }

    /// Returns what the server has done so far. The other stores are measured by their calls and their heap.
    async fn counters(&self) -> Vec<(&'static str, i64)> {
        let [statements, rows] = match self {
            Self::Memory | Self::Sqlite(_) => return Vec::new(),
            Self::Postgres(pool) => {
                let others = "select count(*) from pg_stat_activity where datname = current_database()";
                until("the sessions have ended", async || (pool.number(others).await == 1).then_some(())).await;
                let statements = "select sum(calls)::int8 from pg_stat_statements where query not like '%pg_stat_%'";
                let rows = "select sum(seq_tup_read + idx_tup_fetch)::int8 from pg_stat_user_tables";
                [pool.number(statements).await, pool.number(rows).await]
            }
            Self::MySql(pool) => {
                let statements = pool.column("show global status like 'Questions'", 1).await[0].parse().unwrap();
                [statements, pool.number(mysql::ROWS_READ).await]
            }
            Self::Redis(server) => {
                let info = server.command::<redis::InfoDict>(&["info", "stats"]);
                ["total_commands_processed", "keyspace_hits"].map(|name| info.get(name).unwrap())
            }
        };
        vec![("statements", statements), ("rows read", rows)]
    }
}
