//! Deprecated setters of the SQL stores.

#[cfg(feature = "mysql")]
impl crate::store::mysql::MySqlStore {
    /// Takes the connections for handlers' transactions from another pool on the same database. Default: the store's
    /// pool.
    #[doc(hidden)]
    #[deprecated(note = "pass your handlers' pool to `new`; the store has separate connections (`own_connections`)")]
    #[must_use]
    pub fn transaction_pool(self, pool: sqlx::MySqlPool) -> Self {
        self.with_transaction_pool(&pool)
    }
}

#[cfg(feature = "postgres")]
impl crate::store::postgres::PostgresStore {
    /// Takes the connections for handlers' transactions from another pool on the same database. Default: the store's
    /// pool.
    #[doc(hidden)]
    #[deprecated(note = "pass your handlers' pool to `new`; the store has separate connections (`own_connections`)")]
    #[must_use]
    pub fn transaction_pool(self, pool: sqlx::PgPool) -> Self {
        self.with_transaction_pool(&pool)
    }
}
