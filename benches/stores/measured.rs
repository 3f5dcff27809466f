//! Computes throughput, latency, CPU time and memory use, and prints the table of results.

use std::{fs, time::Instant};

use crate::Outcome;

pub struct Measured {
    pub rate: f64,
    pub p50_us: f64,
    p99_us: f64,
    /// The process's CPU time and memory growth per operation.
    cpu_us: f64,
    bytes: f64,
}

impl Measured {
    /// Runs `work`, which returns latencies in microseconds, and measures the process's CPU time and memory meanwhile.
    pub async fn of(pid: u32, work: impl Future<Output = Outcome<Vec<f64>>>) -> Outcome<Self> {
        let (before, start) = (used(pid)?, Instant::now());
        let mut latencies = work.await?;
        let (after, elapsed) = (used(pid)?, start.elapsed());
        latencies.sort_by(f64::total_cmp);
        let count = latencies.len() as f64;
        let at = |part: f64| latencies.get((count * part) as usize).copied().unwrap_or(f64::NAN);
        Ok(Self {
            rate: count / elapsed.as_secs_f64(),
            p50_us: at(0.5),
            p99_us: at(0.99),
            cpu_us: (after.0 - before.0) / count,
            bytes: (after.1 - before.1) / count,
        })
    }
}

/// Returns the microseconds that a process has run, and the bytes of memory that it holds.
fn used(pid: u32) -> Outcome<(f64, f64)> {
    const TICK_US: f64 = 10_000.0;
    const PAGE: f64 = 4096.0;
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields: Vec<f64> = text.split(' ').map(|field| field.parse().unwrap_or(f64::NAN)).collect();
    Ok(((fields[13] + fields[14]) * TICK_US, fields[23] * PAGE))
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Prints a line for each case, with its throughput relative to each case above it.
pub fn print(cases: &[(&str, Vec<Measured>)]) {
    println!(
        "{0:50} throughput      CPU  latency  latency   memory    throughput relative to each row above\n\
         {0:50} per second       us   p50 us   p99 us    bytes    median (lowest-highest)",
        ""
    );
    for (number, (name, rounds)) in cases.iter().enumerate().filter(|(_, (_, rounds))| !rounds.is_empty()) {
        let middle = |field: fn(&Measured) -> f64| median(rounds.iter().map(field));
        print!("({}) {name:46} {:10.0}", char::from(b'a' + number as u8), middle(|it| it.rate));
        print!(" {:8.1} {:8.0}", middle(|it| it.cpu_us), middle(|it| it.p50_us));
        print!(" {:8.0} {:8.0}  ", middle(|it| it.p99_us), middle(|it| it.bytes));
        for (_, others) in cases[..number].iter().filter(|(_, rounds)| !rounds.is_empty()) {
            let ratios = rounds.iter().zip(others).map(|(own, other)| own.rate / other.rate);
            let (lowest, highest) = (ratios.clone().fold(f64::NAN, f64::min), ratios.clone().fold(f64::NAN, f64::max));
            print!("  {:.2} ({lowest:.2}-{highest:.2})", median(ratios));
        }
        println!();
    }
    println!("Figures are medians of the rounds. CPU and memory are per operation. Ratios are taken within a round.");
}

/// Prints by how much the latency of a case exceeds that of the same flow without protection, if both were measured.
pub fn print_added_latency((name, rounds): &(&str, Vec<Measured>), unprotected: &[Measured]) {
    if rounds.is_empty() || unprotected.is_empty() {
        return;
    }
    let added_ms = |field: fn(&Measured) -> f64| {
        median(rounds.iter().zip(unprotected).map(|(own, other)| field(own) - field(other))) / 1e3
    };
    let (p50, p99) = (added_ms(|it| it.p50_us), added_ms(|it| it.p99_us));
    println!("{name:50} adds {p50:.1} ms to the median latency, and {p99:.1} ms to the 99th percentile");
}
