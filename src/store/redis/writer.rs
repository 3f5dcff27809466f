//! Builds the Redis command for each write, sends it, and waits for replicas if the store is configured to.
//!
//! Each write concerns a *record*, the Redis string of one idempotency key. A *claim* creates the record with the
//! random *token* of its request. A *renewal* extends that request's time, a *completion* stores its response, and a
//! *release* deletes the record. The last three apply only if the record still has the token, and report that as
//! [`Fenced`].
//!
//! Scripts are slower than `SET`, so a write first tries the cheapest command that usually works. If that is not
//! enough, the write fails with [`Retry::Resend`]. The caller, the batcher, then sends it once more, with `is_resent`
//! set:
//!
//! | write      | first try                                 | second try                     |
//! | ---------- | ----------------------------------------- | ------------------------------ |
//! | claim      | `SET … NX GET`, or the script by its hash | the script's full text         |
//! | renewal    | the script by its hash                    | the script's full text         |
//! | completion | `SET … IFEQ`, or a script by its hash     | the general script's full text |
//! | release    | the script's full text                    | none                           |
//!
//! If the store waits for replicas, a `WAIT` follows the writes in the same pipeline, because it covers only the writes
//! of its own connection. On a later connection, it could reach a new primary that never received them. `WAIT` also
//! blocks its connection, so the writer then has one to itself.
//!
//! [`replies`] turns the server's replies into results.

use std::{slice, sync::Arc, time::Duration};

use redis::{Cmd, Pipeline, RedisError, RedisResult, Value};
use tokio::{sync::Mutex, time::timeout};

use super::{
    RedisConnection,
    adapter::store_error,
    claims::{ClaimCache, CompleteWith},
    driver::{is_read_only, quit},
    managed::OnSilence,
    nudge::nudge_while_waiting,
    record,
    scripts::{self, SentAs},
};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Fenced, RecordId, StoreError, Token,
        batch::{Backend, Batching, Call, SendMode, Write, WriteResult},
        diagnosed,
        error::Retry,
        home::Home,
    },
};

mod replies;

/// The timeout of a pipeline, in addition to the wait for replicas.
const PIPELINE_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection and the settings for writes.
#[derive(Debug, Clone)]
pub(super) struct Writer<C> {
    pub(super) connection: C,
    /// The text with which the Redis key of each record starts.
    pub(super) prefix: Arc<str>,
    pub(super) is_cluster: bool,
    /// Set by `wait_for_replicas`.
    pub(super) wait: Option<Wait>,
    /// Selects the Tokio runtime on which the connections are used. That is a dedicated thread if several runtimes
    /// call.
    pub(super) home: Arc<Home>,
    /// The claims whose records are unchanged since this process created them. `SET … IFEQ` needs their exact text.
    claim_cache: Arc<ClaimCache>,
    /// Locked while the connection to a demoted primary is being closed.
    quitting: Arc<Mutex<()>>,
}

/// How many replicas have to confirm a write, and how long they may take.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wait {
    pub(super) replicas: u32,
    pub(super) timeout: Duration,
}

/// The server's replies to writes that were sent together.
struct Replies {
    /// One reply for each write, in the order of the writes.
    values: Vec<RedisResult<Value>>,
    /// How many replicas have confirmed the writes. This is 0 if the store does not wait for replicas.
    replicas: u32,
}

impl<C: RedisConnection> Backend for Writer<C> {
    type Session = C;

    /// Batches writes only if they wait for the replicas of a single server.
    ///
    /// They then share one `WAIT`, which blocks the connection. Without it, a batch would only add latency, because the
    /// connection already pipelines concurrent calls. In a cluster, a slow node would delay the writes to other nodes.
    fn batching(&self) -> Batching {
        if self.is_cluster || self.wait.is_none() { Batching::Off } else { Batching::Mixed }
    }

    fn home(&self) -> Option<&Home> {
        Some(&self.home)
    }

    async fn connect(&self) -> Result<C, StoreError> {
        Ok(self.connection.clone())
    }

    async fn send(&self, connection: &mut C, calls: &[Call], _mode: SendMode) -> Result<Vec<WriteResult>, StoreError> {
        let replies = match calls {
            [] => return Ok(Vec::new()),
            [call] if self.wait.is_none() => self.send_one(connection, call).await?,
            [first, ..] => {
                let commands = calls.iter().map(|call| self.prepare_command(call)).collect();
                // Boxed, so that the future of a single call stays small.
                Box::pin(self.send_pipeline(connection, &first.id, commands, on_silence(calls))).await?
            }
        };
        self.quit_if_demoted(connection, &replies.values).await;

        let Replies { values, replicas } = replies;
        Ok(calls.iter().zip(values).map(|(call, reply)| self.handle_reply(call, reply, replicas)).collect())
    }
}

// Creating a writer, and building commands.
impl<C: RedisConnection> Writer<C> {
    /// Creates a writer for one server, which does not wait for replicas.
    pub(super) fn new(connection: C, prefix: Arc<str>) -> Self {
        Self {
            connection,
            prefix,
            is_cluster: false,
            wait: None,
            home: Arc::default(),
            claim_cache: Arc::default(),
            quitting: Arc::default(),
        }
    }

    /// Returns the command for a call. Any write after a claim also removes that claim from the [`ClaimCache`].
    fn prepare_command(&self, call: &Call) -> Cmd {
        let key = record::redis_key(&self.prefix, &call.id);
        // The first try may have failed because the server has not cached the script.
        let sent_as = if call.is_resent { SentAs::Text } else { SentAs::Hash };

        match &call.write {
            Write::Claim(claim) if self.is_sent_as_set(call, claim) => claim_with_set(&key, claim),
            Write::Claim(claim) => scripts::claim(&key, claim, sent_as),
            Write::Renew { token, lease, steps } => {
                self.claim_cache.remove(*token);
                scripts::renew(&key, *token, *lease, steps.as_ref(), sent_as)
            }
            Write::Complete { token, response, retention } => {
                self.prepare_completion(&key, *token, response, *retention, sent_as)
            }
            Write::Release(token) => {
                self.claim_cache.remove(*token);
                scripts::release(&key, *token)
            }
        }
    }

    /// Returns whether a claim is sent as a `SET`, which is enough if its record is new or completed.
    ///
    /// The script is needed to take over another request's record, and for a TTL of 0, which `SET` rejects. It is also
    /// needed before a `WAIT`, because a `SET` that finds its own earlier write gives `WAIT` nothing to wait for.
    ///
    /// The reply is interpreted by calling this again, so the result must depend on nothing that changes in between.
    fn is_sent_as_set(&self, call: &Call, claim: &Claim) -> bool {
        let is_takeover = claim.replaces.is_some();
        !call.is_resent && !is_takeover && self.wait.is_none() && record::ttl_millis(claim.lease) > 0
    }

    /// Returns the cheapest command that can complete a record.
    fn prepare_completion(
        &self,
        key: &str,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
        sent_as: SentAs,
    ) -> Cmd {
        let ttl_millis = record::millis(retention);

        // The cheaper commands need the record's whole text, which follows from its claim. They cannot delete the
        // record, as a TTL of 0 requires. The claim leaves the cache here, so a second try uses the general script.
        if let Some(claim) = self.claim_cache.remove(token)
            && ttl_millis > 0
        {
            let started_text = record::started_text(&claim);
            return match self.claim_cache.choose_and_count_completion() {
                CompleteWith::Ifeq => complete_with_set(key, &started_text, response, ttl_millis),
                CompleteWith::Script => scripts::complete_if_equal(key, &started_text, response, ttl_millis, sent_as),
            };
        }
        scripts::complete(key, token, response, ttl_millis, sent_as)
    }
}

// Sending commands.
impl<C: RedisConnection> Writer<C> {
    /// Sends one call, and does not wait for replicas.
    async fn send_one(&self, connection: &mut C, call: &Call) -> Result<Replies, StoreError> {
        let command = self.prepare_command(call);
        let sending = on_silence(slice::from_ref(call)).scope(connection.req_packed_command(&command));
        match sending.await {
            Ok(reply) => Ok(Replies { values: vec![reply.extract_error()], replicas: 0 }),
            Err(error) => Err(connection_error(error)),
        }
    }

    /// Sends writes in one pipeline, followed by a `WAIT` if the store waits for replicas.
    ///
    /// `id` is any one of the written records, and only selects the server to [nudge](super::nudge).
    async fn send_pipeline(
        &self,
        connection: &mut C,
        id: &RecordId,
        commands: Vec<Cmd>,
        on_silence: OnSilence,
    ) -> Result<Replies, StoreError> {
        let write_count = commands.len();
        let mut pipeline = Pipeline::with_capacity(write_count + 1);
        // Each write gets its own error, instead of failing the others too.
        pipeline.ignore_errors();
        for command in commands {
            pipeline.add_command(command);
        }

        let mut time_limit = PIPELINE_TIMEOUT;
        if let Some(wait) = self.wait {
            let timeout_millis = u64::try_from(wait.timeout.as_millis()).unwrap_or(u64::MAX);
            pipeline.cmd("WAIT").arg(wait.replicas).arg(timeout_millis);
            time_limit += wait.timeout;
        }

        let round_trip = async {
            if self.wait.is_none() {
                return on_silence.scope(pipeline.query_async(connection)).await;
            }
            let for_nudges = connection.clone();
            let key = record::redis_key(&self.prefix, id);
            let sending = on_silence.scope(pipeline.query_async(connection));
            // Boxed, so that the future of a write without a wait stays small.
            Box::pin(nudge_while_waiting(for_nudges, &key, sending)).await
        };
        let mut values: Vec<RedisResult<Value>> = match timeout(time_limit, round_trip).await {
            Ok(values) => values.map_err(connection_error)?,
            Err(_elapsed) => return Err(StoreError::unavailable(diagnosed("Redis did not reply in time"))),
        };

        let mut replicas = 0;
        if self.wait.is_some()
            && let Some(wait_reply) = values.pop()
        {
            replicas = parse_wait_reply(wait_reply)?;
        }
        // Replies are matched to calls by position, so after a gap, a call would get the reply of another.
        if values.len() != write_count {
            return Err(StoreError::unavailable("some commands got no reply"));
        }
        Ok(Replies { values, replicas })
    }

    /// Sends a script that changes the record `id`, without the batcher. Resends it once if the connection broke.
    pub(super) async fn write_unbatched(&self, id: &RecordId, command: Cmd) -> Result<Fenced, StoreError> {
        let writer = self.clone();
        let mut connection = self.connection.clone();
        let id = id.clone();

        let write = async move {
            let first_try = writer.send_pipeline(&mut connection, &id, vec![command.clone()], OnSilence::Interrupt);
            let mut replies = match first_try.await {
                Err(error) if error.retry() == Retry::Resend => {
                    writer.send_pipeline(&mut connection, &id, vec![command], OnSilence::KeepWaiting).await?
                }
                result => result?,
            };
            writer.quit_if_demoted(&mut connection, &replies.values).await;

            let reply = replies.values.remove(0).map_err(store_error)?;
            writer.fenced_result(&reply, replies.replicas)
        };
        self.home.run(write).await
    }

    /// Closes the connection to a single server if one of its replies shows that it has become a replica.
    ///
    /// That happens after a failover. The next connection resolves the host name again, and so finds the new primary.
    async fn quit_if_demoted(&self, connection: &mut C, replies: &[RedisResult<Value>]) {
        if !self.is_cluster && replies.iter().any(|reply| reply.as_ref().is_err_and(is_read_only)) {
            // One `QUIT` is enough for all calls on the connection, and a second could close the next connection.
            if let Ok(_quitting) = self.quitting.try_lock() {
                Box::pin(quit(connection)).await;
            }
        }
    }
}

/// Returns the `SET` that creates a record if there is none. Its reply is nil in that case, and otherwise the record.
fn claim_with_set(key: &str, claim: &Claim) -> Cmd {
    let mut command = scripts::empty_command(key.len());
    command.arg("SET").arg(key).arg(record::started_text(claim));
    command.arg("NX").arg("GET");
    command.arg("PX").arg(record::ttl_millis(claim.lease));
    command
}

/// Returns the `SET` that completes a record if its text is still `started_text`. Its reply is `OK` or nil.
fn complete_with_set(key: &str, started_text: &str, response: &StoredResponse, ttl_millis: u64) -> Cmd {
    let mut command = scripts::empty_command(key.len() + response.as_encoded().len());
    command.arg("SET").arg(key).arg(record::completed_text(started_text, response));
    command.arg("IFEQ").arg(started_text);
    command.arg("PX").arg(ttl_millis);
    command
}

/// Returns what calls do if their connection stops responding. A resent call has no further try, so it keeps waiting.
fn on_silence(calls: &[Call]) -> OnSilence {
    if calls.iter().any(|call| call.is_resent) { OnSilence::KeepWaiting } else { OnSilence::Interrupt }
}

/// Returns the number of replicas that have confirmed the writes before a `WAIT`.
fn parse_wait_reply(reply: RedisResult<Value>) -> Result<u32, StoreError> {
    match reply {
        Ok(Value::Int(replicas)) => Ok(u32::try_from(replicas).unwrap_or(0)),
        Ok(_) => Err(StoreError::unavailable("WAIT replied with something other than a number")),
        Err(error) => Err(StoreError::unavailable(error)),
    }
}

/// Converts the error of a connection. A call whose connection broke is sent once more.
fn connection_error(error: RedisError) -> StoreError {
    let retry = if error.is_connection_dropped() { Retry::Resend } else { Retry::Never };
    StoreError::unavailable(error).with_retry(retry)
}
