//! Whole HTTP/1.1 connections: for any input bytes, each key runs once and the responses are well-formed.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Router, http::StatusCode, routing::any};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    runtime::Builder,
    time::timeout,
};
use tower_idempotency::{
    Attempt, IdempotencyLayer, MemoryStore, Store,
    store::{RecordId, State},
};

#[allow(dead_code, reason = "the fuzz target makes its own bytes")]
pub(crate) const PIECES: &[&[u8]] = &[
    b"POST /a HTTP/1.1\r\nhost: x\r\nidempotency-key: zq7x-1\r\ncontent-length: 2\r\n\r\n{}",
    b"POST /a HTTP/1.1\r\nhost: x\r\nidempotency-key: zq7x-1\r\ncontent-length: 3\r\n\r\n{ }",
    b"PATCH /b?q HTTP/1.1\r\nhost: x\r\nidempotency-key: \"zq7x-2\"\r\ntransfer-encoding: chunked\r\n\r\n",
    b"2\r\n{}\r\n0\r\n\r\n",
    b"fffffffff\r\n",
    b"0\r\n\r\n",
    b"GET /a HTTP/1.1\r\nhost: x\r\n\r\n",
    b"POST /a HTTP/1.1\r\nhost: x\r\nidempotency-key: zq7x\xe9\r\ncontent-length: 0\r\n\r\n",
    b"POST /a HTTP/1.1\r\nhost: x\r\nidempotency-key: zq7x\r\nidempotency-key: zq7x\r\ncontent-length: 0\r\n\r\n",
    b"POST /a HTTP/1.1\r\nhost: x\r\nidempotency-key: zq7x,zq7x\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n",
    b"POST /big HTTP/1.1\r\nhost: x\r\nidempotency-key: zq7x-3\r\ncontent-length: 999999\r\n\r\n",
    b"\x00",
    b"\r\n",
    b"{}",
    b"content-length: 2\r\n",
    b"idempotency-key: zq7x-4\r\n",
    b"POST /a HTTP/1.1\r\nhost: x\r\n",
    b" HTTP/1.0\r\n",
    b"\x80",
];

/// How long a connection may be idle; the clock goes on by itself when nothing else does.
const IDLE: Duration = Duration::from_secs(60);

/// Sends the bytes in pieces, ends the input, and checks what was run and what came back.
pub(crate) fn holds(data: &[u8]) {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let runs = Arc::<Mutex<HashMap<RecordId, usize>>>::default();
        let store = Arc::new(MemoryStore::new());
        let layer = IdempotencyLayer::new(Arc::clone(&store)).request_limit(1000);
        let counted = Arc::clone(&runs);
        let handler = async move |attempt: Option<Attempt>| {
            if let Some(attempt) = attempt {
                let id = RecordId::new(attempt.scope().clone(), attempt.key().clone());
                *counted.lock().unwrap().entry(id).or_default() += 1;
            }
            (StatusCode::CREATED, "done")
        };
        let app = Router::new().fallback(any(handler)).layer(layer.clone());
        let (client, server) = duplex(1 << 16);
        let serving = tokio::spawn(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(Duration::from_secs(5))
                .serve_connection(TokioIo::new(server), TowerToHyperService::new(app)),
        );
        let (mut from_server, mut to_server) = tokio::io::split(client);
        let input = data.to_vec();
        let writing = tokio::spawn(async move {
            // Pieces of several lengths, so that reads end anywhere.
            let mut rest = &input[..];
            while let Some(first) = rest.first() {
                let (piece, more) = rest.split_at(rest.len().min(usize::from(*first) + 1));
                if to_server.write_all(piece).await.is_err() {
                    return;
                }
                tokio::task::yield_now().await;
                rest = more;
            }
            let _ = to_server.shutdown().await;
        });
        let mut output = Vec::new();
        let read = timeout(IDLE, from_server.read_to_end(&mut output)).await;
        assert!(read.is_ok(), "the connection does not end");
        writing.await.unwrap();
        let _ = timeout(IDLE, serving).await.expect("the server ends with its connection").unwrap();

        assert_eq!(layer.drain(IDLE).await, 0);
        let runs = std::mem::take(&mut *runs.lock().unwrap());
        assert!(runs.values().all(|runs| *runs == 1), "a key runs once");
        for id in runs.keys() {
            let record = store.lookup(id).await.unwrap().unwrap();
            assert!(matches!(record.state, State::Completed(_)), "a claim is left");
        }
        assert_eq!(store.len(), runs.len(), "a record for each run, and for nothing else");
        assert!(replays(&output) == 0 || !runs.is_empty(), "a replay without a run");
        // The marker of the keys in the pieces.
        assert!(!output.windows(4).any(|window| window == b"zq7x"), "a key is echoed");
    });
}

/// Reads one response after the other to the last byte, checks that each is well-formed, and counts the replays.
fn replays(mut output: &[u8]) -> usize {
    let mut replays = 0;
    while !output.is_empty() {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        let Ok(httparse::Status::Complete(head)) = response.parse(output) else {
            panic!("no response: {:?}", String::from_utf8_lossy(output))
        };
        let values = |name: &str| -> Vec<&[u8]> {
            let lines = response.headers.iter().filter(|line| line.name.eq_ignore_ascii_case(name));
            lines.map(|line| line.value).collect()
        };
        let status = response.code.unwrap();
        let lengths = values("content-length");
        assert!(lengths.len() <= 1, "two lengths");
        let length = match lengths.first() {
            Some(length) => std::str::from_utf8(length).unwrap().parse().unwrap(),
            None => {
                // No handler streams, and hyper itself answers a broken request without a body.
                assert!(values("transfer-encoding").is_empty(), "every body here has a length");
                0
            }
        };
        let is_replay = values("idempotent-replayed") == [b"true"];
        assert!(!is_replay || status == 201, "only what was done is replayed");
        output = &output[head..];
        // The answer to HEAD has the length of a body that is not there; `POST` and the like are never answered so.
        let is_head = length > 0 && (output.is_empty() || output.starts_with(b"HTTP/1."));
        if !is_head && status != 100 {
            assert!(output.len() >= length, "a body is cut off");
            output = &output[length..];
        }
        replays += usize::from(is_replay);
    }
    replays
}
