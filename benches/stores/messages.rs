//! Measures consumers that deduplicate messages. There is no queue, so only the consumers take time.

use std::{
    process,
    time::{Duration, Instant},
};

use sqlx::{PgPool, postgres::PgConnectOptions};
use tokio::task::JoinSet;
use tower_idempotency::{Attempt, Once, PostgresStore, PostgresTransaction};
use uuid::Uuid;

use crate::{
    Options, Outcome,
    charge::charge,
    database::Database,
    measured::{Measured, print},
    sql::{self, APPLICATION},
    store,
};

/// Who remembers the messages, and whether the work writes to the same database.
#[derive(Clone, Copy)]
enum Consumer {
    InboxTable,
    Once,
    InboxTableWithCharge,
    OnceWithCharge,
}

/// Measures each consumer on an empty database.
pub async fn compare(database: &mut Database, options: &Options) -> Outcome<()> {
    let mut pool = options.pool.unwrap_or_default();
    if options.pool.is_none() {
        let mut best = 0.0;
        for size in [4, 16, 64] {
            let rate = measure(database, options, size, Consumer::InboxTable).await?.rate;
            println!("baseline throughput with --pool {size}: {rate:.0} per second");
            (best, pool) = if rate > best { (rate, size) } else { (best, pool) };
        }
    }
    let mut cases = [
        ("baseline: an inbox table", Consumer::InboxTable),
        ("Once", Consumer::Once),
        ("baseline, a charge in the same transaction", Consumer::InboxTableWithCharge),
        ("Once, a charge in the same transaction", Consumer::OnceWithCharge),
    ]
    .map(|(name, consumer)| (name, consumer, Vec::new()));
    for _ in 0..options.rounds {
        for (_, consumer, rounds) in &mut cases {
            rounds.push(measure(database, options, pool, *consumer).await?);
        }
    }
    print(&cases.map(|(name, _, rounds)| (name, rounds)));
    Ok(())
}

async fn measure(database: &mut Database, options: &Options, size: u32, consumer: Consumer) -> Outcome<Measured> {
    let url = database.fresh();
    // Makes the tables.
    store::open(&url, 1, None).await?;
    // As sqlx makes it unless told otherwise, so a connection is tried out each time that it is taken.
    let is_baseline = matches!(consumer, Consumer::InboxTable | Consumer::InboxTableWithCharge);
    let pool = sql::pool_options(size, is_baseline).test_before_acquire(true);
    let pool = pool.connect_with(url.parse::<PgConnectOptions>()?.username(APPLICATION)).await?;
    let store = PostgresStore::new(pool.clone());
    let once = match consumer {
        Consumer::OnceWithCharge => Once::transactional(store),
        _ => Once::new(store),
    };
    let run = async |time| {
        let mut consumers = JoinSet::new();
        for _ in 0..options.connections {
            consumers.spawn(consume(pool.clone(), once.clone(), consumer, time));
        }
        consumers.join_all().await.into_iter().collect::<Outcome<Vec<_>>>().map(|latencies| latencies.concat())
    };
    run(Duration::from_millis(500)).await?;
    Measured::of(process::id(), run(options.time())).await
}

/// Returns the latencies in microseconds.
async fn consume(pool: PgPool, once: Once, consumer: Consumer, time: Duration) -> Outcome<Vec<f64>> {
    let (start, mut latencies) = (Instant::now(), Vec::new());
    while start.elapsed() < time {
        let (begin, message) = (Instant::now(), Uuid::new_v4().to_string());
        match consumer {
            Consumer::InboxTable => by_hand(&pool, &message, false).await?,
            Consumer::InboxTableWithCharge => by_hand(&pool, &message, true).await?,
            Consumer::Once => drop(once.key("orders", message).run(async |_| Outcome::Ok(())).await?),
            Consumer::OnceWithCharge => drop(once.key("orders", message).run(charge_in_transaction).await?),
        }
        latencies.push(begin.elapsed().as_secs_f64() * 1e6);
    }
    Ok(latencies)
}

async fn by_hand(pool: &PgPool, message: &str, with_charge: bool) -> Outcome<()> {
    let mut tx = pool.begin().await?;
    let insert = sqlx::query("insert into by_hand (name) values ($1) on conflict do nothing").bind(message);
    if insert.execute(&mut *tx).await?.rows_affected() == 1 && with_charge {
        sqlx::query("insert into charges (body) values ($1)").bind(charge("")).execute(&mut *tx).await?;
    }
    Ok(tx.commit().await?)
}

async fn charge_in_transaction(attempt: Attempt) -> Outcome<()> {
    let mut tx = attempt.transaction::<PostgresTransaction>()?.begin().await?;
    sqlx::query("insert into charges (body) values ($1)").bind(charge("")).execute(&mut *tx).await?;
    Ok(())
}
