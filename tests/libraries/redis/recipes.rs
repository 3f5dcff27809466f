//! Recipes for applications that have a Redis connection pool.
//!
//! The store uses the pool's settings, but opens its own connections. So leases are renewed even while handlers hold
//! every connection in the pool.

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
