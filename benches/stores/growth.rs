//! Measures each feature at its usual size and at ten times that, to find costs that grow faster than their input.
//!
//! The front end runs in this process, without a socket. Its CPU time includes the proxy that counts the bytes.

mod cases;
mod front_ends;

use std::{fs, sync::atomic::Ordering::Relaxed, time::Duration};

use cpu_time::ProcessTime;
use peak_alloc::PeakAlloc;
use tokio::{task::LocalSet, time::sleep};
use tower_idempotency::{Once, Purge};

use self::{
    cases::{CASES, Case, Shop},
    front_ends::FrontEnd,
};
use crate::{
    Options, Outcome,
    database::{Database, Kind},
    measured::median,
    network::SENT,
};

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// CPU milliseconds, the peak of the heap above its start, and the bytes sent to the store.
type Cost = [f64; 3];

pub async fn compare(database: &mut Database, options: &Options) -> Outcome<()> {
    let shop = Shop::open(&database.fresh()).await?;
    println!("{:58} CPU ms (ratio)       heap KB (ratio)   KB to the store (ratio)", "at ten times the usual size");
    let rows = async {
        for case in CASES.iter().filter(|case| shop.supports(case)) {
            for front_end in FrontEnd::ALL.into_iter().filter(|front_end| front_end.supports(case)) {
                let run = async |size| cost(options.store, front_end.run(&shop, case, size)).await;
                print_row(&format!("{}, {front_end:?}", case.name(10 * case.size)), case.size, options, run).await?;
            }
        }
        if options.store == Kind::Redis {
            return Ok(());
        }
        print_row("a purge of 5000 records", 500, options, async |size| purge(&shop, size, options.store).await).await
    };
    // The futures of actix-web are not `Send`.
    LocalSet::new().run_until(rows).await
}

async fn print_row(
    name: &str,
    size: usize,
    options: &Options,
    run: impl AsyncFn(usize) -> Outcome<Cost>,
) -> Outcome<()> {
    // Opens the connections, and prepares the statements.
    run(size).await?;
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        rounds.push((run(size).await?, run(10 * size).await?));
    }
    print!("{name:52}");
    for column in 0..3 {
        let large = median(rounds.iter().map(|(_, large)| large[column]));
        let ratio = median(rounds.iter().map(|(usual, large)| large[column] / usual[column]));
        // The memory store is sent nothing.
        if ratio.is_finite() {
            print!(" {large:12.1} ({ratio:5.1})");
        }
    }
    println!();
    Ok(())
}

async fn purge(shop: &Shop, records: usize, store: Kind) -> Outcome<Cost> {
    const RETENTION: Duration = Duration::from_secs(1);
    let once = Once::new(shop.store.clone()).retention(RETENTION).without_purge();
    front_ends::run_jobs(&once, shop, &Case::MANY_KEYS, records).await?;
    sleep(2 * RETENTION).await;
    cost(store, async {
        let purged = Purge::new(shop.store.clone()).run().await?;
        if purged == records { Ok(()) } else { Err(format!("{purged} of {records} records were purged").into()) }
    })
    .await
}

async fn cost(store: Kind, work: impl Future<Output = Outcome<()>>) -> Outcome<Cost> {
    let (sent, heap, start) = (bytes_sent(store)?, HEAP.current_usage(), ProcessTime::now());
    HEAP.reset_peak_usage();
    work.await?;
    let (cpu, peak) = (start.elapsed(), HEAP.peak_usage());
    Ok([cpu.as_secs_f64() * 1e3, peak.saturating_sub(heap) as f64 / 1e3, (bytes_sent(store)? - sent) as f64 / 1e3])
}

/// For SQLite, this is what the process has written to files.
fn bytes_sent(store: Kind) -> Outcome<usize> {
    if store != Kind::Sqlite {
        return Ok(SENT.load(Relaxed));
    }
    let counts = fs::read_to_string("/proc/self/io")?;
    Ok(counts.lines().find_map(|line| line.strip_prefix("wchar: ")).ok_or("the kernel counts no writes")?.parse()?)
}
