//! Tests the layer's guarantees on actix-web, over real sockets.

mod bodies;
mod crashes;
mod defaults;
mod disconnects;
mod example;
mod existing;
mod failover;
mod forms;
mod handlers;
mod outer;
mod passwords;
mod recommended;
mod rejections;
mod resumable;
mod routes;
mod scopes;
mod spans;
mod stacked_scopes;
mod support;
mod timeouts;
#[allow(dead_code, reason = "the tests of the crate use the rest")]
#[path = "../../support/two_instances.rs"]
mod two_instances;
#[path = "../../support/two_scopes.rs"]
mod two_scopes;
mod workers;

#[allow(dead_code, reason = "the tests of the crate use the rest")]
#[path = "../../support"]
mod programs {
    pub(crate) mod example;
    pub(crate) mod postgres_program;
    pub(crate) mod servers;
}
