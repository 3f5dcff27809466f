//! An HTTP client on an in-memory connection, so that the count includes neither sockets nor a second HTTP library.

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

use crate::{Case, server::RUNS};

const BEFORE_KEY: &str = "POST /v1/charges HTTP/1.1\r\nhost: localhost\r\nidempotency-key: ";
const FROM_KEY: &str = "00000000-0000-4000-8000-000000000001\r\ncontent-type: application/json\r\ncontent-length: ";

/// Returns the body of `scripts/bench`, with as many lines as fit into these bytes.
fn order(bytes: usize) -> String {
    let head = r#"{"amount":1299,"currency":"eur","customer_id":"c-17""#;
    let mut lines = String::new();
    for number in 1.. {
        let (comma, quantity, price) = (if number > 1 { "," } else { "" }, number % 7 + 1, number % 90 + 5);
        let line = format!(
            r#"{comma}{{"sku":"sku-{number:06}","name":"An article of the order","quantity":{quantity},"price":{price}.99,"gift":false}}"#
        );
        if head.len() + r#","lines":[]}"#.len() + lines.len() + line.len() > bytes {
            break;
        }
        lines.push_str(&line);
    }
    if lines.is_empty() { format!("{head}}}") } else { format!(r#"{head},"lines":[{lines}]}}"#) }
}

/// A listener with one connection.
pub struct OneClient(Option<Client>);

/// The server's end of a connection whose client sends the next request when it has the last response.
///
/// It ends the process, with 0 only if each request got the expected status and the handler ran as often as it should.
pub struct Client {
    request: Vec<u8>,
    requests: u32,
    case: Case,
    /// How much of the current request the server has read.
    read: usize,
    sent: u32,
    answered: u32,
    reader: Option<Waker>,
}

impl OneClient {
    pub fn new(requests: u32, case: Case, bytes: usize) -> Self {
        let body = order(bytes);
        let request = format!("{BEFORE_KEY}{FROM_KEY}{}\r\n\r\n{body}", body.len()).into_bytes();
        Self(Some(Client { request, requests, case, read: 0, sent: 0, answered: 0, reader: None }))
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
        let repeats_key = matches!(self.case, Case::Replay | Case::Reused);
        if self.sent == self.requests {
            let expected = if repeats_key { 1 } else { self.requests };
            // Before anything is dropped, so that freeing the records does not count.
            exit(i32::from(RUNS.load(Relaxed) != expected));
        }
        let number = if repeats_key { 0 } else { self.sent };
        for (at, digit) in self.request[BEFORE_KEY.len()..][..8].iter_mut().enumerate() {
            *digit = b"0123456789abcdef"[(number >> (4 * at)) as usize & 15];
        }
        if (self.case, self.sent, self.read) == (Case::Reused, 1, 0) {
            let amount = self.request.windows(5).position(|bytes| bytes == b"1299,");
            self.request[amount.expect("the order has an amount")] = b'2';
        }
        let end = self.request.len().min(self.read + buffer.remaining());
        buffer.put_slice(&self.request[self.read..end]);
        self.read = end % self.request.len();
        self.sent += u32::from(self.read == 0);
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
        let is_refused = self.case == Case::Reused && self.answered > 0;
        let (start, end): (_, &[u8]) = if is_refused { (b"HTTP/1.1 4", b"}") } else { (b"HTTP/1.1 2", b"29]]") };
        if !parts[0].starts_with(start) || !parts[parts.len() - 1].ends_with(end) {
            eprintln!("not the whole expected response in one write: {}", String::from_utf8_lossy(&parts[0]));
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
