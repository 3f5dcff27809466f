//! Setters of the SQL stores.

#[cfg(feature = "mysql")]
impl crate::store::mysql::MySqlStore {
    /// Takes the connections of handlers' transactions from another pool of the same database. Default: the pool of the
    /// store.
    #[doc(hidden)]
    #[deprecated(note = "give the pool of your handlers to `new`; the store has `own_connections` beside it")]
    #[must_use]
    pub fn transaction_pool(self, pool: sqlx::MySqlPool) -> Self {
        self.with_transaction_pool(&pool)
    }
}

#[cfg(feature = "postgres")]
impl crate::store::postgres::PostgresStore {
    /// Takes the connections of handlers' transactions from another pool of the same database. Default: the pool of the
    /// store.
    #[doc(hidden)]
    #[deprecated(note = "give the pool of your handlers to `new`; the store has `own_connections` beside it")]
    #[must_use]
    pub fn transaction_pool(self, pool: sqlx::PgPool) -> Self {
        self.with_transaction_pool(&pool)
    }
}
