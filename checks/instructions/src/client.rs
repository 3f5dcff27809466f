//! A client on a connection in memory, so that neither sockets nor a second HTTP library are counted.

use std::{
    future::pending,
    io::{self, IoSlice},
    pin::Pin,
    process::exit,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll, Waker},
};

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::server::RUNS;

const BEFORE_KEY: &str = "POST /v1/charges HTTP/1.1\r\nhost: localhost\r\nidempotency-key: ";
const FROM_KEY: &str = "00000000-0000-4000-8000-000000000001\r\ncontent-type: application/json\r\n\
    content-length: 53\r\n\r\n{\"amount\":1299,\"currency\":\"eur\",\"customer_id\":\"c-17\"}";

/// A listener with one connection.
pub struct OneClient(Option<Client>);

/// The server's end of a connection whose client sends the next request when it has the last response.
///
/// It ends the process, with 0 only if each request got 201 and the handler ran as often as it should.
pub struct Client {
    request: Vec<u8>,
    requests: u32,
    repeats_key: bool,
    sent: u32,
    answered: u32,
    reader: Option<Waker>,
}

impl OneClient {
    pub fn new(requests: u32, repeats_key: bool) -> Self {
        let request = [BEFORE_KEY, FROM_KEY].concat().into_bytes();
        Self(Some(Client { request, requests, repeats_key, sent: 0, answered: 0, reader: None }))
    }
}

impl Listener for OneClient {
    type Io = Client;
    type Addr = ();

    async fn accept(&mut self) -> (Client, ()) {
        match self.0.take() {
            Some(client) => (client, ()),
            None => pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

impl AsyncRead for Client {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.answered < self.sent {
            self.reader.get_or_insert_with(|| cx.waker().clone());
            return Poll::Pending;
        }
        if self.sent == self.requests {
            let expected = if self.repeats_key { 1 } else { self.requests };
            // Before anything is dropped, so that freeing the records does not count.
            exit(i32::from(RUNS.load(Relaxed) != expected));
        }
        let number = if self.repeats_key { 0 } else { self.sent };
        for (at, digit) in self.request[BEFORE_KEY.len()..][..8].iter_mut().enumerate() {
            *digit = b"0123456789abcdef"[(number >> (4 * at)) as usize & 15];
        }
        buffer.put_slice(&self.request);
        self.sent += 1;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Client {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !parts[0].starts_with(b"HTTP/1.1 201") || !parts[parts.len() - 1].ends_with(b"29]]") {
            eprintln!("not a whole 201 in one write: {}", String::from_utf8_lossy(&parts[0]));
            exit(1);
        }
        self.answered += 1;
        self.reader.iter().for_each(Waker::wake_by_ref);
        Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        eprintln!("the server closed the connection");
        exit(1)
    }
}
