//! Small helpers around the connections of redis-rs, the driver.
//!
//! [`ServerOrCluster`] and [`open_server`] serve [`ManagedRedis`](super::ManagedRedis), which opens a new connection
//! whenever its old one fails.
//!
//! [`is_read_only`] and [`quit`] deal with a failover, after which the old primary is a replica. It rejects writes, but
//! keeps its connections open, so the driver sees no reason to reconnect. The store cannot replace a connection that
//! the application has supplied, so it asks the server to close it.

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
        // The store resends the writes of a connection that stops responding, and closes it. Without this setting, the
        // OS could still deliver the old writes later, after newer ones.
        .set_linger_time(Duration::ZERO)
        // Otherwise a command waits until the one before it is acknowledged, which takes up to a whole round trip.
        .set_nodelay(true);
    let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);

    let client = Client::open(address.set_tcp_settings(tcp_settings))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

/// Asks the server to close the connection. Errors are ignored, because the connection may be closed already.
///
/// The driver's next connection resolves the host name again, and so finds the new primary.
pub(super) async fn quit(connection: &mut impl RedisConnection) {
    let _ = timeout(QUIT_TIMEOUT, connection.req_packed_command(&redis::cmd("QUIT"))).await;
}

/// Returns whether the server has rejected a write because it is a replica.
pub(super) fn is_read_only(error: &RedisError) -> bool {
    error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly)
}
