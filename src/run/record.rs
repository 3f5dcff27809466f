//! The store calls with which a run reads and writes its own [record](../../ARCHITECTURE.md#glossary).
//!
//! Each function takes the run's context, sends its calls with the run's fencing token, and reports the store's replies
//! to the run's state. `steps` calls these functions while the work runs, and `lifecycle` before and after the work.

pub(super) mod final_write;
pub(super) mod receipts;
pub(super) mod reclaim;
pub(super) mod scan_marks;
pub(super) mod step_list;
