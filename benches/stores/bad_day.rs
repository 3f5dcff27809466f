//! Measures how soon a burst of clients is served after a crash, with expired keys, and as duplicates of one key.
//!
//! Each instance of the service has its own runtime and its own connections. The clients call it without a socket,
//! because thousands of new connections would measure the kernel's backlog.

mod clients;
mod shop;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use clap::ValueEnum;
use sqlx::{MySqlPool, PgPool, postgres::PgConnectOptions};
use tokio::runtime::Runtime;
use tower_idempotency::{MemoryStore, MySqlStore, PostgresStore, RedisStore, SqliteStore, Store};
use uuid::Uuid;

use self::{
    clients::Burst,
    shop::{Charges, PLAIN, RESUMABLE, SHORT_RETENTION},
};
use crate::{
    Options, Outcome,
    database::{Database, Kind},
    network::{self, ROUND_TRIPS},
    sql::{self, APPLICATION, DEFAULT_POOL},
};

const CLIENTS: [usize; 2] = [300, 3000];

/// How much longer than their retention the benchmark waits for keys to expire.
const MARGIN: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    /// An instance has crashed while each client's resumable handler was past its charge.
    Crash,
    /// Each client sends a key whose record has expired, and has not been purged.
    Expired,
    /// All clients send the same new key.
    Duplicates,
}

/// A store's data, to which each instance connects anew.
struct Place {
    kind: Kind,
    url: String,
    /// The records of the memory store, which here outlast their instance.
    memory: Arc<MemoryStore>,
}

/// Prints a row for each store, distance, case and number of clients. Fails if a client was not served correctly.
pub fn measure(options: &Options, stores: &[Kind]) -> Outcome<()> {
    println!("store     away  case        clients  all served  a new key  round trips  retries");
    let mut unserved = 0;
    for &kind in stores {
        unserved += measure_store(options, kind)?;
    }
    println!(
        "`a new key` is the longest wait of the new keys that are sent meanwhile. The round trips include theirs."
    );
    if unserved > 0 {
        return Err(format!("{unserved} clients have given up").into());
    }
    Ok(())
}

/// Returns how many clients have given up.
fn measure_store(options: &Options, kind: Kind) -> Outcome<usize> {
    let runtime = Runtime::new()?;
    let mut port = 0;
    let without_proxy = |own| {
        port = own;
        Ok(own)
    };
    let mut database = runtime.block_on(Database::start(kind, &options.folder, without_proxy))?;
    let near = runtime.block_on(Place::create(kind, database.fresh()))?;
    drop(runtime);

    let name = kind.to_possible_value().expect("each store has a name");
    let has_server = !matches!(kind, Kind::Memory | Kind::Sqlite);
    let delays = if has_server { &options.delay[..] } else { &[Duration::ZERO] };
    let mut unserved = 0;
    for &delay in delays {
        let entrance = network::delayed(port, delay)?;
        let url = near.url.replace(&format!(":{port}/"), &format!(":{entrance}/"));
        let far = Place { kind, url, memory: Arc::clone(&near.memory) };
        for case in [Case::Crash, Case::Expired, Case::Duplicates] {
            for clients in CLIENTS {
                let charges = Charges::default();
                let keys = prepare(&near, case, clients, &charges)?;
                let (burst, round_trips) = Runtime::new()?.block_on(serve(&far, case, &keys, &charges))?;
                print!("{:8} {:2} ms  {:11}", name.get_name(), delay.as_millis(), format!("{case:?}").to_lowercase());
                print!(" {clients:7} {:9.3} s {:8.3} s", burst.took.as_secs_f64(), burst.new_key_wait.as_secs_f64());
                print!(" {round_trips:12} {:8}", burst.retries);
                if burst.unserved > 0 {
                    print!("  {} clients have given up", burst.unserved);
                }
                println!();
                unserved += burst.unserved;
            }
        }
    }
    Ok(unserved)
}

/// Lets an earlier instance leave the records of a case. Returns the key of each client.
fn prepare(place: &Place, case: Case, clients: usize, charges: &Charges) -> Outcome<Vec<Uuid>> {
    if case == Case::Duplicates {
        return Ok(vec![Uuid::new_v4(); clients]);
    }
    let keys = Vec::from_iter((0..clients).map(|_| Uuid::new_v4()));
    let runtime = Runtime::new()?;
    let store = runtime.block_on(place.open())?;
    if case == Case::Crash {
        runtime.block_on(shop::charge_and_hang(store, &keys, charges))?;
        // This stops the handlers and the renewals, and leaves no runtime on which the layer could end its runs.
        drop(runtime);
        Runtime::new()?.block_on(async { shop::end_leases(&*place.open().await?, &keys).await })?;
    } else {
        // An expired key counts as new, so these charges are not those of the burst.
        runtime.block_on(shop::store_briefly(store, &keys, &Charges::default()))?;
        drop(runtime);
        thread::sleep(SHORT_RETENTION + MARGIN);
    }
    Ok(keys)
}

/// Starts an instance, and sends it the burst once it has opened its connections. Also returns the round trips.
async fn serve(place: &Place, case: Case, keys: &[Uuid], charges: &Charges) -> Outcome<(Burst, usize)> {
    let app = shop::app(place.open().await?, charges);
    for path in [PLAIN, RESUMABLE] {
        let new_keys = Vec::from_iter((0..32).map(|_| Uuid::new_v4()));
        clients::send_all(&app, path, &new_keys).await?;
    }

    let path = if case == Case::Crash { RESUMABLE } else { PLAIN };
    let round_trips_before = ROUND_TRIPS.load(Relaxed);
    let burst = clients::send_burst(&app, path, keys).await?;
    let round_trips = ROUND_TRIPS.load(Relaxed) - round_trips_before;

    charges.check_none_is_repeated()?;
    if burst.unserved == 0 && keys.iter().any(|key| !charges.has(key)) {
        return Err("a client has got a response without a charge".into());
    }
    Ok((burst, round_trips))
}

impl Place {
    /// Creates an empty database with the store's tables.
    async fn create(kind: Kind, url: String) -> Outcome<Self> {
        match kind {
            Kind::Postgres => {
                let pool = sql::postgres::pool(&url, DEFAULT_POOL, false).await?;
                PostgresStore::new(pool).migrate_receipts().await?;
            }
            Kind::Mysql => {
                let pool = sql::mysql::pool(&url, DEFAULT_POOL, false).await?;
                MySqlStore::new(pool).migrate_receipts().await?;
            }
            Kind::Sqlite => SqliteStore::open(url.trim_start_matches("sqlite:")).await?.migrate_receipts().await?,
            Kind::Memory | Kind::Redis => {}
        }
        Ok(Self { kind, url, memory: Arc::default() })
    }

    async fn open(&self) -> Outcome<Arc<dyn Store>> {
        let url = self.url.as_str();
        Ok(match self.kind {
            Kind::Memory => self.memory.clone(),
            Kind::Sqlite => Arc::new(SqliteStore::open(url.trim_start_matches("sqlite:")).await?),
            Kind::Postgres => {
                let options = url.parse::<PgConnectOptions>()?.username(APPLICATION);
                Arc::new(PostgresStore::new(PgPool::connect_lazy_with(options)))
            }
            Kind::Mysql => Arc::new(MySqlStore::new(MySqlPool::connect_lazy(url)?)),
            Kind::Redis => Arc::new(RedisStore::connect(url).await?),
        })
    }
}
