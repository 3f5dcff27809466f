//! The constructors of the store.

use std::{error::Error, io, sync::Arc};

use futures_util::TryFutureExt;
use redis::{IntoConnectionInfo, RedisError, cluster::ClusterClient, cluster_async::ClusterConnection};

use super::{Cluster, RedisConnection, RedisStore, driver::ServerOrCluster, managed::ManagedRedis, sentinel};
use crate::store::StoreError;

impl<C: RedisConnection> RedisStore<C> {
    /// Creates a store on a connection of your own to one server. This sends nothing to the server yet.
    ///
    /// Prefer [`connect`](RedisStore::connect) or one of its variants, because the store cannot replace a connection
    /// that you give it.
    #[must_use]
    pub fn new(connection: C) -> Self {
        Self::with(connection, None)
    }
}

impl RedisStore<ManagedRedis> {
    /// Connects to one server, such as `redis://user:password@host:6379`. The store [reconnects](ManagedRedis) by
    /// itself.
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid, or if the server cannot be reached or rejects the password.
    pub async fn connect(address: impl IntoConnectionInfo) -> Result<Self, StoreError> {
        Self::managed(ManagedRedis::server(address.into_connection_info().map_err(StoreError::unavailable)?)).await
    }

    /// Connects to a cluster. If a slot moves or a replica is promoted, calls go to the new node. The store
    /// [reconnects](ManagedRedis) by itself.
    ///
    /// # Errors
    ///
    /// Fails if no node can be reached, or if the nodes reject the password.
    pub async fn connect_cluster(client: ClusterClient) -> Result<Self, StoreError> {
        Self::connect_with(move || {
            let client = client.clone();
            async move { client.get_async_connection().await }
        })
        .await
    }

    /// Connects to the primary that Redis Sentinel names, and follows it through failovers.
    ///
    /// `primary` is the address of the servers, with the name under which the sentinels monitor them in place of the
    /// host. The store asks each sentinel every 100 ms, and calls wait while a replica is being promoted. Without
    /// [`wait_for_replicas`](Self::wait_for_replicas), a failover loses the writes that this replica did not receive.
    /// If sentinels disagree, the newest failover or `SENTINEL MONITOR` decides. If the store cannot tell which that
    /// is, calls fail.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// use tower_idempotency::RedisStore;
    ///
    /// let sentinels = [
    ///     "redis://sentinel-1:26379",
    ///     "redis://sentinel-2:26379",
    ///     "redis://sentinel-3:26379",
    /// ];
    /// let store =
    ///     RedisStore::connect_sentinel(sentinels, "redis://shop:password@mymaster").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if an address is invalid, if no sentinel knows the name, if the sentinels do not agree within 4 s, or if
    /// the primary cannot be reached or rejects the password.
    pub async fn connect_sentinel(
        sentinels: impl IntoIterator<Item: IntoConnectionInfo>,
        primary: impl IntoConnectionInfo,
    ) -> Result<Self, StoreError> {
        let sentinels: Result<_, _> = sentinels.into_iter().map(IntoConnectionInfo::into_connection_info).collect();
        let primary = primary.into_connection_info();
        let connection = async { sentinel::follow(sentinels?, primary?).await };
        Self::managed(connection.await.map_err(StoreError::unavailable)?).await
    }

    /// Connects by calling `open`, and calls it again whenever the store needs a new connection. Use this if passwords
    /// change, or to connect through a pool.
    ///
    /// `C` is one of two types. `ServerOrCluster` exists only to accept both, and you never write it.
    ///
    /// * For one server, return a new `redis::aio::MultiplexedConnection`. The store replaces its response timeout.
    /// * For a cluster, return a new `redis::cluster_async::ClusterConnection`.
    ///
    /// For Sentinel, use [`connect_sentinel`](Self::connect_sentinel) instead, because a plain connection does not
    /// notice a failover in time.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// use tower_idempotency::RedisStore;
    ///
    /// let store = RedisStore::connect_with(async || {
    ///     let url = std::fs::read_to_string("/run/secrets/redis-url")?;
    ///     redis::Client::open(url.trim())?.get_multiplexed_async_connection().await
    /// })
    /// .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the first call of `open` does.
    pub async fn connect_with<F, C, E>(open: impl Fn() -> F + Send + Sync + 'static) -> Result<Self, StoreError>
    where
        F: Future<Output = Result<C, E>> + Send + 'static,
        C: Into<ServerOrCluster>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let open = move || open().map_err(|error| redis_error(error.into()));
        Self::managed(ManagedRedis::new(open, Arc::default())).await
    }

    /// Returns another connection to the same place, for [`wait_for_replicas`](Self::wait_for_replicas). It connects
    /// on first use.
    #[must_use]
    pub fn new_connection(&self) -> ManagedRedis {
        self.connection.separate()
    }

    async fn managed(connection: ManagedRedis) -> Result<Self, StoreError> {
        let is_cluster = connection.is_cluster().await.map_err(StoreError::unavailable)?;
        Ok(Self::with(connection.clone(), is_cluster.then_some(Cluster::Managed(connection))))
    }
}

impl RedisStore<ClusterConnection> {
    /// Creates a store on a connection of your own to a cluster. Prefer
    /// [`connect_cluster`](RedisStore::connect_cluster), because the store cannot replace a connection that you give
    /// it, even if it has gone silent.
    ///
    /// Each record is one Redis key, so each call affects one slot. If a slot moves to another node, calls follow it.
    /// If a primary is lost, calls to its slots fail until a replica is promoted.
    #[must_use]
    pub fn cluster(connection: ClusterConnection) -> Self {
        Self::with(connection.clone(), Some(Cluster::Given(connection)))
    }
}

fn redis_error(error: Box<dyn Error + Send + Sync>) -> RedisError {
    error.downcast().map_or_else(|other| io::Error::other(other).into(), |error| *error)
}
