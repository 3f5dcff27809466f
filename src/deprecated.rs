//! What programs for an earlier release still use. All of it is hidden from the documentation.
//!
//! Two names have to stand beside their replacements: `Verdict::Answer` and `store::NewClaim`.

mod layer;
pub(crate) mod names;
mod sql;

/// These traits were automatic in an earlier release. The batches of the store survive a panic.
#[cfg(feature = "redis")]
mod redis {
    use std::panic::{RefUnwindSafe, UnwindSafe};

    use crate::store::redis::{RedisConnection, RedisStore};

    impl<C: RedisConnection + UnwindSafe + RefUnwindSafe> UnwindSafe for RedisStore<C> {}
    impl<C: RedisConnection + RefUnwindSafe> RefUnwindSafe for RedisStore<C> {}
}
