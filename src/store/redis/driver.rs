//! The redis-rs connections that a managed connection wraps.

use std::time::Duration;

use redis::{
    AsyncConnectionConfig, Client, ConnectionInfo, RedisResult,
    aio::{ConnectionLike, MultiplexedConnection},
    cluster_async::ClusterConnection,
};

/// A redis-rs connection to one server or to a cluster.
#[derive(Clone)]
#[allow(missing_debug_implementations, reason = "users cannot name it")]
pub enum ServerOrCluster {
    Server(MultiplexedConnection),
    Cluster(ClusterConnection),
}

impl ServerOrCluster {
    pub(super) fn driver(&mut self) -> &mut (dyn ConnectionLike + Send) {
        match self {
            Self::Server(server) => server,
            Self::Cluster(cluster) => cluster,
        }
    }
}

impl From<MultiplexedConnection> for ServerOrCluster {
    fn from(server: MultiplexedConnection) -> Self {
        Self::Server(server)
    }
}

impl From<ClusterConnection> for ServerOrCluster {
    fn from(cluster: ClusterConnection) -> Self {
        Self::Cluster(cluster)
    }
}

/// Opens a connection with the driver's own timeouts disabled.
pub(super) async fn open_server(address: ConnectionInfo) -> RedisResult<MultiplexedConnection> {
    // After an unresponsive connection is closed, the OS must not deliver its buffered writes after newer ones.
    let tcp = address.tcp_settings().clone().set_linger_time(Duration::ZERO);
    // Otherwise a command waits until the one before it is acknowledged, which takes up to a whole round trip.
    let tcp = tcp.set_nodelay(true);
    let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    Client::open(address.set_tcp_settings(tcp))?.get_multiplexed_async_connection_with_config(&config).await
}
