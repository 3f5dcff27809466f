//! The target `programs`: tests that start and kill whole processes.

mod ports;

/// The program `idempotency`, as an operator runs it.
mod cli {
    mod blocked;
    mod blocked_in_bulk;
    mod commands;
    mod corrections;
    mod costs;
    mod dry_run;
    mod findings;
    mod forgetting;
    mod half_done;
    mod key_variable;
    mod million;
    mod outage;
    mod outdated_findings;
    pub(crate) mod program;
    mod prompts;
    mod redis_listings;
    mod repeats;
    mod runbook;
    mod safeguards;
    mod signals;
    mod sqlite_files;
    mod stored_errors;
    mod stuck;
    mod usage;
}

/// The examples, as a user runs them.
mod examples {
    mod process;
    mod program;
    #[cfg(unix)]
    mod project;

    #[cfg(unix)]
    mod actix_page;
    mod checkout;
    #[cfg(unix)]
    mod install_lines;
    mod metrics;
    mod orders;
    mod payments;
    mod postgres;
    #[cfg(unix)]
    mod production;
    mod readme;
    mod self_checking;
    mod servers;
    mod shoppers;
    mod tickets;
    #[cfg(unix)]
    mod tutorial;
}

/// The retry policy of docs/grpc.md, with grpcio and grpc-js, and the retry loop for tonic.
#[cfg(unix)]
mod grpc {
    mod clients;
    mod gateway;
    mod lost_replies;
    mod nginx;
    mod outages;
    mod server;
    mod shop;
}

/// Processes, networks, servers and clocks that break while clients pay.
#[cfg(unix)]
mod faults {
    mod campaign;
    mod clients;
    mod defaults;
    mod deployment;
    mod failover;
    mod fault;
    mod fleet;
    mod gateway;
    mod instance;
    mod messages;
    mod recovery;
    mod report;
    mod tickets;
    mod traffic;
}
