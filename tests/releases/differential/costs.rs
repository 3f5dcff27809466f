//! What a scenario costs its operator: the codes in the log, the calls of the store, and the records at the peak.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex},
};

use serde::Serialize;
use tokio::time::Instant;
use tower_idempotency::store::{Filter, Summary};
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context};

use crate::store::Database;

#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Costs {
    /// The millisecond in which each code is first logged.
    codes: BTreeMap<String, u128>,
    calls: usize,
    records: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Meter(Arc<Mutex<Costs>>, Instant);

impl Meter {
    pub(crate) fn new(start: Instant) -> Self {
        Self(Arc::default(), start)
    }

    pub(crate) fn count_call(&self) {
        self.0.lock().unwrap().calls += 1;
    }

    pub(crate) fn see_records(&self, database: &Database) {
        let mut costs = self.0.lock().unwrap();
        if database.records.len() > costs.records.len() {
            let records = database.list(&Filter::new(), None, 1000).records;
            if records.len() > costs.records.len() {
                let name = |it: Summary| format!("{} in {}", it.key.as_str(), it.scope.unwrap().as_str());
                costs.records = records.into_iter().map(name).collect();
            }
        }
    }

    pub(crate) fn read(&self) -> Costs {
        self.0.lock().unwrap().clone()
    }
}

impl<S: Subscriber> Layer<S> for Meter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // Operators see no debug events.
        if *event.metadata().level() <= Level::INFO {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                if field.name() == "event" {
                    let code = format!("{value:?}").replace('"', "");
                    self.0.lock().unwrap().codes.entry(code).or_insert(self.1.elapsed().as_millis());
                }
            });
        }
    }
}
