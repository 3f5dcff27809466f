//! Clients that share keys. Some retry correctly, and some disconnect at the worst moment.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fastrand::Rng;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::{
    client::legacy::{Client as Http, connect::HttpConnector},
    rt::TokioExecutor,
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use crate::faults::{
    instance::Address,
    report::{Answers, Created, Outcome},
    traffic::{Traffic, next_order},
};

/// What all clients share.
#[derive(Default)]
pub(crate) struct Crowd {
    pub(crate) addresses: Vec<Address>,
    pub(crate) answers: Answers,
    pub(crate) stop: AtomicBool,
    pub(crate) traffic: Traffic,
    manners: Manners,
    keys: AtomicU64,
}

/// Whether clients hang up at the worst moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Manners {
    #[default]
    Polite,
    Rude,
}

impl Crowd {
    pub(crate) fn new(addresses: Vec<Address>, manners: Manners) -> Self {
        Self { addresses, manners, ..Self::default() }
    }

    fn new_key(&self) -> String {
        // The key is also the customer of the charge, so that charges can be counted by it.
        let key = format!("key-{}", self.keys.fetch_add(1, Ordering::Relaxed));
        self.answers.expect(&key);
        key
    }

    /// A key that somebody else sent a moment ago, or is sending.
    fn recent_key(&self, random: &mut Rng) -> Option<String> {
        let keys = self.keys.load(Ordering::Relaxed);
        (keys > 0).then(|| format!("key-{}", random.u64(keys.saturating_sub(40)..keys)))
    }
}

/// A client with a random course of its own.
pub(crate) struct Client {
    crowd: Arc<Crowd>,
    http: Http<HttpConnector, Full<Bytes>>,
    random: Rng,
}

/// How one request is sent.
enum Manner {
    /// Whole, and the answer is waited for so long.
    Patient(Duration),
    /// The connection ends after so many bytes of the request.
    CutRequest(usize),
    /// The connection ends so long after the request.
    HangUp(Duration),
    /// The connection ends after so many bytes of the answer.
    CutAnswer(usize),
}

impl Client {
    pub(crate) fn new(crowd: &Arc<Crowd>, seed: u64) -> Self {
        let http = Http::builder(TokioExecutor::new()).build_http();
        Self { crowd: Arc::clone(crowd), http, random: Rng::with_seed(seed) }
    }

    /// Charges one key after the other until it is told to stop; then a key may be left without an answer.
    pub(crate) async fn charge_until_stopped(mut self) {
        while !self.is_stopped() {
            let shared = if self.random.u8(..4) == 0 { self.crowd.recent_key(&mut self.random) } else { None };
            let key = shared.unwrap_or_else(|| self.crowd.new_key());
            self.until_answered(&key, |client, outcome| client.is_stopped() || matches!(outcome, Outcome::Unknown))
                .await;
            next_order(Duration::ZERO).await;
        }
    }

    /// Asks for the answer of a key until it comes; `false` if it does not within `patience`. A final `outcome-unknown`
    /// counts as an answer only if a plain run may have crashed.
    pub(crate) async fn settle(&mut self, key: &str, patience: Duration, has_plain_crash: bool) -> bool {
        let give_up = |_: &Self, outcome: &Outcome| has_plain_crash && matches!(outcome, Outcome::Unknown);
        timeout(patience, self.until_answered(key, give_up)).await.is_ok()
    }

    /// Sends a charge once, to this address.
    pub(crate) async fn exchange_with(&self, address: &Address, key: &str) -> Outcome {
        self.crowd.answers.expect(key);
        let address = address.lock().unwrap().clone().expect("the instance listens");
        let outcome = self.exchange(&address, key).await.unwrap_or(Outcome::Broken);
        self.crowd.answers.note(key, &outcome);
        outcome
    }

    fn is_stopped(&self) -> bool {
        self.crowd.stop.load(Ordering::Relaxed)
    }

    async fn until_answered(&mut self, key: &str, give_up: impl Fn(&Self, &Outcome) -> bool) {
        let start = Instant::now();
        let mut pause = Duration::from_millis(10);
        loop {
            let manner = self.manner();
            let outcome = self.send(key, &manner).await;
            self.crowd.answers.note(key, &outcome);
            if matches!(outcome, Outcome::Created(_)) || give_up(self, &outcome) {
                return;
            }
            // Exponential, with jitter.
            sleep(pause.mul_f64(0.5 + self.random.f64())).await;
            // On a busy machine, commits outlast the short lease, and constant retries would take over every run.
            let longest = Duration::from_millis(320) + start.elapsed().saturating_sub(Duration::from_secs(5)) / 2;
            pause = (pause * 2).min(longest);
        }
    }

    fn manner(&mut self) -> Manner {
        let random = &mut self.random;
        if self.crowd.manners == Manners::Polite || self.crowd.stop.load(Ordering::Relaxed) {
            return Manner::Patient(Duration::from_secs(10));
        }
        match random.u8(..10) {
            0 => Manner::CutRequest(random.usize(1..200)),
            1 => Manner::HangUp(Duration::from_micros(random.u64(..20_000))),
            2 => Manner::CutAnswer(random.usize(1..300)),
            _ => Manner::Patient(Duration::from_millis(random.u64(150..3000))),
        }
    }

    async fn send(&mut self, key: &str, manner: &Manner) -> Outcome {
        let instance = self.random.usize(..self.crowd.addresses.len());
        let address = self.crowd.addresses[instance].lock().unwrap().clone();
        let Some(address) = address else { return Outcome::Broken };
        let _in_flight = self.crowd.traffic.count(instance);
        let reset = self.random.bool();
        match manner {
            Manner::Patient(patience) => match timeout(*patience, self.exchange(&address, key)).await {
                Ok(Some(outcome)) => outcome,
                Ok(None) | Err(_) => Outcome::Broken,
            },
            rude => {
                // It breaks in any case; how far it came is what matters.
                let _ = timeout(Duration::from_secs(3), break_off(&address, key, rude, reset)).await;
                Outcome::Broken
            }
        }
    }

    /// Sends a charge once and reads the whole answer; `None` if the connection broke.
    async fn exchange(&self, address: &str, key: &str) -> Option<Outcome> {
        let request = Request::post(format!("http://{address}/v1/charges"))
            .header("content-type", "application/json")
            .header("idempotency-key", key)
            .body(Full::from(body(key)))
            .unwrap();
        let (head, body) = self.http.request(request).await.ok()?.into_parts();
        let body = body.collect().await.ok()?.to_bytes();
        let is_replayed = head.headers.contains_key("idempotent-replayed");
        Some(match head.status {
            StatusCode::CREATED => Outcome::Created(Created { body, is_replayed }),
            StatusCode::CONFLICT if !head.headers.contains_key("retry-after") => Outcome::Unknown,
            StatusCode::CONFLICT | StatusCode::SERVICE_UNAVAILABLE => Outcome::Later(head.status),
            // In plain mode, the example says that the outcome is not known if the write to its ledger broke off.
            StatusCode::INTERNAL_SERVER_ERROR if String::from_utf8_lossy(&body).contains("known") => {
                Outcome::Later(head.status)
            }
            status => {
                self.crowd.answers.note_unexpected(format!("{key}: {status} {}", String::from_utf8_lossy(&body)));
                Outcome::Later(status)
            }
        })
    }
}

fn body(key: &str) -> String {
    json!({ "amount": 5, "currency": "eur", "customer_id": key }).to_string()
}

/// Sends a charge and breaks the connection off, by a reset or by an end.
async fn break_off(address: &str, key: &str, manner: &Manner, reset: bool) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    if reset {
        stream.set_zero_linger()?;
    }
    let body = body(key);
    let request = format!(
        "POST /v1/charges HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\nidempotency-key: {key}\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    match *manner {
        Manner::CutRequest(bytes) => stream.write_all(&request.as_bytes()[..bytes.min(request.len() - 1)]).await?,
        Manner::HangUp(after) => {
            stream.write_all(request.as_bytes()).await?;
            sleep(after).await;
        }
        Manner::CutAnswer(bytes) => {
            stream.write_all(request.as_bytes()).await?;
            stream.read_exact(&mut vec![0; bytes]).await?;
        }
        Manner::Patient(_) => unreachable!("a patient client does not break off"),
    }
    Ok(())
}
