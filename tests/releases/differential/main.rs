//! Runs generated scenarios on simulated time, and prints what clients, handlers and gateways see in each,
//! and what it costs.
//!
//! `differential [--without FEATURE] SEEDS...` takes seeds such as `7` or `0..1000`, and prints one line of JSON for each.
//! `../differences.rs` compares the output of two builds, so this program has to compile against the previous release too.

mod client;
mod costs;
mod dice;
mod handler;
mod operator;
mod program;
mod response;
mod scenario;
mod service;
mod store;
mod world;

use std::{env, ops::Range, sync::Arc, time::Duration};

use serde_json::json;
use tokio::{
    runtime::Builder,
    time::{advance, sleep},
};
use tracing_subscriber::{Registry, layer::SubscriberExt};

use crate::{
    costs::Costs,
    dice::Dice,
    scenario::{Event, Scenario},
    service::Process,
    world::World,
};

/// Long enough for a lease to end and for a recovery to follow.
const AFTERMATH: Duration = Duration::from_secs(8 * 60);

fn main() {
    let arguments = Vec::from_iter(env::args().skip(1));
    let (without, seeds) = match &arguments[..] {
        [flag, feature, seeds @ ..] if flag == "--without" => (feature.as_str(), seeds),
        seeds => ("", seeds),
    };
    for seed in seeds.iter().flat_map(|text| range(text)) {
        let mut dice = Dice::new(seed, without);
        let scenario = Scenario::generate(&mut dice);
        let program = scenario.to_string();
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let (events, costs) = runtime.block_on(play(scenario));
        let features = dice.features;
        println!(
            "{}",
            json!({ "seed": seed, "features": features, "program": program, "events": events, "costs": costs })
        );
    }
}

fn range(text: &str) -> Range<u64> {
    let number = |text: &str| text.parse::<u64>().expect("a seed is a number");
    text.split_once("..").map_or_else(|| number(text)..number(text) + 1, |(from, to)| number(from)..number(to))
}

async fn play(scenario: Scenario) -> (Vec<String>, Costs) {
    let world = Arc::new(World::new(scenario));
    let _logging = tracing::subscriber::set_default(Registry::default().with(world.meter.clone()));
    let mut process = Process::start(&world);
    for (number, (event, pause)) in world.scenario.script.iter().enumerate() {
        match event {
            Event::Send(request) => {
                let client = tokio::spawn(client::send(process.clone(), number, request.clone()));
                if request.is_awaited {
                    client.await.unwrap();
                }
            }
            Event::Outage(outage) => world.database.begin(*outage),
            Event::Crash => {
                process.connection.kill();
                process = Process::start(&world);
            }
            Event::Command(command) => operator::run(&world, command).await,
            Event::Hours(hours) => advance(Duration::from_secs(hours * 3600)).await,
            Event::Nothing => {}
        }
        sleep(*pause).await;
    }
    sleep(AFTERMATH).await;
    operator::note_records(&world).await;
    (world.transcript(), world.meter.read())
}
