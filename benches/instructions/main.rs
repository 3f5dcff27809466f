//! Counts the instructions that the layer adds to a request. Run it by `scripts/bench instructions`.
//!
//! The program runs itself under callgrind, which gives the same count on a busy machine.

mod client;
mod profile;
mod server;

use std::error::Error;

use clap::{Parser, ValueEnum};

use profile::Profile;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Counts the instructions that the layer on the memory store adds to a request to axum.
#[derive(Parser)]
#[command(bin_name = "scripts/bench instructions")]
struct Options {
    #[arg(value_enum, default_values_t = [Case::Noop, Case::First, Case::Replay, Case::Recommended])]
    cases: Vec<Case>,
    /// Send an order of up to this size as the body.
    #[arg(long, default_value_t = 0)]
    bytes: usize,
    /// Also list this many functions, those that add the most first.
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
    /// A first request in the recommended set-up.
    Recommended,
    /// A resumable request with a loop of 100 items.
    HundredItems,
    /// The same with 1,000 items.
    ThousandItems,
    /// A request in that set-up whose key was used for another body.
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
    println!("Bare axum takes {:.0} instructions for a request. Each case adds, without SHA-256:", bare.total());
    for &case in &options.cases {
        let added = Profile::of_request(case, &options)?.minus(&bare);
        println!("{:8.0}  {}", added.total(), case.name());
        for (function, instructions) in added.largest(options.functions) {
            println!("{instructions:16.0}  {function}");
        }
    }
    Ok(())
}
