//! Data that released versions stored still works, and programs behave as they did. `shop/`, `configurations/` and
//! `differential/` are programs that these tests start.
//!
//! `versions.txt` lists the versions, oldest first. A released version has its commit, and then the name of its folder in
//! `tests/golden` if it has golden data. That data is opened on each store whose feature is enabled.
//!
//! A test whose name starts with `a_build_of_` runs a release alongside the current source, so `scripts/check-releases`
//! has to build that release first. By default, the script runs the tests with `_or_later_` in their name, on the
//! previous release. With `--all`, it runs all of these tests, on each release that they name.

#![cfg_attr(not(feature = "full"), allow(unused, reason = "some helpers serve only the tests of other stores"))]

mod dumps;
mod older_bytes;
mod orders;
mod program;

#[cfg(feature = "full")]
mod compatibility;
#[cfg(feature = "full")]
mod differences;
mod features;
mod forms;
mod half_done;
mod payments;
mod reconciliation;
mod records;
#[cfg(feature = "full")]
mod rollback;
mod values;
mod versions;
