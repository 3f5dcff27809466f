//! What outlives a process: the database, the other services, and the transcript.

use std::{collections::HashMap, fmt::Display, sync::Mutex, time::Duration};

use tokio::time::Instant;

use crate::{costs::Meter, scenario::Scenario, store::Database};

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) scenario: Scenario,
    pub(crate) database: Database,
    pub(crate) meter: Meter,
    start: Instant,
    counts: Mutex<HashMap<String, usize>>,
    events: Mutex<Vec<(Duration, String)>>,
}

impl World {
    pub(crate) fn new(scenario: Scenario) -> Self {
        let database = Database::default();
        let start = Instant::now();
        let meter = Meter::new(start);
        Self { scenario, database, meter, start, counts: Mutex::default(), events: Mutex::default() }
    }

    /// Returns how often this name was counted before.
    pub(crate) fn count(&self, name: &str) -> usize {
        let mut counts = self.counts.lock().unwrap();
        let count = counts.entry(name.to_owned()).or_default();
        *count += 1;
        *count - 1
    }

    pub(crate) fn note(&self, event: impl Display) {
        self.events.lock().unwrap().push((self.start.elapsed(), event.to_string()));
    }

    /// Events of the same millisecond are sorted by their text, because their order depends on the scheduler.
    pub(crate) fn transcript(&self) -> Vec<String> {
        let mut events = self.events.lock().unwrap();
        events.sort();
        events.iter().map(|(time, event)| format!("{:>9} ms: {event}", time.as_millis())).collect()
    }
}
