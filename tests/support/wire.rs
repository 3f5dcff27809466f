//! A raw HTTP/1.1 client that sends exactly the given bytes, and returns the response byte for byte.

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::prelude::*;

/// One connection.
pub struct Wire {
    stream: BufReader<TcpStream>,
}

/// A response as it came over the wire, its framing checked.
#[derive(Debug)]
pub struct WireAnswer {
    pub status: u16,
    /// The header lines in order, without their line ends.
    pub lines: Vec<Vec<u8>>,
    /// The body without its framing.
    pub body: Vec<u8>,
    /// The trailer lines in order.
    pub trailers: Vec<Vec<u8>>,
    /// Everything from the status line to the end of the framing, except `Date` and the marker of a replay.
    pub repeatable: Vec<u8>,
}

impl WireAnswer {
    pub fn is_replay(&self) -> bool {
        self.values("idempotent-replayed") == [b"true"]
    }

    /// The values of a header, in order.
    pub fn values(&self, name: &str) -> Vec<&[u8]> {
        values(&self.lines, name)
    }

    /// The last part of the problem type, after the checks of [`Answer::problem`].
    #[track_caller]
    pub fn problem(&self) -> String {
        let field = |line: &Vec<u8>| {
            let colon = line.iter().position(|byte| *byte == b':').unwrap();
            let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).unwrap();
            (HeaderName::from_bytes(&line[..colon]).unwrap(), value)
        };
        let (status, headers) = (self.status.try_into().unwrap(), self.lines.iter().map(field).collect());
        Answer { status, headers, body: Bytes::copy_from_slice(&self.body), trailers: None }.problem()
    }
}

impl Wire {
    pub async fn connect(server: &Server) -> Self {
        let stream = TcpStream::connect(server.addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self { stream: BufReader::new(stream) }
    }

    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        timeout(PATIENCE, self.stream.get_mut().write_all(bytes.as_ref())).await.expect("room to write").unwrap();
    }

    /// Sends what the server may not want to read to its end.
    pub async fn try_send(&mut self, bytes: impl AsRef<[u8]>) {
        let _ = timeout(PATIENCE, self.stream.get_mut().write_all(bytes.as_ref())).await.expect("room to write");
    }

    /// Sends a request and its retry, and checks that the second answer is a replay and the first one is not.
    pub async fn twice(&mut self, request: impl AsRef<[u8]>) -> (WireAnswer, WireAnswer) {
        self.send(&request).await;
        let first = self.answer().await;
        self.send(&request).await;
        let retry = self.answer().await;
        assert!(!first.is_replay() && retry.is_replay(), "{first:?} {retry:?}");
        (first, retry)
    }

    /// Sends a whole POST request under a key and reads the answer.
    pub async fn post(&mut self, key: &str, body: &str) -> WireAnswer {
        self.send(post(key, body)).await;
        self.answer().await
    }

    /// Says that nothing more will be sent; the other direction stays open.
    pub async fn half_close(&mut self) {
        self.stream.get_mut().shutdown().await.unwrap();
    }

    /// Reads the answer to anything but HEAD.
    pub async fn answer(&mut self) -> WireAnswer {
        timeout(PATIENCE, self.read(false)).await.expect("an answer in time")
    }

    /// Reads the answer to HEAD.
    pub async fn answer_to_head(&mut self) -> WireAnswer {
        timeout(PATIENCE, self.read(true)).await.expect("an answer in time")
    }

    /// Reads what is left until the server closes the connection.
    pub async fn rest(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        // A reset is an end too: it is what a close turns into while there is something left that nobody has read.
        let _ = timeout(PATIENCE, self.stream.read_to_end(&mut rest)).await.expect("an end in time");
        rest
    }

    async fn line(&mut self) -> Vec<u8> {
        let mut line = Vec::new();
        self.stream.read_until(b'\n', &mut line).await.unwrap();
        assert!(line.ends_with(b"\r\n"), "the connection ended within {:?}", String::from_utf8_lossy(&line));
        line
    }

    async fn lines(&mut self, raw: &mut Vec<u8>) -> Vec<Vec<u8>> {
        let mut lines = Vec::new();
        loop {
            let line = self.line().await;
            let momentary = [&b"date:"[..], b"idempotent-replayed:"];
            if !momentary.iter().any(|name| line.to_ascii_lowercase().starts_with(name)) {
                raw.extend_from_slice(&line);
            }
            if line == b"\r\n" {
                return lines;
            }
            lines.push(line[..line.len() - 2].to_vec());
        }
    }

    async fn exactly(&mut self, len: usize, raw: &mut Vec<u8>) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).await.unwrap();
        raw.extend_from_slice(&bytes);
        bytes
    }

    async fn read(&mut self, to_head: bool) -> WireAnswer {
        let mut raw = self.line().await;
        let status: u16 = String::from_utf8_lossy(&raw).split(' ').nth(1).unwrap().parse().unwrap();
        let lines = self.lines(&mut raw).await;
        let mut answer = WireAnswer { status, lines, body: Vec::new(), trailers: Vec::new(), repeatable: Vec::new() };
        let length = answer.values("content-length");
        let coding = answer.values("transfer-encoding");
        assert!(length.len() + coding.len() <= 1, "one framing: {answer:?}");
        let empty = status < 200 || status == 204;
        assert!(!empty || length.is_empty() && coding.is_empty(), "no framing where there is no body: {answer:?}");
        if empty || status == 304 || to_head {
            // Nothing follows.
        } else if let [length] = length[..] {
            let length = std::str::from_utf8(length).unwrap().parse().unwrap();
            answer.body = self.exactly(length, &mut raw).await;
        } else if let [coding] = coding[..] {
            assert_eq!(coding, b"chunked");
            loop {
                let size = self.line().await;
                raw.extend_from_slice(&size);
                let size = std::str::from_utf8(&size).unwrap().trim_end();
                let size = usize::from_str_radix(size, 16).unwrap();
                if size == 0 {
                    break;
                }
                let chunk = self.exactly(size, &mut raw).await;
                answer.body.extend(chunk);
                assert_eq!(self.line().await, b"\r\n");
            }
            answer.trailers = self.lines(&mut raw).await;
        } else {
            answer.body = self.rest().await;
            raw.extend_from_slice(&answer.body);
        }
        answer.repeatable = raw;
        answer
    }
}

/// Writes a POST request under a key.
pub fn post(key: &str, body: &str) -> String {
    format!(
        "POST /pay HTTP/1.1\r\nhost: a.example\r\nidempotency-key: {key}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// The values of a header among raw lines, in order.
pub fn values<'a>(lines: &'a [Vec<u8>], name: &str) -> Vec<&'a [u8]> {
    let named = lines.iter().filter_map(|line| {
        let colon = line.iter().position(|byte| *byte == b':').unwrap();
        line[..colon].eq_ignore_ascii_case(name.as_bytes()).then(|| line[colon + 1..].trim_ascii())
    });
    named.collect()
}
