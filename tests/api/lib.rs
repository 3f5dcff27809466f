//! Programs for each release. If they stop compiling, so does a user's program: fix the crate, and never these files.
//!
//! They call each function with its signature, require each trait of each type, match each enum, and implement each
//! trait. Nothing here runs.
//!
//! From 0.1.3 on, `scripts/freeze-api` generates the files of a release. Those of 0.1.3 have all its items, and each later
//! one has what its release adds. No script reproduces the earlier files, which also cover the hidden names of 0.1.0 and
//! the calls that the generator has to leave out.

#![allow(dead_code, deprecated, unused_imports, clippy::all, reason = "frozen code that is only compiled")]

#[rustfmt::skip]
mod release_0_1_0;
#[rustfmt::skip]
mod release_0_1_1;
#[rustfmt::skip]
mod release_0_1_2;
#[rustfmt::skip]
mod release_0_1_3;
#[rustfmt::skip]
mod release_0_1_4;
#[rustfmt::skip]
mod release_0_1_5;

/// The generator cannot name the bound of `Attempt::commit`, which is new in 0.1.4.
macro_rules! commit_on {
    ($($name:ident: $database:ty),*) => {$(
        async fn $name(attempt: tower_idempotency::Attempt, pool: sqlx::Pool<$database>) {
            let work = async |_: &mut <$database as sqlx::Database>::Connection| Ok(7);
            let _: Result<u8, tower_idempotency::StepError<sqlx::Error>> = attempt.commit("book", &pool, work).await;
        }
    )*};
}

commit_on!(commit_on_mysql: sqlx::MySql, commit_on_postgres: sqlx::Postgres, commit_on_sqlite: sqlx::Sqlite);

mod prelude {
    pub(crate) use std::{
        error::Error,
        fmt::{Debug, Display},
        hash::Hash,
        panic::{RefUnwindSafe, UnwindSafe},
        sync::Arc,
        time::Duration,
    };

    pub(crate) use bytes::Bytes;
    pub(crate) use http::{Request, Response};
    pub(crate) use tower_idempotency::*;

    /// A user's type, which implements only the required methods of a trait.
    #[derive(Debug, Clone)]
    pub(crate) struct Wrapper<T>(pub(crate) T);
}
