//! Attaches a value to each of the application's sqlx pools, which cannot carry extra data themselves.
//!
//! The application can pass any pool to `Attempt::commit`, not only the one of its store. A transaction on that pool
//! learns facts about the server, which the next transaction should not have to find out again. The PostgreSQL and
//! MySQL modules keep such facts in a static [`Pools`].

use std::sync::{Arc, Mutex, PoisonError, Weak};

use sqlx::{Connection, Database, Pool};

/// A value of type `T` for each pool. A pool has no ID, so it is identified by the address of its connect options.
pub(crate) struct Pools<DB: Database, T>(Mutex<Vec<Entry<DB, T>>>);

struct Entry<DB: Database, T> {
    /// The pool's connect options. A weak reference shows when the pool has dropped them. It also keeps their address
    /// reserved, so a new pool cannot be mistaken for this one.
    options: Weak<<DB::Connection as Connection>::Options>,
    value: Arc<T>,
}

impl<DB: Database, T: Default> Pools<DB, T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Returns the value for `pool`. A new pool, or a pool with new connect options, gets the default value.
    pub(crate) fn of(&self, pool: &Pool<DB>) -> Arc<T> {
        let options = Arc::downgrade(&pool.connect_options());
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = entries.iter().find(|entry| entry.options.ptr_eq(&options)) {
            return Arc::clone(&entry.value);
        }

        // The entries are usually in a static, so they would pile up as pools and their options are replaced.
        entries.retain(|entry| entry.options.strong_count() > 0);

        let value = Arc::default();
        entries.push(Entry { options, value: Arc::clone(&value) });
        value
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_values_of_replaced_connect_options_are_removed() {
        let pools = Pools::<_, ()>::new();
        let pool = sqlx::PgPool::connect_lazy("postgres:").unwrap();
        for _ in 0..3 {
            pool.set_connect_options((*pool.connect_options()).clone());
            pools.of(&pool);
        }
        assert_eq!(pools.0.lock().unwrap().len(), 1);
    }
}
