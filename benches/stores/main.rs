//! Compares the layer's throughput and latency with bare axum and a hand-written baseline. Run it with `scripts/bench`.
//!
//! Each server is a separate process. Every round measures each case once, so that noise on the machine affects all
//! cases alike. The clients, the server and the database share the machine's CPUs.

mod bad_day;
mod charge;
mod database;
#[cfg(feature = "growth")]
mod growth;
mod latency;
mod measured;
mod network;
mod payment;
mod production;
mod purge;
mod requests;
mod server;
mod server_instructions;
mod sql;
mod store;
mod written;

use std::{env, error::Error, path::PathBuf, sync::atomic::Ordering::Relaxed, time::Duration};

use clap::{CommandFactory, Parser, ValueEnum, parser::ValueSource};
use tokio::runtime::Builder;

use charge::{PADDING, WITHOUT_PADDING};
use database::{Database, Kind};
use payment::GATEWAY_MS;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Compares the layer's throughput and latency with bare axum and with a hand-written baseline.
#[derive(Parser)]
#[command(bin_name = "scripts/bench")]
struct Options {
    /// The benchmark to run.
    #[arg(value_enum, default_value_t = Question::First)]
    question: Question,
    /// The store to measure. The benchmark starts its database, and removes it afterwards. By default, `bad-day`
    /// measures each store.
    #[arg(long, value_enum, default_value_t = Kind::Memory)]
    store: Kind,
    /// The duration of each measurement, in seconds.
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// How often each row is measured. The table shows the median of these rounds.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The number of concurrent clients. Each has one request in flight.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// The size of the application's connection pool. A baseline also gets the connections that the store would open.
    /// By default, `first` picks the size that gives the baseline its highest throughput, and the other benchmarks use
    /// sqlx's default pool.
    #[arg(long)]
    pool: Option<u32>,
    /// Use sqlx's default pool: 10 connections, each pinged before use. Other pools do not ping.
    #[arg(long, conflicts_with = "pool")]
    default_pool: bool,
    /// The latency to add to each database round trip, in milliseconds. A list such as `0,1` prints a table for each.
    /// The default of `bad-day` is `2,40`.
    #[arg(long, value_delimiter = ',', default_value = "0", value_parser = milliseconds)]
    #[arg(default_value_if("question", "bad-day", "2,40"))]
    delay: Vec<Duration>,
    /// The payment gateway's latency in milliseconds, for `payment`.
    #[arg(long, default_value_t = 0)]
    gateway: u64,
    /// Measure only the rows of `payment`, `production` or `first` with these letters, as in `d,e`.
    #[arg(long, value_delimiter = ',')]
    only: Vec<char>,
    /// Respond with 48 bytes instead of 1 KiB.
    #[arg(long)]
    small: bool,
    /// The response size in bytes. A payment's response ignores this, and contains only its ID.
    #[arg(long, default_value_t = 1024, conflicts_with = "small")]
    response: usize,
    /// The request size in bytes for `first`, at least 53. The body is a JSON order of up to this size.
    #[arg(long, default_value_t = 53)]
    request: usize,
    /// The number of expired records that each purge removes in `purge`.
    #[arg(long, default_value_t = 100_000)]
    rows: usize,
    /// The number of unexpired records, for `purge`.
    #[arg(long, default_value_t = 0)]
    live: usize,
    /// The folder for the database's files. Use a real disk, because fsync costs nothing on an in-memory file system.
    #[arg(long, default_value_os_t = env::temp_dir())]
    folder: PathBuf,
}

impl Options {
    fn time(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn is_production(&self) -> bool {
        matches!(self.question, Question::Production | Question::Latency)
    }
}

fn milliseconds(text: &str) -> Outcome<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse::<f64>()? / 1000.0)?)
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Question {
    /// A whole payment, compared with a hand-written baseline. Needs PostgreSQL or MariaDB.
    Payment,
    /// `recommended` with `scope_from`, without and with encryption, compared with the crate `idempotent` and a
    /// hand-written baseline. Needs memory, Redis or PostgreSQL, where the handler inserts a row.
    Production,
    /// The round trips that each server of `production` adds if clients send at random times. Needs a `--delay`.
    Latency,
    /// First requests, each with a new key.
    First,
    /// The purge's throughput, and how much the purge slows new payments. Needs a SQL store.
    Purge,
    /// The cost of each feature at ten times its usual size, relative to the usual size.
    Growth,
    /// How soon 300 and 3,000 clients are served after a crash, with expired keys, and as duplicates of one key. Each
    /// row is measured once.
    BadDay,
    /// The instructions that the database server executes for a transaction by hand, transactional mode and `commit`.
    /// Needs PostgreSQL or MariaDB, and valgrind.
    ServerInstructions,
}

fn main() -> Outcome<()> {
    // As in an application, because the stores have to keep their values out of the log of sqlx.
    tracing_subscriber::fmt().with_writer(std::io::sink).init();
    let arguments: Vec<String> = env::args().collect();
    if let [_, mode, url, pool, number, padding, gateway] = &arguments[..]
        && mode.starts_with(server::REQUESTS)
    {
        PADDING.store(padding.parse()?, Relaxed);
        GATEWAY_MS.store(gateway.parse()?, Relaxed);
        let served = server::run(mode, url, pool.parse()?, number.parse()?);
        return Builder::new_multi_thread().enable_all().build()?.block_on(served);
    }
    let mut options = Options::parse();
    PADDING.store(if options.small { 0 } else { options.response.saturating_sub(WITHOUT_PADDING) }, Relaxed);
    GATEWAY_MS.store(options.gateway, Relaxed);
    if options.gateway > 0 && (options.question != Question::Payment || payment::has_peers()) {
        return Err("--gateway needs `payment` without --peers".into());
    }
    if options.question == Question::BadDay {
        let names_store = Options::command().get_matches().value_source("store") == Some(ValueSource::CommandLine);
        let stores = if names_store { &[options.store] } else { Kind::value_variants() };
        return bad_day::measure(&options, stores);
    }
    if options.question == Question::ServerInstructions {
        if !matches!(options.store, Kind::Postgres | Kind::Mysql) {
            return Err("`server-instructions` needs --store postgres or --store mysql".into());
        }
        return Builder::new_current_thread().enable_all().build()?.block_on(server_instructions::measure(&options));
    }
    if options.default_pool {
        options.pool = Some(sql::DEFAULT_POOL);
    }
    if matches!(options.store, Kind::Memory | Kind::Sqlite) && options.delay.iter().any(|delay| !delay.is_zero()) {
        return Err("--delay needs a store on a server: postgres, mysql or redis".into());
    }
    if options.question == Question::Payment && !matches!(options.store, Kind::Postgres | Kind::Mysql) {
        return Err("`payment` needs --store postgres or --store mysql".into());
    }
    if options.is_production() && matches!(options.store, Kind::Mysql | Kind::Sqlite) {
        return Err("`production` and `latency` need --store memory, redis or postgres".into());
    }
    if options.question == Question::Latency && options.delay.iter().any(Duration::is_zero) {
        return Err("`latency` needs a --delay, such as 20".into());
    }
    if options.question == Question::Purge && matches!(options.store, Kind::Memory | Kind::Redis) {
        return Err("`purge` needs --store postgres, mysql or sqlite".into());
    }
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        for &delay in &options.delay {
            println!("With {delay:?} of latency added to each round trip to the store:");
            let proxy = |port| match options.question {
                Question::Growth => network::counted(port),
                _ if delay.is_zero() => Ok(port),
                _ => network::delayed(port, delay),
            };
            let mut database = Database::start(options.store, &options.folder, proxy).await?;
            match options.question {
                Question::Payment => {
                    database.servers = payment::names();
                    requests::compare(&mut database, &options).await?;
                }
                Question::Production => {
                    database.servers = production::names(options.store);
                    requests::compare(&mut database, &options).await?;
                }
                Question::Latency => latency::compare(&mut database, &options, delay).await?,
                Question::First => requests::compare(&mut database, &options).await?,
                Question::Purge => purge::compare(&mut database, &options).await?,
                #[cfg(feature = "growth")]
                Question::Growth => growth::compare(&mut database, &options).await?,
                #[cfg(not(feature = "growth"))]
                Question::Growth => return Err("`growth` has to be the first argument".into()),
                Question::BadDay | Question::ServerInstructions => unreachable!("it starts its own databases"),
            }
        }
        Ok(())
    })
}
