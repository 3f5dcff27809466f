//! The ways to drive the engine. A test imports all of them with `use crate::engine::harness::*`.
//!
//! | harness | use it if |
//! | --- | --- |
//! | [`script`], the default | the rule says which calls run, and which status the client gets |
//! | [`handlers`] | the rule is about values, keys, error texts or options, so the handler has to be Rust code |
//! | [`manual`] | the test has to interleave the calls of two runs of `Once` |

mod database;
mod handlers;
mod manual;
mod script;

pub(crate) use axum::response::IntoResponse;
pub(crate) use support::{calls::id, log::Log, prelude::*};
pub(crate) use tokio::time::advance;
pub(crate) use tower_idempotency::{KeyStatus, Once, OnceError, Ran, Rejection, StepError};

// The prelude has another `Reply`.
pub(crate) use self::{
    handlers::{Reply, *},
    manual::*,
    script::*,
};
pub(crate) use crate::helpers::{fast_forward, post_boxed};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const HOUR: Duration = Duration::from_secs(60 * 60);
pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);
