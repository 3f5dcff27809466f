//! The simulation as a program of its own, for `checks/simulation`.

mod histories;
mod ledger;
mod network;
mod program;
