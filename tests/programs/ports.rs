//! A port at which no server can be reached.

use std::net::SocketAddr;

use tokio::net::TcpSocket;

/// Returns a socket that is bound and does not listen, and its address, which refuses connections while the socket lives.
pub(crate) fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}
