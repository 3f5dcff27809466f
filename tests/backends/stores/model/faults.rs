//! Generates the faults of a round, injects them into a SQL server and its network, and sees which were reached.

use std::{any::Any, collections::BTreeSet, sync::Arc, time::Duration};

use fastrand::Rng;
use support::{
    calls::until,
    proxy::{Message, Proxy},
    sql::{Kind, SqlPool},
};
use tokio::time::sleep;
use tower_idempotency::store::RecordId;

use super::bookings::FILLER;

/// The limits of a batch.
pub(super) const BATCH_CALLS: usize = 256;
pub(super) const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Faults {
    logins: Option<Logins>,
    network: Option<Network>,
    pub(super) has_locks: bool,
    /// How long the faults continue after the stores have met them.
    linger: Duration,
}

#[derive(Debug, Clone, Copy)]
enum Logins {
    Limited(u32),
    Denied,
}

#[derive(Debug, Clone, Copy)]
enum Network {
    LostReplies(usize),
    HalfMessages(usize),
    LostRecordReplies,
    LostCommitReplies,
    LostLargeReceiptReplies,
}

/// What a round has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    BatchFullOfCalls,
    BatchFullOfBytes,
    ValueLargerThanBatch,
    LargeReceipt,
    LargeResponseInTransaction,
    ConnectionLimit,
    DeniedLogin,
    LockTimeout,
    BrokenConnection,
}

impl Faults {
    pub(super) fn generate(random: &mut Rng) -> Self {
        let all = Self::all(random);
        let limit = Logins::Limited(random.u32(1..9));
        let logins = random.choice([None, Some(limit), Some(Logins::Denied)]).unwrap();
        let networks = [
            None,
            all.network,
            Some(Network::HalfMessages(random.usize(1..6))),
            Some(Network::LostCommitReplies),
            Some(Network::LostLargeReceiptReplies),
        ];
        Self { logins, network: random.choice(networks).unwrap(), has_locks: random.u8(..4) == 0, ..all }
    }

    /// Returns a fault of each kind, all of which a batch will meet.
    pub(super) fn all(random: &mut Rng) -> Self {
        let networks = [Network::LostReplies(random.usize(3..9)), Network::LostRecordReplies];
        let linger = Duration::from_millis(random.u64(..300));
        Self { logins: Some(Logins::Limited(1)), network: random.choice(networks), has_locks: true, linger }
    }
}

/// The way from the stores to their server.
pub(super) struct Link {
    pub(super) admin: Arc<dyn SqlPool>,
    pub(super) proxy: Proxy,
    pub(super) user: String,
}

impl Link {
    /// Refuses logins, and returns the transaction that locks the records.
    pub(super) async fn prepare(&self, faults: &Faults, to_lock: &[RecordId]) -> Option<Box<dyn Any + Send>> {
        match faults.logins {
            Some(Logins::Limited(limit)) => self.limit(limit).await,
            Some(Logins::Denied) => self.alter_user(self.either("account lock", "nologin")).await,
            None => {}
        }
        let lock = |id: &RecordId| {
            let record = format!("scope = '{}' and idempotency_key = '{}'", id.scope().as_str(), id.key().as_str());
            format!("select 1 from idempotency_keys where {record} for update;")
        };
        let locks = String::from_iter(to_lock.iter().map(lock));
        if faults.has_locks && !locks.is_empty() { Some(self.admin.hold(&locks).await) } else { None }
    }

    /// Breaks connections while the calls run, and returns some time after the stores have met each fault.
    pub(super) async fn disturb(&self, faults: &Faults) {
        // Otherwise no connection might be left that could meet a lock.
        until_met(|| !faults.has_locks || self.errors().contains(&Event::LockTimeout)).await;
        let broken = self.proxy.broken();
        match faults.network {
            Some(Network::LostReplies(times)) => self.proxy.lose_answers(times),
            Some(Network::HalfMessages(times)) => self.proxy.cut_messages_in_half(times),
            Some(Network::LostRecordReplies) => self.proxy.lose_answers_to(Some(self.key_prefix().as_bytes())),
            Some(Network::LostCommitReplies) => {
                // Only the transactions of handlers end with these words.
                let commit = self.either("set session transaction read write", "COMMIT and chain");
                self.proxy.lose_answers_to(Some(commit.as_bytes()));
            }
            // This is the filler of a large result, in hexadecimal.
            Some(Network::LostLargeReceiptReplies) => self.proxy.lose_answers_to(Some(b"7272727272727272")),
            None => {}
        }
        until_met(|| faults.network.is_none() || self.proxy.broken() > broken).await;
        until_met(|| faults.logins.is_none() || self.errors().iter().any(|it| *it != Event::LockTimeout)).await;
        sleep(faults.linger).await;
    }

    pub(super) async fn heal(&self) {
        self.proxy.heal();
        // MySQL counts only the connections of a user who has a limit.
        self.limit(100).await;
        self.alter_user(self.either("account unlock", "login")).await;
    }

    /// Ends the stores' sessions, because the server may still be running a statement whose connection has broken.
    pub(super) async fn end_sessions(&self) {
        let of =
            self.either("id from information_schema.processlist where user", "pid from pg_stat_activity where usename");
        let sessions = async || self.admin.column(&format!("select {of} = '{}'", self.user), 0).await;
        let old = sessions().await;
        self.proxy.cut();
        until("the sessions have ended", async || sessions().await.iter().all(|id| !old.contains(id)).then_some(()))
            .await;
    }

    /// Returns the errors that the server has sent since the proxy began to record.
    pub(super) fn errors(&self) -> BTreeSet<Event> {
        let errors = [
            (Event::ConnectionLimit, self.either("max_user_connections", "too many connections")),
            (Event::DeniedLogin, self.either("is locked", "not permitted to log in")),
            (Event::LockTimeout, self.either("Lock wait timeout", "lock timeout")),
        ];
        errors.into_iter().filter(|(_, text)| self.proxy.has_seen_error(text)).map(|(event, _)| event).collect()
    }

    /// Returns the size limits that the stores' messages have reached.
    pub(super) fn sizes(&self, messages: &[Message]) -> BTreeSet<Event> {
        let mut events = BTreeSet::new();
        let mut note = |event, has_happened: bool| events.extend(has_happened.then_some(event));
        for Message { bytes, .. } in messages.iter().filter(|it| !it.is_reply && it.bytes.len() > 8 << 10) {
            let text = String::from_utf8_lossy(bytes);
            let keys = text.matches(self.key_prefix()).count();
            note(Event::BatchFullOfCalls, keys == BATCH_CALLS);
            note(Event::BatchFullOfBytes, keys > 1 && bytes.len() > BATCH_BYTES * 9 / 10);
            note(Event::ValueLargerThanBatch, keys == 1 && bytes.len() > BATCH_BYTES);
            // The message is `COM_STMT_EXECUTE` or `Bind`.
            let is_bound = self.either(bytes[4] == 0x17, bytes[0] == b'B');
            note(Event::LargeReceipt, is_bound && keys == 0 && text.contains(&hex::encode(FILLER)));
        }
        events
    }

    /// Returns how each generated key starts in a message. MySQL gets its values in hexadecimal.
    fn key_prefix(&self) -> &'static str {
        self.either("x'6b65792d", "key-")
    }

    async fn limit(&self, connections: u32) {
        self.alter_user(&format!("{} {connections}", self.either("with max_user_connections", "connection limit")))
            .await;
    }

    async fn alter_user(&self, change: &str) {
        self.admin.run(&format!("alter user {} {change}", self.user)).await;
    }

    pub(super) fn either<T>(&self, mysql: T, postgres: T) -> T {
        if self.admin.kind() == Kind::MySql { mysql } else { postgres }
    }
}

async fn until_met(is_met: impl Fn() -> bool) {
    until("the stores meet a fault", async || is_met().then_some(())).await;
}
