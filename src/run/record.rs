//! The store calls with which a running request reads and writes its *record*, the store's entry for its idempotency
//! key.
//!
//! Each write carries the request's fencing token, so the store ignores it once a retry has taken the record over.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`step_list`] | loads and saves the results of the handler's calls to other services |
//! | [`receipts`] | finds out whether the handler's database transactions have committed |
//! | [`reclaim`] | gets the record back after the request has lost it |
//! | [`scan_marks`] | lets the background search for interrupted work find the record |
//! | [`final_write`] | stores the response, deletes the record, or leaves it to a retry |
//!
//! `run::steps` calls these modules while the handler runs, and `run::lifecycle` mostly before and after that.

pub(super) mod final_write;
pub(super) mod receipts;
pub(super) mod reclaim;
pub(super) mod scan_marks;
pub(super) mod step_list;
