//! Caches a value for each of the application's connection pools.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use sqlx::{Connection, Database, Pool};

type Entry<DB, T> = (Weak<<<DB as Database>::Connection as Connection>::Options>, Arc<T>);

/// A value for each pool. A sqlx pool cannot carry extra data, so it is identified by its connect options.
pub(crate) struct Pools<DB: Database, T>(Mutex<Vec<Entry<DB, T>>>);

impl<DB: Database, T: Default> Pools<DB, T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Returns this pool's value. A new pool, or a pool with new connect options, gets the default value.
    pub(crate) fn of(&self, pool: &Pool<DB>) -> Arc<T> {
        let options = Arc::downgrade(&pool.connect_options());
        let mut pools = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, value)) = pools.iter().find(|(other, _)| other.ptr_eq(&options)) {
            return Arc::clone(value);
        }
        let value = Arc::default();
        pools.retain(|(other, _)| other.strong_count() > 0);
        pools.push((options, Arc::clone(&value)));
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
