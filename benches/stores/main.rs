//! Compares the layer on a store with bare axum and with the same flow written by hand. Run it by `scripts/bench`.
//!
//! Each server is a process of its own. What is compared is measured in turn, round by round, so that a disturbance of
//! the machine hits all of it. Clients, server and database share what processors there are.

mod charge;
mod database;
mod measured;
mod messages;
mod network;
mod payment;
mod purge;
mod records;
mod requests;
mod search;
mod server;
mod sql;
mod store;
mod written;

use std::{env, error::Error, path::PathBuf, sync::atomic::Ordering::Relaxed, time::Duration};

use clap::{Parser, ValueEnum};
use tokio::runtime::Builder;

use charge::{PADDING, WITHOUT_PADDING};
use database::{Database, Kind};
use payment::GATEWAY_MS;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Compares the layer on a store with bare axum and with the same flow written by hand.
#[derive(Parser)]
#[command(bin_name = "scripts/bench")]
struct Options {
    #[arg(value_enum, default_value_t = Question::First)]
    question: Question,
    #[arg(long, value_enum, default_value_t = Kind::Memory)]
    store: Kind,
    /// Of each measurement.
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Clients, each with one request or record at a time.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// Connections of the application's pool. A baseline also gets as many as the store opens. Without it: the best of some for the flow by hand; 16 where `--rows` applies.
    #[arg(long)]
    pool: Option<u32>,
    /// Use the pool that sqlx makes by default: 10 connections, each pinged before use. Other pools ping only for `messages`.
    #[arg(long, conflicts_with = "pool")]
    default_pool: bool,
    /// Milliseconds added to each round trip to a database server. Each value gets a table, as in `0,1`.
    #[arg(long, value_delimiter = ',', default_value = "0", value_parser = milliseconds)]
    delay: Vec<Duration>,
    /// Milliseconds that the gateway of `payment` takes to respond.
    #[arg(long, default_value_t = 0)]
    gateway: u64,
    /// Measure only the rows of `payment`, `first` or `replay` with these letters, as in `d,e`.
    #[arg(long, value_delimiter = ',')]
    only: Vec<char>,
    /// Respond with 48 bytes instead of 1 KiB.
    #[arg(long)]
    small: bool,
    /// Bytes of each response, except that of a payment, which has only its ID.
    #[arg(long, default_value_t = 1024, conflicts_with = "small")]
    response: usize,
    /// Bytes of each request of `first` or `replay`, at least 53. It is an order in JSON, with as many lines as fit.
    #[arg(long, default_value_t = 53)]
    request: usize,
    /// Records for `growth` and `search`, and expired records for each half of a round of `purge`.
    #[arg(long, default_value_t = 100_000)]
    rows: usize,
    /// Records that have not expired, for `purge`.
    #[arg(long, default_value_t = 0)]
    live: usize,
    /// Where the database keeps its files: on a disk, or commits cost nothing.
    #[arg(long, default_value_os_t = env::temp_dir())]
    folder: PathBuf,
}

impl Options {
    fn time(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

fn milliseconds(text: &str) -> Outcome<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse::<f64>()? / 1000.0)?)
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Question {
    /// What does a whole payment cost, compared with the same flow by hand? On PostgreSQL or MariaDB.
    Payment,
    /// What does a first request cost?
    First,
    /// What does a replay cost?
    Replay,
    /// What does a record cost in a store that has many, compared with an empty one?
    Growth,
    /// How fast are expired payments removed, and what does that cost new ones? On a SQL store.
    Purge,
    /// What does the search for half-done work cost a first request, in a store with many records?
    Search,
    /// What does a message cost with `Once`, compared with an inbox table by hand? On PostgreSQL.
    Messages,
}

fn main() -> Outcome<()> {
    // As in an application, because the stores have to keep their values out of the log of sqlx.
    tracing_subscriber::fmt().with_writer(std::io::sink).init();
    let arguments: Vec<String> = env::args().collect();
    if let [_, mode, url, pool, number, padding, gateway] = &arguments[..]
        && mode.starts_with("serve")
    {
        PADDING.store(padding.parse()?, Relaxed);
        GATEWAY_MS.store(gateway.parse()?, Relaxed);
        let served = server::run(mode == server::PAYMENT, url, pool.parse()?, number.parse()?);
        return Builder::new_multi_thread().enable_all().build()?.block_on(served);
    }
    let mut options = Options::parse();
    PADDING.store(if options.small { 0 } else { options.response.saturating_sub(WITHOUT_PADDING) }, Relaxed);
    GATEWAY_MS.store(options.gateway, Relaxed);
    if options.gateway > 0 && (options.question != Question::Payment || payment::has_peers()) {
        return Err("--gateway needs `payment` without --peers".into());
    }
    if options.default_pool {
        options.pool = Some(sql::DEFAULT_POOL);
    }
    let mut runtime = Builder::new_current_thread();
    if options.question == Question::Messages {
        options.store = Kind::Postgres;
        // The consumers are in this process.
        runtime = Builder::new_multi_thread();
    }
    if matches!(options.store, Kind::Memory | Kind::Sqlite) && options.delay.iter().any(|delay| !delay.is_zero()) {
        return Err("--delay needs a store on a server: postgres, mysql or redis".into());
    }
    if options.question == Question::Payment && !matches!(options.store, Kind::Postgres | Kind::Mysql) {
        return Err("`payment` needs --store postgres or --store mysql".into());
    }
    if options.question == Question::Purge && matches!(options.store, Kind::Memory | Kind::Redis) {
        return Err("`purge` needs --store postgres, mysql or sqlite".into());
    }
    runtime.enable_all().build()?.block_on(async {
        for &delay in &options.delay {
            println!("With {delay:?} added to each round trip to the store:");
            let mut database = Database::start(options.store, &options.folder, delay).await?;
            match options.question {
                Question::Payment => {
                    database.servers = payment::names();
                    requests::compare(&mut database, &options).await?;
                }
                Question::First | Question::Replay => requests::compare(&mut database, &options).await?,
                Question::Growth => records::compare(&mut database, &options).await?,
                Question::Purge => purge::compare(&mut database, &options).await?,
                Question::Search => search::compare(&mut database, &options).await?,
                Question::Messages => messages::compare(&mut database, &options).await?,
            }
        }
        Ok(())
    })
}
