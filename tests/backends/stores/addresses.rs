//! Opens the store that a URL names, and reserves addresses at which no server listens.

use std::{net::SocketAddr, sync::Arc};

use support::sql::{SqlPool, SqlStore};
use tokio::net::TcpSocket;
use tower_idempotency::store::StoreError;

/// Calls `connect` of the store.
pub(super) async fn connect(url: &str) -> Result<Arc<dyn SqlStore>, StoreError> {
    match url {
        #[cfg(feature = "mysql")]
        _ if url.contains("mysql") => Ok(Arc::new(tower_idempotency::MySqlStore::connect(url).await?)),
        #[cfg(feature = "postgres")]
        _ if url.contains("postgres") => Ok(Arc::new(tower_idempotency::PostgresStore::connect(url).await?)),
        _ => panic!("this build has no store for {url}"),
    }
}

/// Returns a store on a pool of the application, which has not connected yet.
pub(super) fn store_on_pool(url: &str) -> Arc<dyn SqlStore> {
    match url {
        #[cfg(feature = "mysql")]
        _ if url.contains("mysql") => sqlx::MySqlPool::connect_lazy(url).unwrap().store(),
        #[cfg(feature = "postgres")]
        _ if url.contains("postgres") => sqlx::PgPool::connect_lazy(url).unwrap().store(),
        _ => panic!("this build has no store for {url}"),
    }
}

/// Returns an address that refuses connections for as long as the socket exists.
pub(super) fn closed() -> (SocketAddr, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap(), socket)
}
