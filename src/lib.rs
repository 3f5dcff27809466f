//! A Tower layer that makes unsafe HTTP requests safe to retry.
//!
//! A customer pays, the connection drops, and the client sends the payment again. To avoid a second charge, the client
//! puts a unique `Idempotency-Key` header on the request and repeats it in each retry. [`IdempotencyLayer`] runs the
//! first request with that key and stores its response. Every retry gets the stored response, and your handler does not
//! run again.
//!
//! The layer works with axum, actix-web, hyper and tonic, and [`Once`] does the same for messages and jobs. Both keep
//! their keys in PostgreSQL, MySQL, MariaDB, SQLite, Redis, Valkey or memory.
//!
//! This page is a short tour of the API. If you are new, start with the [tutorial](guide::tutorial), or [add the layer to
//! an existing service](guide::existing). The [guide] lists all pages of the manual.
//!
//! # Add the layer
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
//! /// Takes an `Attempt`, so it refuses to run on a route that lacks the layer.
//! async fn add_comment(_: Attempt, text: String) -> (StatusCode, String) {
//!     (StatusCode::CREATED, format!("added {text}"))
//! }
//!
//! // In production, use a store that survives a restart.
//! let idempotency = IdempotencyLayer::new(MemoryStore::new())
//!     .recommended()
//!     .scope_from((), |Extension(user): Extension<User>| user.id);
//!
//! // The layer guards only the routes that were added before it.
//! let app: Router = Router::new()
//!     .route("/v1/comments", post(add_comment))
//!     .route_layer(idempotency);
//! # }
//! ```
//!
//! [`recommended`](IdempotencyLayer::recommended) selects the settings for production. [`scope_from`] tells the layer
//! who the caller is, so that each user has their own keys and never gets another user's response. With this set-up,
//! the layer handles a POST or PATCH as follows:
//!
//! | The request has | What happens |
//! | --- | --- |
//! | a new key | The handler runs to its end, even if the client disconnects. Its response is stored for 24 hours. |
//! | the key of a finished request | The client gets the stored response, without `Set-Cookie` and with `Idempotent-Replayed: true`. |
//! | the key of a running request | It waits for that request's response. After 35 seconds, it gets 409. |
//! | a used key, but other content | It is refused with 400. |
//! | no key | It passes through, but a handler that takes an [`Attempt`] refuses it with 400. |
//!
//! This is [plain mode](guide::plain). If your process dies in the middle of a request, the retry runs the whole handler
//! again. If that would do harm, write a resumable handler. In production, [choose a store](guide::stores) that survives a
//! restart.
//!
//! # Write a resumable handler
//!
//! Call [`resumable`](IdempotencyLayer::resumable) in place of `recommended`. The handler then reads in
//! [`decide`](Attempt::decide), calls other services in [`step`](Attempt::step), and writes in `commit`. If it runs
//! again, each call that has finished returns its first result. The process can also die within a step, so the step
//! gives you a key that is the same in every attempt. Send it to the other service as your idempotency key.
//!
//! ```
//! # #[cfg(feature = "postgres")] mod example {
//! # use sqlx::{PgConnection, PgPool};
//! use tower_idempotency::Attempt;
//! # async fn price(_: &PgPool, _: i64) -> sqlx::Result<u32> { Ok(1999) }
//! # async fn charge_card(_: String, _: u32) -> std::io::Result<String> { Ok("ch_1".into()) }
//! # async fn book(_: &mut PgConnection, _: &str) -> sqlx::Result<i64> { Ok(1) }
//!
//! type Error = Box<dyn std::error::Error>;
//!
//! async fn buy(attempt: Attempt, pool: PgPool, show: i64) -> Result<i64, Error> {
//!     let cents = attempt.decide("price", || price(&pool, show)).await?;
//!     let charge = attempt.step("charge", |key| charge_card(key, cents)).await?;
//!     // If the process dies here, the retry gets the same charge and continues.
//!     Ok(attempt.commit("book", &pool, async |tx| book(tx, &charge).await).await?)
//! }
//! # }
//! ```
//!
//! `commit` needs the store to be in the same SQL database as your data. It takes a pool of sqlx 0.9, and
//! [`commit_once`](Attempt::commit_once) is its form for other drivers. [Writing a handler](guide::handlers) explains
//! declines, refunds and errors. If the client never retries, a [recovery](guide::recovery#finish-it) finishes the order.
//!
//! # Run a message or a job once
//!
//! [`Once`] guards work that does not arrive over HTTP. You name the work with a scope and a key, and its result is
//! stored as JSON. The work gets an [`Attempt`] too, so it can be resumable.
//!
//! ```
//! # #[cfg(feature = "memory")]
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use tower_idempotency::{MemoryStore, Once, Ran};
//! # async fn send_reminder() -> std::io::Result<u64> { Ok(42) }
//!
//! let once = Once::new(MemoryStore::new()).recommended();
//!
//! let first = once.key("reminders", "order-7001").run(|_| send_reminder()).await?;
//! assert_eq!(first, Ran::Now(42));
//!
//! // The queue delivers the message again, but no second reminder is sent.
//! let second = once.key("reminders", "order-7001").run(|_| send_reminder()).await?;
//! assert_eq!(second, Ran::Earlier(42));
//! # Ok(())
//! # }
//! # #[cfg(not(feature = "memory"))]
//! # fn main() {}
//! ```
//!
//! [Queues and jobs](guide::work) has a consumer of a queue. For webhooks, the layer
//! has a [preset](IdempotencyLayer::webhook).
//!
//! # Types by task
//!
//! Most services need only these:
//!
//! | To | Use |
//! | --- | --- |
//! | guard HTTP requests | [`IdempotencyLayer`] |
//! | guard messages and jobs | [`Once`], and [`Ran`] for its result |
//! | write a resumable handler | [`Attempt`], and [`StepError`] for the errors of its calls |
//! | say whose key it is, and where it is | [`Scope`], [`KeySource`] |
//! | keep the records | [`PostgresStore`], [`MySqlStore`], [`SqliteStore`], [`RedisStore`] or [`MemoryStore`] |
//!
//! The others are for particular needs, and those for older set-ups come last.
//!
//! **Change how requests are treated**
//!
//! * [`KeySyntax`] and [`Profile`] say which keys are valid. A valid key is an [`IdempotencyKey`]. Their errors are
//!   [`KeyError`] and [`UnknownProfile`].
//! * [`Fingerprinter`] decides which parts of a request go into its [`Fingerprint`].
//! * [`Rejection`] lists the reasons for which the layer sends a response of its own.
//! * [`RunToEndLayer`] keeps outer layers running after a client has disconnected.
//!
//! **Do more in a handler or a job**
//!
//! * [`Receipt`] creates the statement for the transaction of another driver than sqlx 0.9.
//! * [`StatusOnly`] keeps a secret response out of the store.
//! * [`Unguarded`] is the error of `Attempt` as an extractor.
//! * [`OnceKey`] names a piece of work, and its `run` returns a [`OnceFuture`]. [`OnceError`] and [`DetailedError`] are
//!   its errors.
//!
//! **Decide what follows a failure**
//!
//! * [`OnOutage`] says what happens to a request while the store is down.
//! * [`OnAbandoned`] says what happens after an interrupted run. It can [`Ask`] a function of yours, which gets the
//!   [`Abandoned`] key and returns a [`Verdict`].
//!
//! **Set up a store**
//!
//! * A SQL store refuses a bad name for its table with [`InvalidIdentifier`]. [`Isolation`] is the level of its commits.
//! * The Redis store uses a [`RedisConnection`] such as [`ManagedRedis`], and reports a risky server setting as a
//!   [`RedisWarning`].
//! * [`WhenFull`] says what happens at the size limit of the store in memory.
//! * [`CachedStore`] and [`EncryptedStore`] wrap another store. The latter needs [`EncryptionKeys`].
//! * [`Store`] is the trait for a store of your own, and the module [`store`] has the types that it uses. A store saves
//!   a [`StoredResponse`], which fails to decode with [`DamagedResponse`].
//!
//! **Operate a service**
//!
//! * [`KeyStatus`] says what became of a key. [`Settled`] and [`Erased`] are the results of changing keys by hand.
//! * [`Purge`] removes expired records. In the background, it has a [`PurgeHandle`] and a [`PurgeStatus`].
//!
//! **Write clients and tests**
//!
//! * The module [`client`] has layers that add keys to requests and retry them.
//! * The module [`testing`] simulates crashes of your handler, injects faults into a store, and checks a store of your
//!   own.
//!
//! **Name the types of a Tower stack**
//!
//! * [`Idempotency`] is the service of the layer, with its [`ResponseFuture`] and [`Body`]. In actix-web, the service
//!   is [`ActixMiddleware`].
//! * [`RunToEnd`] is the service of [`RunToEndLayer`], with its [`RunToEndFuture`].
//!
//! **Keep an older set-up**
//!
//! * [`Outcome`] says whether a response is final, which a resumable layer knows by itself.
//! * [`Checked`] frees the key if an axum extractor refuses the request, which a `recommended` layer does by itself.
//! * In transactional mode, [`PostgresTransaction`], [`MySqlTransaction`] and [`SqliteTransaction`] are the
//!   [`SqlTransaction`] of each store. You run queries on its [`TransactionGuard`]. [`TransactionError`] and
//!   [`NoTransaction`] are their errors.
//!
//! # Glossary
//!
//! | Term | Meaning |
//! | --- | --- |
//! | [key](IdempotencyKey) | The name that a client gives to a request and repeats in each retry. |
//! | [scope](Scope) | The user or tenant that a key belongs to. The same key in two scopes names two requests. |
//! | guarded request | A request that the layer protects. By default, that is a POST or PATCH with a key. |
//! | [fingerprint](Fingerprinter) | A hash of the parts of a request that must be equal in a retry. A used key with another fingerprint is a *mismatch*. |
//! | [store](Store) | The database or the memory that holds the records. |
//! | [record](store::Record) | What the store keeps for one scope and key: the fingerprint, the state, and the steps or the response. |
//! | [claim](store::Claim) | The atomic write that makes one run the owner of a record. |
//! | [token](store::Token) | A random value that identifies the owner. The store refuses a write with any other token, which is called *fencing*. |
//! | run | One execution of your handler, or of the work of a [`Once`]. |
//! | [lease](IdempotencyLayer::lease) | The time for which a run owns its record. It is renewed while the run lasts, so it ends soon after a crash. |
//! | interrupted | Describes a run that ended without a final response and may have taken effect, for example after a crash or a panic. |
//! | takeover | The claim of an abandoned record by a new run. |
//! | [attempt](Attempt::number) | The number of a run. It is 1 at first, and one more after each interrupted run. |
//! | replay | A stored response that is sent to a retry. |
//! | [retention](IdempotencyLayer::retention) | The time for which a response is kept. After that, the key counts as new. |
//! | [decision](Attempt::decide) | A named read or choice whose value later attempts get. |
//! | [step](Attempt::step) | A named part of a run whose result is stored, so that later attempts skip it. |
//! | [receipt](Attempt::commit_once) | The result of your own transaction, which that transaction saves itself. |
//! | [half done](guide::recovery) | Describes work that was interrupted after it had begun a step or committed a receipt. |
//! | [settle](IdempotencyLayer::settle), [release](IdempotencyLayer::release) | To end an abandoned record by hand. Settling gives it a response, and releasing frees its key. [Settling a step](IdempotencyLayer::settle_step) lets the work go on instead. |
//!
//! A record is in one of four states. Stores report them as a [`State`](store::State), and [`IdempotencyLayer::status`]
//! reports them as a [`KeyStatus`], which has other names for them:
//!
//! | The record is | Meaning | `State` | `KeyStatus` |
//! | --- | --- | --- | --- |
//! | absent | The key is new, was freed or has expired. | no record | [`Unknown`](KeyStatus::Unknown) |
//! | in flight | A run owns the record, and its lease has not ended. | [`InFlight`](store::State::InFlight) | [`Running`](KeyStatus::Running) |
//! | abandoned | The last run was interrupted, and its lease has ended. | [`Abandoned`](store::State::Abandoned) | [`Interrupted`](KeyStatus::Interrupted) |
//! | completed | The response is stored, or at least its status. | [`Completed`](store::State::Completed) | [`Completed`](KeyStatus::Completed), [`NotReplayable`](KeyStatus::NotReplayable) |
//!
//! # What it does not do
//!
//! * It cannot make an effect outside of the store's database happen exactly once. If the process dies within a step,
//!   only the other service can recognize the repeated call, by the key of the step.
//! * It does not retry a request by itself, because it never stores one. Your [clients](guide::clients) have to retry
//!   with the same key.
//! * It does not limit the number of open requests. It can limit the number of runs with
//!   [`max_runs`](IdempotencyLayer::max_runs).
//!
//! # Features
//!
//! * `memory` (default): [`MemoryStore`], which keeps records in the memory of the process.
//! * `axum` (default): extractors for axum 0.8, and [`scope_from`]. Keep it on if you use axum, because a nested router
//!   hides the start of the path, and without this feature two routes could look like one.
//! * `actix-web`: the layer as middleware for actix-web 4, with extractors. See [its guide](guide::actix).
//! * `cache`: [`CachedStore`], which replays the responses of this process without asking the store again.
//! * `client`: the module [`client`], whose layers add a key to each unsafe request and retry what is safe to retry.
//! * `reqwest-middleware`: the same for reqwest 0.13, as [one middleware](guide::clients#a-client-in-rust).
//! * `encryption`: [`EncryptedStore`], which encrypts responses before another store saves them.
//! * `mysql`: [`MySqlStore`] and [`MySqlTransaction`], for MySQL and MariaDB. It needs Rust 1.94.
//! * `postgres`: [`PostgresStore`] and [`PostgresTransaction`]. It needs Rust 1.94.
//! * `tls-rustls`: TLS for these two stores. You do not need it if you turn on a TLS feature of sqlx 0.9 yourself.
//! * `sqlite`: [`SqliteStore`] and [`SqliteTransaction`]. It needs Rust 1.94, and a C compiler for the bundled SQLite.
//! * `redis`: [`RedisStore`], for Redis and Valkey, on one server or in a cluster.
//! * `tracing`: a span for each guarded request, without keys or bodies. Warnings reach your subscriber without this
//!   feature.
//! * `metrics`: [counters, histograms and gauges](guide::observability#metrics) for an exporter that uses version 0.25 of the
//!   crate `metrics`.
//! * `metrics-0_24`: the same, also for an exporter that uses version 0.24.
//! * `utoipa`: adds the key header and the layer's responses to an OpenAPI document.
//! * `cli`: the program `idempotency`, with which [operators](guide::operating) look up and settle keys.
//! * `testing`: the module [`testing`], with a crash test for your handlers and a conformance kit for stores.
//!
//! # Runtime
//!
//! Guarded requests need a Tokio runtime with its time driver. The layer uses it to renew leases, to enforce time
//! limits, and to finish runs whose client has disconnected. While requests run, a helper thread wakes the runtime a
//! few times per lease, so that its timers still fire if a handler blocks a worker thread.
//!
//! With Tokio older than 1.49, runtimes that take turns on one thread must not share a layer, because only one of them
//! would renew leases.
//!
// If the feature of an item is off, its links lead to the list of features.
#![cfg_attr(feature = "axum", doc = "[`scope_from`]: IdempotencyLayer::scope_from")]
#![cfg_attr(not(feature = "actix-web"), doc = "[`ActixMiddleware`]: #features")]
#![cfg_attr(not(feature = "axum"), doc = "[`Checked`]: #features", doc = "[`scope_from`]: #features")]
#![cfg_attr(not(any(feature = "actix-web", feature = "axum")), doc = "[`Unguarded`]: #features")]
#![cfg_attr(not(feature = "cache"), doc = "[`CachedStore`]: #features")]
#![cfg_attr(not(feature = "client"), doc = "[`client`]: #features")]
#![cfg_attr(not(feature = "encryption"), doc = "[`EncryptedStore`]: #features", doc = "[`EncryptionKeys`]: #features")]
#![cfg_attr(not(feature = "memory"), doc = "[`MemoryStore`]: #features", doc = "[`WhenFull`]: #features")]
#![cfg_attr(not(feature = "mysql"), doc = "[`MySqlStore`]: #features", doc = "[`MySqlTransaction`]: #features")]
#![cfg_attr(
    not(feature = "postgres"),
    doc = "[`PostgresStore`]: #features",
    doc = "[`PostgresTransaction`]: #features"
)]
#![cfg_attr(
    not(feature = "redis"),
    doc = "[`ManagedRedis`]: #features",
    doc = "[`RedisConnection`]: #features",
    doc = "[`RedisStore`]: #features",
    doc = "[`RedisWarning`]: #features"
)]
#![cfg_attr(not(feature = "sqlite"), doc = "[`SqliteStore`]: #features", doc = "[`SqliteTransaction`]: #features")]
#![cfg_attr(not(feature = "testing"), doc = "[`testing`]: #features")]
#![cfg_attr(not(any(feature = "mysql", feature = "postgres")), doc = "[`Isolation`]: #features")]
#![cfg_attr(
    not(any(feature = "mysql", feature = "postgres", feature = "sqlite")),
    doc = "[`InvalidIdentifier`]: #features",
    doc = "[`SqlTransaction`]: #features",
    doc = "[`TransactionError`]: #features",
    doc = "[`TransactionGuard`]: #features"
)]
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
mod options;
mod purge;
mod random;
mod reject;
mod response;
mod run;
pub mod store;
mod task;
#[cfg(feature = "testing")]
pub mod testing;
mod timeout;

#[doc(hidden)]
pub use deprecated::names::*;
pub use fingerprint::Fingerprint;
pub use key::{IdempotencyKey, KeyError, KeySyntax, Profile, Scope, UnknownProfile};
#[cfg(feature = "actix-web")]
pub use layer::frameworks::actix::ActixMiddleware;
#[cfg(feature = "axum")]
pub use layer::frameworks::axum::Checked;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub use layer::frameworks::errors::Unguarded;
pub use layer::{
    IdempotencyLayer,
    body::Body,
    outcome::{Outcome, StatusOnly},
    request::{fingerprinter::Fingerprinter, key_source::KeySource},
    run_to_end::{RunToEnd, RunToEndLayer},
    service::{Idempotency, ResponseFuture},
};
pub use once::{DetailedError, Once, OnceError, OnceFuture, OnceKey, Ran};
pub use purge::{Purge, PurgeHandle, PurgeStatus};
pub use reject::Rejection;
pub use response::{DamagedResponse, StoredResponse};
#[doc(hidden)]
pub use run::listing;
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
