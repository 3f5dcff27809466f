//! The simplest implementation of the `Store` contract: a map that is either correct or has one deliberate bug.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use tokio::{task::yield_now, time::Instant};
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Lease, Record, RecordId, State, StoreError, Token},
};

/// A small store that is right, or has the flaw that is named. A name that it does not know is no flaw.
#[derive(Debug)]
pub struct MapStore {
    flaw: Option<&'static str>,
    start: Instant,
    rows: Mutex<HashMap<(String, String), Row>>,
}

#[derive(Debug, Clone)]
struct Row {
    claim: Claim,
    attempt: u32,
    lease_until: Duration,
    expires_at: Duration,
    retention: Duration,
    steps: Option<StoredResponse>,
    response: Option<StoredResponse>,
}

impl MapStore {
    pub fn new(flaw: Option<&'static str>) -> Arc<Self> {
        Arc::new(Self { flaw, start: Instant::now(), rows: Mutex::default() })
    }

    /// How many records there are whose time is not over, and the bytes of their names and responses.
    pub fn size(&self) -> (usize, usize) {
        let rows = self.rows.lock().unwrap();
        let live = rows.iter().filter(|(_, row)| row.expires_at > self.start.elapsed());
        live.fold((0, 0), |(records, bytes), ((scope, key), row)| {
            let response = row.response.as_ref().map_or(0, |response| response.as_encoded().len());
            (records + 1, bytes + scope.len() + key.len() + response)
        })
    }

    fn has(&self, flaw: &str) -> bool {
        self.flaw == Some(flaw)
    }

    /// Lets other calls run between a read and its write.
    async fn pause_if(&self, flaw: &str) {
        if self.has(flaw) {
            yield_now().await;
        }
    }

    fn name(&self, id: &RecordId) -> (String, String) {
        let (mut scope, mut key) = (id.scope().as_str().to_owned(), id.key().as_str().to_owned());
        match self.flaw {
            Some("joins names") => (scope, key) = (String::new(), format!("{scope}:{key}")),
            Some("concatenates names") => (scope, key) = (String::new(), scope + &key),
            Some("concatenates names in reverse") => (scope, key) = (String::new(), key + &scope),
            Some("ignores case") => (scope, key) = (scope.to_lowercase(), key.to_lowercase()),
            Some("trims names") => scope.truncate(scope.trim_end_matches(' ').len()),
            Some("ends names at nul") => scope.truncate(scope.find('\0').unwrap_or(scope.len())),
            Some("cuts names") => scope = scope.chars().take(255).collect(),
            _ => {}
        }
        (scope, key)
    }

    fn after(&self, moment: Duration, term: Duration) -> Duration {
        let rounded = match self.flaw {
            Some("rounds up") => Duration::from_secs(term.as_secs_f64().ceil() as u64),
            Some("rounds down") => Duration::from_secs(term.as_secs()),
            Some("rounds to the nearest") => Duration::from_secs(term.as_secs_f64().round() as u64),
            Some("wraps") => Duration::from_millis(u64::from(term.as_millis() as u32)),
            Some("zero means for ever") if term.is_zero() => Duration::MAX,
            _ => term,
        };
        let end = moment.saturating_add(rounded);
        if self.has("rounds the end") {
            return Duration::from_secs(end.saturating_add(Duration::from_millis(500)).as_secs());
        }
        end
    }

    fn row(&self, id: &RecordId) -> Option<Row> {
        let over = |row: &Row| {
            let ended = row.response.is_none() && row.lease_until <= self.start.elapsed();
            row.expires_at <= self.start.elapsed() || (ended && self.has("lease end removes"))
        };
        let row = self.rows.lock().unwrap().get(&self.name(id)).cloned();
        row.filter(|row| !over(row) || self.has("never ends"))
    }

    fn put(&self, id: &RecordId, row: Row) {
        self.rows.lock().unwrap().insert(self.name(id), row);
    }

    /// Returns the row that the holder of the token may write to, completed or not.
    fn held(&self, id: &RecordId, token: Token) -> Option<Row> {
        let any = || self.rows.lock().unwrap().get(&self.name(id)).cloned();
        let row = if self.has("ended takes writes") { any() } else { self.row(id) }?;
        let fenced = row.response.is_none() && row.lease_until <= self.start.elapsed() && self.has("lease end fences");
        ((row.claim.token == token || self.has("unfenced writes")) && !fenced).then_some(row)
    }

    fn read(&self, row: &Row) -> Record {
        let now = self.start.elapsed();
        let state = match &row.response {
            Some(response) => State::Completed(response.clone()),
            None if now < row.lease_until => State::InFlight { lease_left: row.lease_until - now },
            None => State::Abandoned { since: now - row.lease_until },
        };
        Record::new(row.claim.token, row.claim.fingerprint, row.attempt, state).with_steps(row.steps.clone())
    }
}

#[async_trait]
impl Store for MapStore {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let found = self.row(id);
        self.pause_if("claim reads then writes").await;
        let now = self.start.elapsed();
        let lease_until = self.after(now, claim.lease.term);
        let expires_at = self.after(lease_until, claim.lease.unsettled);
        let retention = Duration::ZERO;
        let mut new =
            Row { claim: claim.clone(), attempt: 1, lease_until, expires_at, retention, steps: None, response: None };
        if let Some(mut row) = found {
            let open = row.response.is_none() || self.has("completion is not the end");
            let abandoned = open && (row.lease_until <= now || self.has("takes over the living"));
            let named = claim.replaces == Some(row.claim.token) || self.has("takes over from anybody");
            let own = row.claim.token == claim.token && self.has("own token acquires");
            if !(abandoned && named || own) {
                let record = self.read(&row);
                if self.has("second claim renews") {
                    row.lease_until = lease_until;
                    self.put(id, row);
                } else if self.has("reading prolongs") {
                    row.expires_at += Duration::from_secs(1);
                    self.put(id, row);
                }
                return Ok(Claimed::Existing(record));
            }
            new.attempt = if own || self.has("keeps attempt") { row.attempt } else { row.attempt + 1 };
            new.steps = row.steps.filter(|_| !self.has("forgets steps"));
            if self.has("takeover keeps expiry") {
                new.expires_at = row.expires_at;
            }
            if self.has("keeps fingerprint") {
                new.claim.fingerprint = row.claim.fingerprint;
            }
        } else if claim.replaces.is_some() && self.has("absent counts as takeover") {
            new.attempt = 2;
        }
        if self.has("dropped claim stays") {
            self.put(id, Row { lease_until: Duration::MAX, ..new.clone() });
            yield_now().await;
        }
        let attempt = new.attempt;
        self.put(id, new);
        Ok(Claimed::Acquired { attempt })
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        if self.has("unfenced steps")
            && let Some(row) = self.row(id).filter(|_| steps.is_some())
        {
            self.put(id, Row { steps: steps.cloned(), ..row });
        }
        let Some(mut row) = self.held(id, token) else { return Ok(Fenced::Lost) };
        self.pause_if("renewal reads then writes").await;
        if row.response.is_some() && !self.has("completion is not the end") {
            return Ok(Fenced::Lost);
        }
        row.lease_until = self.after(self.start.elapsed(), lease.term);
        if !self.has("renewal keeps expiry") {
            row.expires_at = self.after(row.lease_until, lease.unsettled);
        }
        if steps.is_some() || self.has("renewal forgets steps") {
            row.steps = steps.cloned();
        }
        self.put(id, row);
        Ok(Fenced::Applied)
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let Some(mut row) = self.held(id, token) else { return Ok(Fenced::Lost) };
        self.pause_if("completion reads then writes").await;
        let retention = if self.has("retention in the wrong unit") { retention / 1000 } else { retention };
        if row.response.is_some() && self.has("repeated completion is lost") {
            return Ok(Fenced::Lost);
        }
        if row.response.is_none() || self.has("repeated completion writes") {
            row.response = Some(response.clone());
            row.steps = None;
            row.retention = retention;
            if !self.has("completion keeps expiry") {
                row.expires_at = self.after(self.start.elapsed(), retention);
            }
            if let (true, Some(mut parsed)) = (self.has("reencodes text"), response.to_response()) {
                *parsed.body_mut() = String::from_utf8_lossy(parsed.body()).into_owned().into();
                row.response = Some(StoredResponse::of(&parsed));
            }
            self.put(id, row);
        }
        Ok(Fenced::Applied)
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        match self.held(id, token) {
            Some(row) if row.response.is_none() || self.has("completion is not the end") => {
                self.pause_if("release reads then deletes").await;
                self.rows.lock().unwrap().remove(&self.name(id));
                Ok(Fenced::Applied)
            }
            _ => Ok(Fenced::Lost),
        }
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        if self.has("lookup restarts the retention")
            && let Some(row) = self.row(id).filter(|row| row.response.is_some())
        {
            self.put(id, Row { expires_at: self.after(self.start.elapsed(), row.retention), ..row });
        }
        Ok(self.row(id).map(|row| self.read(&row)))
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        let is_over = |row: &Row| row.expires_at <= self.start.elapsed() || self.has("purges everything");
        let limit = if self.has("purges without limit") { usize::MAX } else { limit };
        let over: Vec<_> = {
            let rows = self.rows.lock().unwrap();
            rows.iter().filter(|(_, row)| is_over(row)).map(|(name, _)| name.clone()).take(limit).collect()
        };
        self.pause_if("purge selects then deletes").await;
        let may_delete = |row: &Row| is_over(row) || self.has("purge selects then deletes");
        self.rows.lock().unwrap().retain(|name, row| !(over.contains(name) && may_delete(row)));
        Ok(over.len())
    }
}
