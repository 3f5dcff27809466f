//! The target `databases`: handlers that write to a real database.

/// `Attempt::commit` on real databases.
mod commits {
    mod app;

    mod differences;
    mod endings;
    mod errors;
    mod function;
    mod guard;
    mod items;
    mod mysql;
    mod partitions;
    mod postgres;
    mod privileges;
    mod savepoints;
    mod statistics;
    mod switchover;
}

/// Transactional mode on real databases.
mod transactions {
    mod app;
    mod debts;
    mod endings;
    mod mysql;
    mod postgres;
    mod postgres_commits;
    mod sql;
    mod sqlite;
    mod steps;
    mod traps;
}

/// Receipts on real databases.
mod receipts {
    mod app;

    mod commits;
    mod commits_in_doubt;
    mod crashes;
    mod debts;
    mod fencing;
    mod loops;
    mod nesting;
    mod operators;
    mod recovery;
    mod resumable;
    mod sessions;
    mod setup;
    mod tokens;
}
