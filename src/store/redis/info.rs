//! Reads a server's version, role and eviction policy from its reply to `INFO`, which has lines such as these:
//!
//! ```text
//! redis_version:7.2.4
//! role:master
//! maxmemory_policy:noeviction
//! ```
//!
//! The [startup check](super::check) and the [guard against eviction](super::eviction) decide from these whether the
//! store can use the server. Hosted services and proxies may omit any field, or reject the command.

use redis::RedisError;

/// The major and minor number of the oldest version that supports `SET … NX GET`, with which the store creates a key.
const OLDEST_VERSION: (u32, u32) = (7, 0);

/// The error codes with which Redis fails every command, so that they say nothing about `INFO` itself.
const OUTAGE_CODES: [&str; 7] = ["NOAUTH", "WRONGPASS", "LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];

/// The text of a reply to `INFO`, which has a line of the form `name:value` for each field.
pub(super) struct Info<'a>(pub(super) &'a str);

impl Info<'_> {
    /// Returns the value of a field, or `None` if the server does not report it.
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        let value = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(value.trim_end())
    }

    /// Returns an error message if no store can work on this server, whatever its settings are.
    pub(super) fn why_unsupported(&self) -> Option<String> {
        if self.field("dragonfly_version").is_some() {
            return Some("Dragonfly is not supported, because it cannot run the scripts; use Redis or Valkey".into());
        }
        if self.mode() == Some("sentinel") {
            return Some("the server is a sentinel; use RedisStore::connect_sentinel".into());
        }
        if let Some((major, minor)) = self.version()
            && (major, minor) < OLDEST_VERSION
        {
            let (oldest_major, oldest_minor) = OLDEST_VERSION;
            return Some(format!("Redis {major}.{minor} is too old; {oldest_major}.{oldest_minor} is needed"));
        }
        None
    }

    /// Returns the major and minor number of the server's version.
    pub(super) fn version(&self) -> Option<(u32, u32)> {
        let mut numbers = self.field("redis_version")?.split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some((major, minor))
    }

    /// Returns `standalone`, `cluster` or `sentinel`.
    pub(super) fn mode(&self) -> Option<&str> {
        // Valkey has its own name for this field.
        self.field("redis_mode").or_else(|| self.field("server_mode"))
    }

    pub(super) fn is_replica(&self) -> bool {
        self.field("role") == Some("slave")
    }

    /// Returns the `maxmemory-policy` if the server evicts keys when its memory is full.
    ///
    /// `None` does not prove that the server keeps its keys, so callers also ask [`hides_policy`](Self::hides_policy).
    pub(super) fn evicting_policy(&self) -> Option<&str> {
        let policy = self.field("maxmemory_policy")?;
        let evicts = !policy.is_empty() && policy != "noeviction";
        // A limit of 0 means that there is none, so the server never has a reason to evict.
        let has_memory_limit = self.field("maxmemory") != Some("0");
        (evicts && has_memory_limit).then_some(policy)
    }

    /// Returns whether the server does not report its `maxmemory-policy`.
    pub(super) fn hides_policy(&self) -> bool {
        self.field("maxmemory_policy").is_none_or(str::is_empty)
    }
}

/// Returns whether the server or its proxy has rejected `INFO` in particular, as opposed to having an outage.
///
/// An error without a code does not come from the server, as when the connection is lost, and counts as an outage.
pub(super) fn rejects_info(error: &RedisError) -> bool {
    error.code().is_some_and(|code| !OUTAGE_CODES.contains(&code))
}
