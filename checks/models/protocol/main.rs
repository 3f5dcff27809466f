//! Model-checks the claim protocol, and verifies that removing any safeguard produces a counterexample.
//!
//! The model describes the protocol, not the code. It has one key, three requests that may each be a separate process,
//! and a store whose calls are atomic. Calls can take any time or arrive late, replies can be lost, leases can expire
//! at any moment, and processes can die. A paused process needs no action in the model, because every action can be
//! delayed indefinitely.

mod properties;
mod receipts;
mod step;
mod variant;
mod world;

use std::{fmt::Debug, hash::Hash, process::ExitCode, thread, time::Instant};

use stateright::{Checker, Expectation, HasDiscoveries, Model};

use crate::variant::{Protocol, Variant};

fn main() -> ExitCode {
    println!("| variant | states | depth | seconds | expected | found |");
    println!("| --- | --- | --- | --- | --- | --- |");
    let mut is_right = true;
    for variant in Variant::ALL {
        is_right &= check(variant.name, Protocol::new(variant), variant.breaks);
    }
    for (name, model, breaks) in receipts::VARIANTS {
        is_right &= check(name, model, breaks);
    }
    if is_right {
        println!("all variants are as expected");
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns whether the checker found what it should.
fn check<M>(name: &str, model: M, breaks: Option<&'static str>) -> bool
where
    M: Model<State: Clone + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq> + Send + Sync + 'static,
{
    let start = Instant::now();
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let checker = model.checker().threads(threads);
    // A counterexample is enough; the protocol as it is must be searched to its end.
    let checker = match breaks {
        Some(name) => checker.finish_when(HasDiscoveries::AnyOf([name].into())),
        None => checker,
    };
    let checker = checker.spawn_bfs().join();
    let seconds = start.elapsed().as_secs_f32();
    let mut broken = Vec::new();
    let mut unseen = Vec::new();
    for property in checker.model().properties() {
        let found = checker.discovery(property.name);
        match property.expectation {
            Expectation::Sometimes if found.is_none() => unseen.push(property.name),
            Expectation::Always if found.is_some() => broken.push(property.name),
            _ => {}
        }
    }
    let is_right = match breaks {
        None => broken.is_empty() && unseen.is_empty(),
        Some(name) => broken.contains(&name),
    };
    let found = match (broken.is_empty(), unseen.is_empty()) {
        (true, true) => "every property holds".to_owned(),
        (true, false) => format!("never reached: {}", unseen.join("; ")),
        (false, _) => format!("broken: {}", broken.join("; ")),
    };
    println!(
        "| {} | {} | {} | {seconds:.1} | {} | {}{found} |",
        name,
        checker.unique_state_count(),
        checker.max_depth(),
        breaks.unwrap_or("every property holds"),
        if is_right { "" } else { "NOT AS EXPECTED: " },
    );
    if !is_right {
        for name in &broken {
            let path = checker.discovery(name).expect("it was found above");
            eprintln!("{name}:");
            for action in path.into_actions() {
                eprintln!("  {action:?}");
            }
        }
    }
    is_right
}
