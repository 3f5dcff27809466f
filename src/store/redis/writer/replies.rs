//! Turns the server's reply to a write into the write's result.
//!
//! Each write concerns a *record*, the Redis string of one idempotency key. A *claim* creates the record with the
//! random *token* of its request, and a *completion* stores the response in it. A write after the claim applies only
//! if the record still has that token, and reports the outcome as [`Fenced`].
//!
//! The [`Writer`] first tries a cheap `SET` where it can, so a reply may come from `SET` or from a script. Three things
//! can follow from a reply, besides the result:
//!
//! * If the `SET` was not enough, the result is an error with [`Retry::Resend`]. The write is then sent once more, as a
//!   Lua script.
//! * If too few replicas have confirmed a successful write, it fails, because a failover could lose it. A release is
//!   exempt. Each parameter `replicas` is the number that have confirmed it.
//! * The writer's cache learns of a new record, which it can later complete with `SET … IFEQ`, and of whether the
//!   server supports that option.

use redis::{ErrorKind, RedisError, RedisResult, ServerErrorKind, Value};

use super::{Wait, Writer};
use crate::store::{
    Claim, Claimed, Fenced, StoreError,
    batch::{Call, Write, WriteResult, Written},
    diagnosed,
    error::Retry,
    redis::{RedisConnection, adapter::store_error, record, scripts},
};

impl<C: RedisConnection> Writer<C> {
    /// Converts the server's reply to a call into the call's result.
    pub(super) fn handle_reply(&self, call: &Call, reply: RedisResult<Value>, replicas: u32) -> WriteResult {
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) => return Err(self.handle_error(call, error)),
        };

        match &call.write {
            Write::Claim(claim) => self.handle_claim_reply(call, claim, reply, replicas).map(Written::Claimed),
            Write::Renew { .. } => self.fenced_result(&reply, replicas).map(Written::Fenced),
            Write::Complete { .. } => self.handle_completion_reply(&reply, replicas).map(Written::Fenced),
            // A release needs no replicas. If a failover undoes it, retries only wait until the owner's time runs out.
            Write::Release(_) => scripts::parse_fenced(&reply).map(Written::Fenced),
        }
    }

    /// Converts the server's error for a call, and asks for a resend if a script's full text may succeed instead.
    fn handle_error(&self, call: &Call, error: RedisError) -> StoreError {
        // The server did nothing, because a restart, a flush or a failover has emptied its script cache.
        if error.kind() == ErrorKind::Server(ServerErrorKind::NoScript) {
            return store_error(error).with_retry(Retry::Resend);
        }

        match &call.write {
            // A server that is out of memory rejects `SET` even if the record exists. The script can still return it.
            Write::Claim(claim) if self.is_sent_as_set(call, claim) && error.code() == Some("OOM") => needs_script(),
            // `ERR` means that the server or a proxy may lack `IFEQ`. The server may also be out of memory. The general
            // script works in both cases.
            Write::Complete { .. } => {
                if error.code() == Some("ERR") {
                    self.claim_cache.suspend_ifeq();
                }
                store_error(error).with_retry(Retry::Resend)
            }
            _ => store_error(error),
        }
    }

    /// Reads the reply to a claim, and caches the claim if it has created its record.
    fn handle_claim_reply(
        &self,
        call: &Call,
        claim: &Claim,
        reply: Value,
        replicas: u32,
    ) -> Result<Claimed, StoreError> {
        match reply {
            // `SET` has found no record, and has created it.
            Value::Nil => {
                self.claim_cache.insert(claim);
                Ok(Claimed::Acquired { attempt: 1 })
            }
            // The script has created the record, or taken it over.
            Value::Int(attempt) => {
                let attempt = u32::try_from(attempt).map_err(StoreError::unavailable)?;
                if attempt == 1 {
                    self.claim_cache.insert(claim);
                }
                self.ensure_replicated(replicas)?;
                Ok(Claimed::Acquired { attempt })
            }
            // `SET` has found an unfinished record. Whether its owner is still alive follows from the key's TTL, which
            // only the script returns.
            Value::BulkString(text) if self.is_sent_as_set(call, claim) && record::is_started(&text) => {
                Err(needs_script())
            }
            existing => {
                let record = record::parse(existing)?;
                // If the record has this claim's own token, an earlier try has written it, and the reply was lost. The
                // caller will then run the handler, so the replicas must have the record, as for a new one.
                if record.token == claim.token {
                    self.ensure_replicated(replicas)?;
                }
                Ok(Claimed::Existing(record))
            }
        }
    }

    /// Reads the reply to any of the commands that complete a record.
    fn handle_completion_reply(&self, reply: &Value, replicas: u32) -> Result<Fenced, StoreError> {
        match reply {
            // `SET … IFEQ` has replaced the record.
            Value::Okay => {
                self.claim_cache.enable_ifeq();
                self.ensure_replicated(replicas)?;
                Ok(Fenced::Applied)
            }
            // The record's text is not that of the cached claim, but the record may still have this fencing token.
            Value::Nil => Err(needs_script()),
            _ => self.fenced_result(reply, replicas),
        }
    }

    /// Reads the reply of a script that checks the fencing token. A write that was applied has to be replicated.
    pub(super) fn fenced_result(&self, reply: &Value, replicas: u32) -> Result<Fenced, StoreError> {
        let fenced = scripts::parse_fenced(reply)?;
        if fenced == Fenced::Applied {
            self.ensure_replicated(replicas)?;
        }
        Ok(fenced)
    }

    /// Fails if fewer replicas have confirmed a write than the store waits for.
    fn ensure_replicated(&self, replicas: u32) -> Result<(), StoreError> {
        if let Some(Wait { replicas: wanted, timeout }) = self.wait
            && replicas < wanted
        {
            let message = format!("{replicas} of {wanted} replicas confirmed the write within {timeout:?}");
            return Err(StoreError::unavailable(diagnosed(message)));
        }
        Ok(())
    }
}

/// Returns the error that makes the batcher resend a call, which then uses the general script for its write.
fn needs_script() -> StoreError {
    StoreError::unavailable("the write needs a script").with_retry(Retry::Resend)
}
