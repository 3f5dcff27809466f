//! Every test that goes through the public API, as one program: cargo links it once, and all of them share `support`.
//!
//! This file is the table of contents. `./scripts/test http::lease` runs one file of it.
//! What measures the heap is in `heap`, a program of its own.

/// What an option has; where it has nothing, because a server is missing, the test ends. It has said so.
macro_rules! or_skip {
    ($option:expr) => {
        match $option {
            Some(found) => found,
            None => return,
        }
    };
}

mod support {
    /// How often something random is tried: so often in `scripts/check`, and a tenth of it in `scripts/test`.
    pub(crate) fn rounds(all: usize) -> usize {
        if std::env::var_os("TOWER_IDEMPOTENCY_THOROUGH").is_some() { all } else { all.div_ceil(10) }
    }

    /// The folder of the crate.
    pub(crate) fn root() -> &'static std::path::Path {
        std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
    }

    pub(crate) mod calls;
    pub(crate) mod charges;
    pub(crate) mod databases;
    pub(crate) mod example;
    pub(crate) mod fresh;
    pub(crate) mod log;
    pub(crate) mod loud;
    pub(crate) mod map_store;
    pub(crate) mod mysql;
    pub(crate) mod postgres;
    pub(crate) mod postgres_program;
    pub(crate) mod proxy;
    pub(crate) mod redis_server;
    pub(crate) mod replicas;
    pub(crate) mod servers;
    pub(crate) mod sockets;
    pub(crate) mod sql;
    pub(crate) mod sqlite;

    pub(crate) mod crowds;

    mod postgres_tests;
}

/// The promises of the layer, tested over real sockets: HTTP/1.1 and HTTP/2.
mod http {
    mod support;
    mod wire;

    mod abandoned;
    mod ask;
    mod bad_input;
    mod client;
    mod completion;
    mod deprecated;
    mod detach;
    mod framing;
    mod key_syntax;
    mod keyless;
    mod late_claim;
    mod late_runs;
    mod layering;
    mod lease;
    mod limits;
    mod observed;
    mod once;
    mod once_options;
    mod outage;
    mod raw;
    mod renewal;
    mod replay;
    mod senders;
    mod shutdown;
    mod step_rules;
    mod steps;
    mod stream_ends;
    mod streams;
    mod tenants;
    mod trailers;
    mod transactional;
    mod turns;
    mod wait;
}

/// The recommended set-up, and the scope from an extractor.
mod recommended {
    mod app;

    mod options;
    mod ordinary_app;
    mod outcomes;
    mod scope;
    mod warnings;
}

/// Half-done work that nobody retries.
mod recovery {
    mod app;

    mod function;
    mod reports;
    mod stores;
}

/// The real engine on paused time, with generated handlers and faults.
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
}

/// The handlers and the ledger of the simulation, on real databases.
mod generated {
    mod database;
    mod dialect;
    mod histories;
}

/// The kit for authors of a store: it catches wrong stores, and each of ours passes it.
mod conformance {
    mod bank;

    mod kit;
    mod receipts;
    mod stores;
}

/// What is particular to each store.
mod stores {
    mod cached;
    mod encrypted;
    mod faulty;
    mod full_disk;
    mod late_steps;
    mod memory;
    mod model;
    mod mysql;
    mod postgres;
    mod postgres_pooler;
    mod postgres_standby;
    mod redis;
    mod runtimes;
    /// What all stores in SQL databases promise, on each of them.
    mod sql {
        mod connections;
        mod crowds;
        mod dropped_calls;
        mod migrations;
        mod rejections;
        mod restores;
        mod rows;
        mod tables;
        mod urls;
        mod visibility;
    }
    mod sqlite;
    mod sqlite_files;
}

/// Transactional mode on real databases.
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

/// Erasing responses, forgetting keys, and responses of which only the status is stored.
mod forgetting {
    mod keys;
    mod marks;
    mod wrappers;
}

/// How often requests wait for their store.
mod round_trips;

/// Receipts on real databases.
mod receipts {
    mod app;

    mod commits;
    mod crashes;
    mod doubt;
    mod fencing;
    mod loops;
    mod nesting;
    mod operators;
    mod recovery;
    mod sessions;
    mod setup;
    mod tokens;
}

/// Processes, networks, servers and clocks that break while clients pay.
#[cfg(unix)]
mod faults {
    mod campaign;
    mod clients;
    mod failover;
    mod fault;
    mod ground;
    mod instance;
    mod messages;
    mod recovery;
    mod report;
}

/// What released versions stored still works.
mod releases {
    mod dumps;
    mod orders;
    mod program;

    mod features;
    mod payments;
    mod records;
    mod values;
}

/// The crash test, with which users try their handlers.
mod crash_bench;

/// The layer among what it is used with: routers of axum, the layers of tower-http, forms, tonic, and OpenAPI documents.
mod ecosystem {
    mod forms;
    mod grpc;
    mod neighbours;
    mod openapi;
    mod routers;
}

/// The program `idempotency`, as an operator runs it.
mod cli {
    mod commands;
    mod forgetting;
    mod half_done;
    mod manners;
    mod program;
    mod safeguards;
}

/// The examples, as a user runs them.
mod examples {
    mod program;

    mod checked;
    mod metrics;
    mod orders;
    mod payments;
    mod postgres;
    mod servers;
}

/// What holds for any bytes. `scripts/fuzz` includes the same files.
mod properties {
    mod connection;
    mod fingerprints;
    mod key_header;
    mod runs;
    mod semantic;
    mod stored_response;
}

/// What the README and the guide state.
mod docs {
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
}
