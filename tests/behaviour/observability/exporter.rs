//! Metrics exporters for tests: one that is scraped as Prometheus would, and one that panics.

use std::collections::BTreeMap;

use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, LocalRecorderGuard, Metadata, Recorder, SharedString, Unit,
    set_default_local_recorder,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

/// Counts what happens on this thread.
pub(crate) struct Exporter {
    handle: PrometheusHandle,
    _guard: LocalRecorderGuard<'static>,
}

impl Exporter {
    pub(crate) fn start() -> Self {
        let recorder = Box::leak(Box::new(PrometheusBuilder::new().build_recorder()));
        Self { handle: recorder.handle(), _guard: set_default_local_recorder(recorder) }
    }

    pub(crate) fn render(&self) -> String {
        self.handle.render()
    }

    /// The value of a series, such as `name{label="value"}`.
    #[track_caller]
    pub(crate) fn value(&self, series: &str) -> u64 {
        let text = self.render();
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("there is no {series} in\n{text}")).parse().unwrap()
    }

    /// How many requests came to what.
    pub(crate) fn outcomes(&self) -> BTreeMap<String, u64> {
        let text = self.render();
        let lines = text.lines().filter_map(|line| line.strip_prefix("idempotency_requests_total{outcome=\""));
        lines
            .map(|line| line.split_once("\"} ").unwrap())
            .map(|(name, count)| (name.to_owned(), count.parse().unwrap()))
            .collect()
    }
}

/// Panics whatever it is told.
pub(crate) struct Panicking;

impl Recorder for Panicking {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("the exporter panics, as the test asks for")
    }

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("the exporter panics, as the test asks for")
    }

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        panic!("the exporter panics, as the test asks for")
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        panic!("the exporter panics, as the test asks for")
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        panic!("the exporter panics, as the test asks for")
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        panic!("the exporter panics, as the test asks for")
    }
}
