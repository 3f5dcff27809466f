//! The simulation as a program of its own, for `checks/simulation`.

#![expect(dead_code, reason = "the test on real databases uses the rest")]

mod client;
mod handler;
mod histories;
mod ledger;
mod network;
mod program;
mod recovery;
mod report;
mod transactions;
mod world;
