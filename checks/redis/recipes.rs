//! Recipes for applications that have a pool of Redis connections.
//!
//! The store connects with the settings of the pool, but takes none of its connections. So leases are renewed even
//! while handlers hold all of them.

use bb8_redis::{RedisConnectionManager, bb8};
use deadpool::managed::Manager;
use tower_idempotency::{ManagedRedis, RedisStore, store::StoreError};

/// Creates a store from a pool of deadpool-redis.
pub async fn with_deadpool(pool: deadpool_redis::Pool) -> Result<RedisStore<ManagedRedis>, StoreError> {
    RedisStore::connect_with(move || {
        let pool = pool.clone();
        async move { pool.manager().create().await }
    })
    .await
}

/// Creates a store from a pool of bb8-redis.
pub async fn with_bb8(pool: bb8::Pool<RedisConnectionManager>) -> Result<RedisStore<ManagedRedis>, StoreError> {
    RedisStore::connect_with(move || {
        let pool = pool.clone();
        async move { pool.dedicated_connection().await }
    })
    .await
}
