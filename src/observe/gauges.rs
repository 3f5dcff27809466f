//! Keeps the values of the gauges up to date.
//!
//! The engine holds a [`GaugeGuard`] for each active request and each pending write. Each
//! [recovery scan](../../ARCHITECTURE.md#glossary) holds a [`HalfDoneGauges`], to which it reports the partially
//! completed work that it has found. Both types emit events, and `metrics.rs` applies those to the exporter's gauges.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use super::{Event, emit, emit_metric};

/// A gauge that counts things while they last.
#[derive(Debug, Clone, Copy)]
pub(crate) enum GaugeKind {
    /// The guarded requests that are between their claim and their last write.
    ActiveRequest,
    /// The runs whose outcome could not be stored yet.
    PendingWrite,
}

/// A guard that adds one to a gauge until it is dropped.
#[derive(Debug)]
pub(crate) struct GaugeGuard(
    /// The gauge that counts this guard, or `None` after [`GaugeGuard::leave`].
    Option<GaugeKind>,
);

impl GaugeGuard {
    /// Counts an active request.
    pub(crate) fn active() -> Self {
        Self::enter(GaugeKind::ActiveRequest)
    }

    /// Counts a pending write.
    pub(crate) fn pending() -> Self {
        Self::enter(GaugeKind::PendingWrite)
    }

    fn enter(gauge: GaugeKind) -> Self {
        emit_metric(&Event::GaugeIncremented(gauge));
        Self(Some(gauge))
    }

    /// Subtracts one from the gauge now, instead of when the guard is dropped. Further calls do nothing.
    pub(crate) fn leave(&mut self) {
        if let Some(gauge) = self.0.take() {
            emit_metric(&Event::GaugeDecremented(gauge));
        }
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.leave();
    }
}

/// What a recovery scan has found in its store.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HalfDone {
    /// How many records are partially completed.
    pub(crate) records: u64,
    /// How many keys no recovery can finish. These include blocked keys without steps, which are not partially
    /// completed.
    pub(crate) stuck: u64,
    /// How many keys plain mode blocks. They count as neither partially completed nor stuck.
    pub(crate) blocked: u64,
    /// The age of the oldest partially completed record.
    pub(crate) oldest: Duration,
}

impl HalfDone {
    /// Returns the maximum of each field.
    fn max(self, other: Self) -> Self {
        Self {
            records: self.records.max(other.records),
            stuck: self.stuck.max(other.stuck),
            blocked: self.blocked.max(other.blocked),
            oldest: self.oldest.max(other.oldest),
        }
    }
}

/// The latest report of each recovery scan in this process.
static SCAN_REPORTS: Mutex<Vec<ScanReport>> = Mutex::new(Vec::new());

struct ScanReport {
    /// Identifies the scan's [`HalfDoneGauges`], and shows whether that scan still exists.
    scan: Weak<()>,
    found: HalfDone,
}

/// One recovery scan's contribution to the gauges for partially completed work.
///
/// The gauges show the maximum over all scans of the process. A sum would count the records of a shared table twice,
/// and the latest value would hide the records of another store.
#[derive(Debug)]
pub(crate) struct HalfDoneGauges(Arc<()>);

impl HalfDoneGauges {
    pub(crate) fn new() -> Self {
        Self(Arc::new(()))
    }

    /// Replaces this scan's previous report, and updates the gauges.
    pub(crate) fn set(&self, found: HalfDone) {
        let this_scan = Arc::downgrade(&self.0);

        let mut reports = SCAN_REPORTS.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|report| {
            let is_scan_alive = report.scan.strong_count() > 0;
            is_scan_alive && !report.scan.ptr_eq(&this_scan)
        });
        let highest = reports.iter().map(|report| report.found).fold(found, HalfDone::max);
        reports.push(ScanReport { scan: this_scan, found });
        drop(reports);

        emit(&Event::HalfDoneCounted(highest));
    }
}
