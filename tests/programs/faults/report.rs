//! The oracle: compares the clients' responses with the charges, and reports every violated guarantee.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard},
};

use bytes::Bytes;
use http::StatusCode;
use serde_json::Value;
use sqlx::{Connection, MySqlConnection, PgConnection, SqliteConnection};

use crate::faults::deployment::{Deployment, Mode};

/// Compares what the clients saw with the charges, prints what was counted, and returns every breach of a promise. `blocked`
/// are the keys without an answer, long after everything was mended, and `codes` those that the instances ended with at last.
pub(crate) fn breaches(
    deployment: &Deployment,
    seen: &Seen,
    ledger: &Ledger,
    blocked: &[String],
    codes: &[i32],
    faults: &[String],
) -> Vec<String> {
    let transactional = deployment.mode == Mode::Transactional;
    let mut breaches = seen.unexpected.clone();
    breaches.extend(blocked.iter().map(|key| format!("{key} is blocked")));
    if codes.iter().any(|code| *code != 0) {
        breaches.push(format!("the instances end with {codes:?}: they left requests unfinished"));
    }

    let (mut again, mut compared, mut differing) = (0, 0, 0);
    for (key, answers) in &seen.keys {
        let charges = ledger.get(key).map_or(&[][..], Vec::as_slice);
        let attempts: BTreeSet<_> = charges.iter().map(|charge| charge.attempt).collect();
        again += usize::from(charges.len() > 1);
        if transactional && charges.len() != 1 {
            breaches.push(format!("{key} has {} charges: {charges:?}", charges.len()));
        }
        // Each attempt charges once, so that every charge but the first was made by a run that knew it was none.
        if attempts.len() != charges.len() || attempts.contains(&None) {
            breaches.push(format!("{key} was charged again by an attempt that was not told: {charges:?}"));
        }
        let bodies: BTreeSet<_> = answers.iter().map(|answer| &answer.body).collect();
        compared += answers.len();
        differing += usize::from(bodies.len() > 1);
        if transactional && bodies.len() > 1 {
            breaches.push(format!("{key} has more than one answer: {bodies:?}"));
        }
        let firsts = answers.iter().filter(|answer| !answer.is_replayed).count();
        if firsts > charges.len() {
            breaches.push(format!("{key} has {} charges and {firsts} first answers", charges.len()));
        }
        for body in bodies {
            let charge: Value = serde_json::from_slice(body).unwrap_or_default();
            if !charges.iter().any(|made| charge["id"] == made.id.as_str()) {
                breaches.push(format!("the answer of {key} got lost: {charge} is not in {charges:?}"));
            }
        }
    }
    let strangers = ledger.keys().filter(|key| !seen.keys.contains_key(*key));
    breaches.extend(strangers.map(|key| format!("{key} was charged and never sent")));

    let statuses = seen
        .statuses
        .iter()
        .map(|(status, times)| (status.map_or_else(|| "broken off".to_owned(), |status| status.to_string()), *times));
    let requests: usize = seen.statuses.values().sum();
    println!(
        "{}: {} keys, {requests} requests, {} faults, {} charges, {again} keys charged again, \
         {compared} responses compared, {differing} keys with two responses, {} keys blocked, {} violations\n  \
         faults: {}\n  answers: {}",
        deployment.name(),
        seen.keys.len(),
        faults.len(),
        ledger.values().map(Vec::len).sum::<usize>(),
        seen.unknown.iter().chain(blocked).collect::<BTreeSet<_>>().len(),
        breaches.len(),
        list(faults.iter().map(|kind| (kind.clone(), 1))),
        list(statuses),
    );
    breaches
}

/// Adds up what has the same name.
fn list(counts: impl Iterator<Item = (String, usize)>) -> String {
    let mut total = BTreeMap::<String, usize>::new();
    for (what, times) in counts {
        *total.entry(what).or_default() += times;
    }
    total.into_iter().map(|(what, times)| format!("{what} {times}")).collect::<Vec<_>>().join(", ")
}

/// Everything that came back, from all clients.
#[derive(Debug, Default)]
pub(crate) struct Answers(Mutex<Seen>);

#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// The bodies of the answers of each key that was sent, in the order of arrival.
    pub(crate) keys: BTreeMap<String, Vec<Created>>,
    /// How often each status came back; no status means that the request broke off or was given up.
    pub(crate) statuses: BTreeMap<Option<u16>, usize>,
    /// The keys whose last final response was 409 `outcome-unknown`.
    pub(crate) unknown: BTreeSet<String>,
    /// What no client should ever see.
    pub(crate) unexpected: Vec<String>,
}

/// An answer of 201.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Created {
    pub(crate) body: Bytes,
    pub(crate) is_replayed: bool,
}

/// What a client got for one request.
#[derive(Debug)]
pub(crate) enum Outcome {
    Created(Created),
    /// An answer after which a retry is right.
    Later(StatusCode),
    /// 409 `outcome-unknown` without `Retry-After`.
    Unknown,
    /// No answer: the connection broke, or the client gave up.
    Broken,
}

impl Answers {
    /// Notes that a key will be sent.
    pub(crate) fn expect(&self, key: &str) {
        self.seen().keys.entry(key.to_owned()).or_default();
    }

    pub(crate) fn note(&self, key: &str, outcome: &Outcome) {
        let mut seen = self.seen();
        let status = match outcome {
            Outcome::Created(created) => {
                seen.keys.entry(key.to_owned()).or_default().push(created.clone());
                seen.unknown.remove(key);
                Some(201)
            }
            Outcome::Unknown => {
                seen.unknown.insert(key.to_owned());
                Some(409)
            }
            Outcome::Later(status) => Some(status.as_u16()),
            Outcome::Broken => None,
        };
        *seen.statuses.entry(status).or_default() += 1;
    }

    pub(crate) fn note_unexpected(&self, what: String) {
        self.seen().unexpected.push(what);
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.seen().keys.keys().cloned().collect()
    }

    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }
}

/// A charge in the database.
#[derive(Debug)]
pub(crate) struct Charge {
    id: String,
    attempt: Option<i64>,
}

/// The charges of each key.
pub(crate) type Ledger = BTreeMap<String, Vec<Charge>>;

/// Reads the charges by a way that does not break.
pub(crate) async fn charges(url: &str) -> Ledger {
    let query = "select charge from charges";
    let (scheme, _) = url.split_once(':').unwrap();
    let rows: Vec<(String,)> = match scheme {
        "postgres" => sqlx::query_as(query).fetch_all(&mut PgConnection::connect(url).await.unwrap()).await,
        "mysql" => sqlx::query_as(query).fetch_all(&mut MySqlConnection::connect(url).await.unwrap()).await,
        _ => {
            let mut file = SqliteConnection::connect(url).await.unwrap();
            let damage: String = sqlx::query_scalar("pragma integrity_check").fetch_one(&mut file).await.unwrap();
            assert_eq!(damage, "ok");
            sqlx::query_as(query).fetch_all(&mut file).await
        }
    }
    .unwrap();
    let mut ledger = Ledger::new();
    for (document,) in rows {
        let charge: Value = serde_json::from_str(&document).unwrap();
        let text = |name: &str| charge[name].as_str().unwrap().to_owned();
        ledger
            .entry(text("customer_id"))
            .or_default()
            .push(Charge { id: text("id"), attempt: charge["attempt"].as_i64() });
    }
    ledger
}
