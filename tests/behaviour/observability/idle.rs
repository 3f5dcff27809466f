//! The metrics of background tasks that have backed off.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tokio::time::sleep;
use tower_idempotency::{MemoryStore, Once};

/// Notes the name of each metric that is updated.
#[derive(Default)]
struct Updates(Mutex<Vec<String>>);

impl Updates {
    fn note<T>(&self, key: &Key, metric: T) -> T {
        self.0.lock().unwrap().push(key.name().to_owned());
        metric
    }
}

impl Recorder for Updates {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.note(key, Counter::noop())
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.note(key, Gauge::noop())
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.note(key, Histogram::noop())
    }
}

/// An exporter with an idle timeout drops a series that is not updated.
#[tokio::test(start_paused = true)]
async fn the_metrics_are_updated_each_minute_without_a_call_of_the_store() {
    const MINUTE: Duration = Duration::from_secs(60);
    let updates = Arc::new(Updates::default());
    let _guard = metrics::set_default_local_recorder(&*updates);
    let once = Once::new(MemoryStore::new()).recommended();
    once.key("shop", "k").run(async |_| Ok::<_, ()>(0)).await.unwrap();
    sleep(125 * MINUTE + MINUTE / 2).await;
    for _ in 0..50 {
        updates.0.lock().unwrap().clear();
        sleep(MINUTE).await;
        let mut names = updates.0.lock().unwrap().clone();
        names.sort();
        names.dedup();
        let expected = [
            "blocked_records",
            "half_done_oldest_seconds",
            "half_done_records",
            "half_done_stuck_records",
            "purged_records_total",
        ];
        assert_eq!(names, expected.map(|name| format!("idempotency_{name}")));
    }
}
