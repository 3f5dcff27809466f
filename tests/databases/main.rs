//! The target `databases`: handlers that write to a real database.

#![cfg_attr(not(feature = "full"), allow(unused, reason = "some helpers serve only the stores that are off"))]

mod request;

/// `Attempt::commit` on real databases.
mod commits {
    mod app;

    mod at_most_once;
    mod differences;
    mod endings;
    #[cfg(feature = "sqlite")]
    mod errors;
    #[cfg(feature = "postgres")]
    mod function;
    mod guard;
    #[cfg(feature = "sqlite")]
    mod items;
    #[cfg(feature = "mysql")]
    mod mysql;
    #[cfg(feature = "postgres")]
    mod partitions;
    #[cfg(feature = "postgres")]
    mod plans;
    #[cfg(feature = "postgres")]
    mod postgres;
    #[cfg(feature = "postgres")]
    mod postgres_guard;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod privileges;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod restarts;
    #[cfg(feature = "postgres")]
    mod role_functions;
    #[cfg(feature = "postgres")]
    mod savepoints;
    #[cfg(feature = "postgres")]
    mod spawned;
    #[cfg(feature = "postgres")]
    mod statistics;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod switchover;
    #[cfg(all(feature = "mysql", feature = "postgres"))]
    mod vanished;
    #[cfg(feature = "mysql")]
    mod without_xa;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod wrappers;
}

/// Transactional mode on real databases.
mod transactions {
    mod app;
    mod endings;
    mod guard_endings;
    #[cfg(feature = "sqlite")]
    mod guards;
    #[cfg(feature = "mysql")]
    mod mysql;
    #[cfg(feature = "postgres")]
    mod postgres;
    #[cfg(feature = "postgres")]
    mod postgres_commits;
    #[cfg(feature = "postgres")]
    mod postgres_sessions;
    #[cfg(feature = "postgres")]
    mod recovery;
    mod refused_commits;
    mod rolled_back_steps;
    mod sql;
    #[cfg(feature = "sqlite")]
    mod sqlite;
    mod steps;
    mod transient_errors;
    mod traps;
    mod unresolved_steps;
}

/// Receipts on real databases.
mod receipts {
    mod app;

    #[cfg(feature = "full")]
    mod cli;
    mod commits;
    mod commits_in_doubt;
    #[cfg(feature = "long")]
    mod crashes;
    mod fencing;
    mod indirect_misuse;
    mod loops;
    mod nesting;
    mod operators;
    #[cfg(feature = "postgres")]
    mod postgres;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod privileges;
    mod recovery;
    mod resumable;
    mod run_transaction;
    mod scan_marks;
    mod sessions;
    mod setup;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod snapshots;
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    mod tenant_move;
    mod token_replacement;
    mod tokens;
    mod unresolved_steps;
}
