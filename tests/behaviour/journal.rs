//! What a run records about its calls, and what later attempts make of it. The handlers are scripts.

mod commits_in_doubt;
mod failures;
mod lookups;
mod names;
mod receipts;
mod step_lists;
