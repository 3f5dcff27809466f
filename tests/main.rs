//! The table of contents of the tests: a folder for each subject, and a file for each promise.
//!
//! Two programs are built from this file. Plain `cargo test` builds `behaviour`, which runs on the memory store and
//! needs no server and no driver. `scripts/test` builds `main` in the package `tests`, whose feature `full` adds
//! everything else. `scripts/test layer::lease` runs one file, in the smaller program if it can. If it needs `main`, it
//! leaves out the other subjects with `--cfg without="…"`. So a subject may use `support`, but no other subject.

#![cfg_attr(not(feature = "full"), allow(unused, reason = "the full program uses the rest of the helpers"))]
#![allow(unreachable_pub, reason = "the recipes have the text of the guide")]

/// The layer over real sockets, with HTTP/1.1 and HTTP/2.
#[cfg(not(without = "layer"))]
mod layer {
    mod abandoned;
    mod abandoned_callback;
    mod bad_input;
    mod concurrent_retries;
    mod connections;
    mod deprecated;
    mod disconnects;
    mod framing;
    mod key_syntax;
    mod keyless;
    mod late_claim;
    mod late_runs;
    mod layering;
    mod lease;
    mod limits;
    mod max_runs;
    mod outage_after_run;
    mod outage_before_run;
    mod renewal;
    mod replay;
    mod shutdown;
    mod stream_ends;
    mod streams;
    mod tenants;
    mod trailers;
    mod transactional;
}

/// `Once`, for messages and jobs.
#[cfg(not(without = "once"))]
mod once {
    mod options;
    mod runs;
}

/// Steps, which a later attempt does not repeat.
#[cfg(not(without = "steps"))]
mod steps {
    mod resuming;
    mod rules;
}

/// The recommended set-up, and the scope from an extractor.
#[cfg(not(without = "recommended"))]
mod recommended {
    mod app;

    mod options;
    mod ordinary_app;
    mod outcomes;
    mod rules;
    mod scope;
    mod warnings;
}

/// Keys in the body, webhooks, and the presets for other protocols.
#[cfg(not(without = "senders"))]
mod senders;

/// Half-done work that nobody retries.
#[cfg(not(without = "recovery"))]
mod recovery {
    mod app;

    mod function;
    mod reports;
    #[cfg(feature = "full")]
    mod stores;
    mod tasks;
}

/// Erasing responses, forgetting keys, and responses of which only the status is stored.
#[cfg(not(without = "forgetting"))]
mod forgetting {
    #[cfg(feature = "full")]
    mod keys;
    mod marks;
    #[cfg(feature = "full")]
    mod wrappers;
}

/// The real engine on paused time, with generated handlers and faults.
#[cfg(not(without = "simulation"))]
mod simulation {
    pub(crate) mod client;
    mod handler;
    pub(crate) mod ledger;
    pub(crate) mod program;
    pub(crate) mod report;
    pub(crate) mod world;

    mod histories;
    mod network;
    mod recovery;
    mod transactions;

    /// The same handlers and the same ledger on real databases.
    #[cfg(feature = "full")]
    mod databases {
        mod dialect;
        mod world;

        mod histories;
    }
}

/// What is particular to each store.
#[cfg(not(without = "stores"))]
mod stores {
    #[cfg(feature = "full")]
    mod cached;
    #[cfg(feature = "full")]
    mod encrypted;
    #[cfg(feature = "full")]
    mod faulty;
    #[cfg(feature = "full")]
    mod full_disk;
    #[cfg(feature = "full")]
    mod late_steps;
    mod memory;
    #[cfg(feature = "full")]
    mod model;
    #[cfg(feature = "full")]
    mod mysql;
    #[cfg(feature = "full")]
    mod postgres;
    #[cfg(feature = "full")]
    mod postgres_pooler;
    #[cfg(feature = "full")]
    mod postgres_standby;
    #[cfg(feature = "full")]
    mod redis;
    #[cfg(feature = "full")]
    mod round_trips;
    #[cfg(feature = "full")]
    mod runtimes;
    /// What all stores in SQL databases promise, on each of them.
    #[cfg(feature = "full")]
    mod sql {
        mod concurrency;
        mod connections;
        mod dropped_calls;
        mod migrations;
        mod names;
        mod rejections;
        mod restores;
        mod rows;
        mod tables;
        mod urls;
        mod visibility;
    }
    #[cfg(feature = "full")]
    mod sqlite;
    #[cfg(feature = "full")]
    mod sqlite_files;
}

/// The kit for authors of a store: it catches wrong stores, and each of ours passes it.
#[cfg(feature = "full")]
#[cfg(not(without = "conformance"))]
mod conformance {
    mod bank;

    mod kit;
    mod receipts;
    mod stores;
}

/// Transactional mode on real databases.
#[cfg(feature = "full")]
#[cfg(not(without = "transactions"))]
mod transactions {
    mod app;
    mod endings;
    mod mysql;
    mod postgres;
    mod postgres_commits;
    mod sql;
    mod sqlite;
    mod steps;
}

/// Receipts on real databases.
#[cfg(feature = "full")]
#[cfg(not(without = "receipts"))]
mod receipts {
    mod app;

    mod commits;
    mod commits_in_doubt;
    mod crashes;
    mod fencing;
    mod loops;
    mod nesting;
    mod operators;
    mod recovery;
    mod sessions;
    mod setup;
    mod tokens;
}

/// The layers for clients, which add keys and retry.
#[cfg(feature = "full")]
#[cfg(not(without = "client"))]
mod client;

/// Metrics, traces and warnings.
#[cfg(feature = "full")]
#[cfg(not(without = "observability"))]
mod observability;

/// The crash test, with which users try their handlers.
#[cfg(feature = "full")]
#[cfg(not(without = "crash_test"))]
mod crash_test;

/// The layer among what it is used with: routers of axum, the layers of tower-http, forms, tonic, and OpenAPI documents.
#[cfg(feature = "full")]
#[cfg(not(without = "ecosystem"))]
mod ecosystem {
    mod forms;
    mod grpc;
    mod openapi;
    mod other_layers;
    mod routers;
}

/// The program `idempotency`, as an operator runs it.
#[cfg(feature = "full")]
#[cfg(not(without = "cli"))]
mod cli {
    mod commands;
    mod forgetting;
    mod half_done;
    mod program;
    mod safeguards;
    mod usage;
}

/// The examples, as a user runs them.
#[cfg(feature = "full")]
#[cfg(not(without = "examples"))]
mod examples {
    mod program;

    mod metrics;
    mod orders;
    mod payments;
    mod postgres;
    mod self_checking;
    mod servers;
}

/// Processes, networks, servers and clocks that break while clients pay.
#[cfg(all(unix, feature = "full"))]
#[cfg(not(without = "faults"))]
mod faults {
    mod campaign;
    mod clients;
    mod deployment;
    mod failover;
    mod fault;
    mod instance;
    mod messages;
    mod recovery;
    mod report;
}

/// What released versions stored still works.
#[cfg(feature = "full")]
#[cfg(not(without = "releases"))]
mod releases {
    mod dumps;
    mod orders;
    mod program;

    mod features;
    mod payments;
    mod records;
    mod rollback;
    mod values;
}

/// What holds for any bytes. `scripts/fuzz` includes the same files.
#[cfg(feature = "full")]
#[cfg(not(without = "properties"))]
mod properties {
    mod connection;
    mod fingerprints;
    mod key_header;
    mod runs;
    mod semantic;
    mod stored_response;
}

/// What the README and the guide state.
#[cfg(not(without = "docs"))]
mod docs {
    #[cfg(feature = "full")]
    mod advice {
        mod gateway_keys;
        mod import;
        mod keyed_gateway;
        mod keyless_gateway;
        mod new_scope;
        mod new_store;
        mod own_table;
        mod repositories;
        mod scope;
    }
    mod defaults;
    mod readme;
    mod rustdoc;
}

/// What the tests share. Most tests of the layer import `support::prelude::*` and nothing else.
mod support {
    pub(crate) mod calls;
    pub(crate) mod charges;
    pub(crate) mod concurrency;
    pub(crate) mod fresh;
    pub(crate) mod log;
    pub(crate) mod map_store;
    pub(crate) mod prelude;
    pub(crate) mod sockets;
    pub(crate) mod wire;

    #[cfg(feature = "full")]
    pub(crate) mod databases;
    #[cfg(feature = "full")]
    pub(crate) mod example;
    #[cfg(feature = "full")]
    pub(crate) mod failing_store;
    #[cfg(feature = "full")]
    pub(crate) mod mysql;
    #[cfg(feature = "full")]
    pub(crate) mod postgres;
    #[cfg(feature = "full")]
    pub(crate) mod postgres_program;
    #[cfg(feature = "full")]
    pub(crate) mod proxy;
    #[cfg(feature = "full")]
    pub(crate) mod redis_server;
    #[cfg(feature = "full")]
    pub(crate) mod replicas;
    #[cfg(feature = "full")]
    pub(crate) mod servers;
    #[cfg(feature = "full")]
    pub(crate) mod sql;
    #[cfg(feature = "full")]
    pub(crate) mod sqlite;

    #[cfg(feature = "full")]
    mod postgres_tests;

    /// How often something random is tried: so often in `scripts/check`, and a tenth of it in `scripts/test`.
    pub(crate) fn rounds(all: usize) -> usize {
        if std::env::var_os("TOWER_IDEMPOTENCY_THOROUGH").is_some() { all } else { all.div_ceil(10) }
    }

    /// The folder of the crate.
    pub(crate) fn root() -> &'static std::path::Path {
        let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        if cfg!(feature = "full") { package.parent().unwrap() } else { package }
    }
}
