//! A Tower layer that makes unsafe HTTP requests safe to retry.
//!
//! The client sends a unique `Idempotency-Key` with each unsafe request. The first request with a key runs. Every retry
//! gets the same response, byte for byte except for `Set-Cookie` and `Date`, and does not run again. If a retry has
//! different content, it is refused. If the first request is still running, a retry waits or gets 409.
//!
//! ```
//! # #[cfg(all(feature = "axum", feature = "memory"))] {
//! use axum::{Extension, Router, http::StatusCode, routing::post};
//! use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore};
//!
//! /// Your authentication adds this to the request. An extractor of your own works too.
//! #[derive(Clone)]
//! struct User {
//!     id: u64,
//! }
//!
//! /// Takes its `Attempt`, so a route without the layer responds with 500 instead of charging twice.
//! async fn create_charge(Extension(user): Extension<User>, _: Attempt, amount: String) -> (StatusCode, String) {
//!     (StatusCode::CREATED, format!("charged {amount} to user {}", user.id))
//! }
//!
//! // In production, use a store that survives a restart.
//! let idempotency = IdempotencyLayer::new(MemoryStore::new())
//!     .recommended()
//!     .scope_from((), |Extension(user): Extension<User>| user.id);
//!
//! // The layer guards only the routes that were added before it.
//! let app: Router = Router::new().route("/v1/charges", post(create_charge)).route_layer(idempotency);
//! # }
//! ```
//!
//! # Where to look
//!
//! * [`guide`]: guides to choosing a store, transactions, payment gateways, tenants and production.
//! * [`IdempotencyLayer`]: the layer and all its options, each with its default. Start with
//!   [`recommended`](IdempotencyLayer::recommended), and end with the [checklist for going live](guide::production).
//! * [`Attempt`]: the key, scope and attempt number of the current run, and its [steps](Attempt::step), which never run
//!   again once they have finished.
//! * [`Once`]: the same promises for messages, jobs, webhooks and other async work.
//! * [`Outcome`]: how a response says that nothing was done, or that the run was interrupted.
//! * [`OnAbandoned`]: what happens to a key after its process has died.
//! * [`Rejection`]: the reasons for the layer's own responses.
//! * [`MemoryStore`], `SqliteStore`, `PostgresStore`, `MySqlStore` and `RedisStore`: where keys and responses are
//!   stored. `CachedStore` and `EncryptedStore` wrap another store.
//! * [`Store`]: the trait for a store of your own. The tests in `testing` check it.
//! * [`Purge`]: removes expired records.
//! * `client`: layers for clients, which send keys and retry.
//!
//! # What it does not do
//!
//! * It does not make the effects of your handler atomic, except for writes in a transaction of the store; see
//!   [`transactional`](IdempotencyLayer::transactional). For example, the process can die after a payment gateway has
//!   charged the customer and before the response is stored. The next attempt then runs again, so call the gateway in a
//!   [step](Attempt::step), which has a key for it.
//! * It does not retry requests for the client.
//! * It does not limit the number of open requests. It can limit the number of runs with
//!   [`max_runs`](IdempotencyLayer::max_runs).
//!
//! # Features
//!
//! * `memory` (default): [`MemoryStore`], for a single instance, for tests and for development.
//! * `axum` (default): [`Attempt`] as an extractor, and axum's `OriginalUri` in the fingerprint. Without it, two routes
//!   in nested routers could look like one, because a nested router hides the start of the path.
//! * `actix-web`: the layer as middleware for actix-web 4, with extractors; see [`guide::actix`].
//! * `cache`: `CachedStore`, which answers retries of requests that this process completed without asking the store
//!   again.
//! * `client`: layers for clients, which add a key to each unsafe request and retry what is safe to retry.
//! * `reqwest-middleware`: the same for reqwest 0.13, as one middleware; see [`guide::clients`].
//! * `encryption`: `EncryptedStore`, which encrypts responses before another store saves them.
//! * `mysql`: `MySqlStore`, for any number of instances on MySQL or MariaDB, and `MySqlTransaction`, which commits a
//!   handler's writes together with its response. Needs Rust 1.94.
//! * `postgres`: `PostgresStore`, for any number of instances, and `PostgresTransaction`. Needs Rust 1.94.
//! * `tls-rustls`: TLS for these two stores, if your manifest does not name sqlx 0.9.
//! * `sqlite`: `SqliteStore`, for the processes of one machine, and `SqliteTransaction`. Needs Rust 1.94, and a C
//!   compiler for the bundled SQLite.
//! * `redis`: `RedisStore`, for any number of instances on Redis or Valkey, on one server or in a cluster.
//! * `tracing`: a span for each guarded request, without keys or bodies. Warnings reach your subscriber without it.
//! * `metrics`: counters, histograms and gauges for your application's exporter; see [`guide::observability`].
//! * `metrics-0_24`: the same, also for exporters that use version 0.24 of the crate `metrics`.
//! * `utoipa`: adds the key header and the layer's responses to an OpenAPI document.
//! * `cli`: the program `idempotency`, for operators.
//! * `testing`: `testing::crash` simulates a crash of your handler at each moment, and finds what happens twice. There
//!   is also a conformance kit for stores, and a wrapper that injects faults.
//!
//! # Runtime
//!
//! Guarded requests need a Tokio runtime with its time driver, for leases, for time limits, and for runs whose client
//! has disconnected. While such requests run, a thread wakes up their runtime a few times per lease. So the timers
//! still run if a handler blocks a thread.
//!
//! With Tokio older than 1.49, runtimes that take turns on one thread must not share a layer, because only one of them
//! would renew leases.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "client")]
pub mod client;
mod deprecated;
mod fingerprint;
#[cfg(not(doctest))]
pub mod guide;
mod key;
mod layer;
mod observe;
mod once;
mod purge;
mod random;
mod reject;
mod response;
mod run;
pub mod store;
mod task;
#[cfg(feature = "testing")]
pub mod testing;

#[doc(hidden)]
pub use deprecated::names::*;
pub use fingerprint::Fingerprint;
pub use key::{IdempotencyKey, KeyError, KeySyntax, Profile, Scope, UnknownProfile};
#[cfg(feature = "actix-web")]
pub use layer::actix::ActixMiddleware;
#[cfg(feature = "axum")]
pub use layer::axum::Checked;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub use layer::failure::Unguarded;
pub use layer::{
    IdempotencyLayer,
    body::Body,
    fingerprinter::Fingerprinter,
    key_source::KeySource,
    outcome::{Outcome, StatusOnly},
    run_to_end::{RunToEnd, RunToEndLayer},
    service::{Idempotency, ResponseFuture},
};
pub use once::{DetailedError, Once, OnceError, OnceFuture, OnceKey, Ran};
pub use purge::{Purge, PurgeHandle, PurgeStatus};
pub use reject::Rejection;
pub use response::{DamagedResponse, StoredResponse};
pub use run::{
    Abandoned, Ask, Attempt, Erased, KeyStatus, NoTransaction, OnAbandoned, OnOutage, Receipt, Settled, StepError,
    Verdict,
};
pub use store::Store;
#[cfg(feature = "cache")]
pub use store::cached::CachedStore;
#[cfg(feature = "encryption")]
pub use store::encrypted::{EncryptedStore, EncryptionKeys};
#[cfg(feature = "memory")]
pub use store::memory::{MemoryStore, WhenFull};
#[cfg(feature = "mysql")]
pub use store::mysql::{MySqlStore, MySqlTransaction};
#[cfg(feature = "postgres")]
pub use store::postgres::{PostgresStore, PostgresTransaction};
#[cfg(feature = "redis")]
pub use store::redis::{ManagedRedis, RedisConnection, RedisStore, RedisWarning};
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub use store::sql::server::Isolation;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub use store::sql::{InvalidIdentifier, SqlTransaction, TransactionError, TransactionGuard};
#[cfg(feature = "sqlite")]
pub use store::sqlite::{SqliteStore, SqliteTransaction};
pub use task::RunToEndFuture;
