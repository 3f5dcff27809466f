//! Opens and closes the connections of the driver, redis-rs.
//!
//! A [`ManagedRedis`](super::ManagedRedis) wraps a [`ServerOrCluster`], and replaces it when necessary. The store
//! cannot replace a connection that the application has supplied, so [`quit`] makes that connection reconnect.

use std::time::Duration;

use redis::{
    AsyncConnectionConfig, Client, ConnectionInfo, ErrorKind, RedisError, RedisResult, ServerErrorKind,
    aio::{ConnectionLike, MultiplexedConnection},
    cluster_async::ClusterConnection,
};
use tokio::time::timeout;

use super::RedisConnection;

const QUIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A redis-rs connection to one server or to a cluster.
#[derive(Clone)]
#[allow(missing_debug_implementations, reason = "users cannot name it")]
pub enum ServerOrCluster {
    Server(MultiplexedConnection),
    Cluster(ClusterConnection),
}

impl ServerOrCluster {
    pub(super) fn as_connection(&mut self) -> &mut (dyn ConnectionLike + Send) {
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

/// Opens a connection to one server. The driver's timeouts are disabled, because the store has its own.
pub(super) async fn open_server(address: ConnectionInfo) -> RedisResult<MultiplexedConnection> {
    let tcp_settings = address
        .tcp_settings()
        .clone()
        // After an unresponsive connection is closed, the OS must not deliver its buffered writes after newer ones.
        .set_linger_time(Duration::ZERO)
        // Otherwise a command waits until the one before it is acknowledged, which takes up to a whole round trip.
        .set_nodelay(true);
    let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);

    let client = Client::open(address.set_tcp_settings(tcp_settings))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

/// Closes the connection to a demoted primary, which the server would keep open.
///
/// The next connection resolves the host name again, and so finds the new primary.
pub(super) async fn quit(connection: &mut impl RedisConnection) {
    let _ = timeout(QUIT_TIMEOUT, connection.req_packed_command(&redis::cmd("QUIT"))).await;
}

/// Returns whether the server has rejected a write because it is a replica.
pub(super) fn is_read_only(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly)
}
