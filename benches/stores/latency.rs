//! Measures how many round trips to the store a first request takes.
//!
//! Each client pauses for a random time before a request. Otherwise all clients would send in step, and no call would
//! find another one on its way.

use std::time::Duration;

use crate::{
    Options, Outcome,
    database::Database,
    measured::median,
    production,
    requests::Clients,
    server::{LATENCY, Server},
    sql::DEFAULT_POOL,
};

/// Prints the median latency of each server, divided by the `delay` of one round trip.
pub async fn compare(database: &mut Database, options: &Options, delay: Duration) -> Outcome<()> {
    let names = production::names(options.store);
    let mut round_trips = vec![Vec::new(); names.len()];
    for _ in 0..options.rounds {
        for (number, rounds) in round_trips.iter_mut().enumerate() {
            let server = Server::start(LATENCY, &database.fresh(), options.pool.unwrap_or(DEFAULT_POOL), number)?;
            let mut clients = Clients::connect(&server, options).await?.pausing_for_up_to(4 * delay);
            rounds.push(clients.measure(&server, options.time()).await?.p50_us / 1e6 / delay.as_secs_f64());
        }
    }
    println!("{:50} round trips with {} clients, median (lowest-highest)", "", options.connections);
    for (name, mut rounds) in names.into_iter().zip(round_trips) {
        rounds.sort_by(f64::total_cmp);
        if let [lowest, .., highest] | [lowest @ highest] = rounds[..] {
            println!("{name:50} {:.2} ({lowest:.2}-{highest:.2})", median(rounds.into_iter()));
        }
    }
    Ok(())
}
