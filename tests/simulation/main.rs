//! The real engine on paused time, with generated handlers and faults.

#![cfg_attr(not(feature = "full"), allow(unused, reason = "the test on real databases uses the rest"))]

mod aftermath;
mod calls;
mod capacity;
pub(crate) mod client;
mod defaults;
mod handler;
mod histories;
mod leases;
pub(crate) mod ledger;
mod limits;
mod nested;
mod network;
mod operator;
mod outages;
mod overload;
pub(crate) mod program;
pub(crate) mod recovery;
pub(crate) mod report;
mod reruns;
mod sale;
pub(crate) mod setup;
pub(crate) mod shop_ledger;
mod transactions;
pub(crate) mod warnings;
pub(crate) mod world;

/// The same handlers and the same ledger on real databases.
#[cfg(feature = "sql")]
mod databases {
    mod dialect;
    mod world;

    mod histories;
}
