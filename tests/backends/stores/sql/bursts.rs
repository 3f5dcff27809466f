//! Bursts of calls, as they follow a crash or a lost reply, must not keep a database server's store from other calls.
//!
//! The tests count round trips in a proxy. Their runtime has one thread, so all calls of a burst are queued before
//! their batch is sent.

mod deployment;
mod duplicates;
mod locks;
mod lookups;
mod owners;
mod records;
mod requests;
mod round_trips;
mod unbatched;
