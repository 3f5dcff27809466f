//! Counts the CPU instructions that the layer adds to a request. Run it with `scripts/bench instructions`.
//!
//! The program runs itself under callgrind, whose count does not depend on the machine's load.

mod client;
mod profile;
mod server;

use std::error::Error;

use clap::{Parser, ValueEnum};

use profile::Profile;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Counts the CPU instructions that the layer adds to an axum request, on the memory store.
#[derive(Parser)]
#[command(bin_name = "scripts/bench instructions")]
struct Options {
    /// The cases to compare with the baseline, which is bare axum.
    #[arg(value_enum, default_values_t = [Case::Noop, Case::First, Case::Replay, Case::Recommended])]
    cases: Vec<Case>,
    /// Send a JSON order of up to this many bytes as the body.
    #[arg(long, default_value_t = 0)]
    bytes: usize,
    /// Also list this many of the functions that add the most instructions.
    #[arg(long, default_value_t = 0)]
    functions: usize,
    /// Install an exporter and a subscriber, for the features `metrics` and `tracing`.
    #[arg(long)]
    observed: bool,
    /// Serve this many requests of the first case, and count nothing.
    #[arg(long, hide = true)]
    serve: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// axum without a layer.
    Bare,
    /// A layer that does nothing.
    Noop,
    /// The first request with a key.
    First,
    /// A retry of a completed request.
    Replay,
    /// A first request with a `recommended` layer.
    Recommended,
    /// The same with `scope_from`.
    Production,
    /// A resumable request with a loop of 100 items.
    HundredItems,
    /// A resumable request with a loop of 1,000 items.
    ThousandItems,
    /// A request that reuses a key with a different body, with a `recommended` layer.
    Reused,
}

impl Case {
    fn items(self) -> u32 {
        match self {
            Self::HundredItems => 100,
            Self::ThousandItems => 1000,
            _ => 0,
        }
    }

    fn name(self) -> String {
        self.to_possible_value().expect("no case is skipped").get_name().to_owned()
    }
}

fn main() -> Outcome<()> {
    let options = Options::parse();
    if let Some(requests) = options.serve {
        return server::run(options.cases[0], requests, &options);
    }
    let bare = Profile::of_request(Case::Bare, &options)?;
    println!("The baseline, bare axum, takes {:.0} instructions. Each case adds, without SHA-256:", bare.total());
    for &case in &options.cases {
        let added = Profile::of_request(case, &options)?.minus(&bare);
        println!("{:8.0}  {}", added.total(), case.name());
        for (function, instructions) in added.largest(options.functions) {
            println!("{instructions:16.0}  {function}");
        }
    }
    Ok(())
}
