//! What the tests share. Most tests of the layer import `support::prelude::*` and nothing else.

#![allow(dead_code, unused_imports, reason = "each target uses a part of the helpers")]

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

/// How often something random is tried: so often in `scripts/check long`, and a tenth of it in `scripts/test`.
pub(crate) fn rounds(all: usize) -> usize {
    if is_thorough() { all } else { all.div_ceil(10) }
}

/// Whether `scripts/check` asks for the long runs.
pub(crate) fn is_thorough() -> bool {
    std::env::var_os("TOWER_IDEMPOTENCY_THOROUGH").is_some()
}

/// The folder of the crate.
pub(crate) fn root() -> &'static std::path::Path {
    let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    if cfg!(feature = "full") { package.parent().unwrap() } else { package }
}
