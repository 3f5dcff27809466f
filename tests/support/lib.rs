//! What the test binaries share. Most tests of the layer import `support::prelude::*` and nothing else.

pub mod calls;
pub mod charges;
pub mod concurrency;
pub mod deadline;
pub mod example;
pub mod failing_store;
pub mod fresh;
pub mod hooks;
pub mod log;
pub mod map_store;
pub mod prelude;
pub mod process;
pub mod proxy;
pub mod slow_motion;
pub mod sockets;
pub mod two_instances;
pub mod two_scopes;
pub mod wire;

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub mod databases;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "postgres")]
pub mod postgres_program;
#[cfg(feature = "redis")]
pub mod redis_server;
#[cfg(all(feature = "mysql", feature = "postgres"))]
pub mod replicas;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis"))]
pub mod servers;
#[cfg(feature = "sql")]
pub mod sql;
#[cfg(feature = "sqlite")]
pub mod sqlite;

#[cfg(doctest)]
mod guide;
mod open_files;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

/// Returns how often a randomized test repeats: `all` times in a thorough run, and a tenth of that otherwise.
pub fn rounds(all: usize) -> usize {
    if is_thorough() { all } else { all.div_ceil(10) }
}

/// Whether `TOWER_IDEMPOTENCY_THOROUGH` asks for the long runs.
pub fn is_thorough() -> bool {
    env::var_os("TOWER_IDEMPOTENCY_THOROUGH").is_some()
}

/// Returns the folder of the crate.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns the path of the program in `tests/libraries/drivers`, which `just test` builds.
pub fn drivers_program() -> PathBuf {
    root().join("tests/libraries/target/debug/drivers")
}

/// Reads a file of the repository. With `include_str!`, each edit of a guide would recompile the tests.
#[track_caller]
pub fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}
