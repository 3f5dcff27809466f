//! Deprecated items that keep older programs compiling, all hidden from the documentation.
//!
//! Two more have to be defined next to their replacements: `Verdict::Answer` and `store::NewClaim`.

mod layer;
pub(crate) mod names;
mod sql;

/// An earlier release implemented these auto traits. They still hold, because the store's batches survive a panic.
#[cfg(feature = "redis")]
mod redis {
    use std::panic::{RefUnwindSafe, UnwindSafe};

    use crate::store::redis::{RedisConnection, RedisStore};

    impl<C: RedisConnection + UnwindSafe + RefUnwindSafe> UnwindSafe for RedisStore<C> {}
    impl<C: RedisConnection + RefUnwindSafe> RefUnwindSafe for RedisStore<C> {}
}
