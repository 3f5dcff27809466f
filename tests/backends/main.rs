//! The target `backends`: the stores, and the kits in `testing` with which users test their own stores and handlers.

/// What is particular to each store.
mod stores {
    mod cached;
    mod diagnoses;
    mod encrypted;
    mod faulty;
    mod full_disk;
    mod late_steps;
    mod model;
    mod mysql;
    mod postgres;
    mod postgres_pooler;
    mod postgres_standby;
    mod redis;
    mod round_trips;
    mod runtimes;
    /// What all stores in SQL databases promise, on each of them.
    mod sql {
        mod concurrency;
        mod connections;
        mod dropped_calls;
        mod fences;
        mod migrations;
        mod names;
        mod rejections;
        mod restores;
        mod rows;
        mod tables;
        mod urls;
        mod visibility;
    }
    mod sqlite;
    mod sqlite_files;
    mod test_servers;
}

/// The kit for authors of a store: it catches wrong stores, and each of ours passes it.
mod conformance {
    mod bank;

    mod kit;
    mod receipts;
    mod stores;
}

/// The crash test, with which users try their handlers.
mod crash_test;
