//! Remembers what this process has written for each new idempotency key, which makes it cheaper to store the response.
//!
//! A request first *claims* its key: it creates a Redis string with its own random *token*. Later it *completes* the
//! key: it replaces that string with the response, but only if it is still the owner. In general, that takes a Lua
//! script that parses the string.
//!
//! But most strings are not touched in between, so their exact text follows from the [`Claim`]. With that text, one
//! `SET key new IFEQ old` is enough. If the text differs after all, the server changes nothing, and the
//! [writer](super::writer) falls back to the general script. So a stale or missing entry costs time, but never changes
//! a result.
//!
//! Older servers lack `IFEQ`, and get a short script that does the same. The cache also tracks which of the two to use.

use std::{
    collections::HashMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use crate::store::{Claim, Token};

/// The number of claims at which the cache is emptied. Without a limit, requests that end without a further write would
/// leave their entries forever.
const MAX_CLAIMS: usize = 16_384;

/// After a server has rejected `IFEQ`, one of this many completions tries it again, because a failover may have led to
/// a newer server.
const PROBE_INTERVAL: u32 = 1000;

/// The claims whose new record has not been written to since, and whether the server supports `IFEQ`.
#[derive(Debug, Default)]
pub(super) struct ClaimCache {
    claims: Mutex<HashMap<Token, Claim>>,
    /// Decides whether the next completion uses `IFEQ`:
    ///
    /// * 0: yes, because the server has not rejected it.
    /// * 1: yes, as a *probe* of a server that has rejected it. The countdown then starts again.
    /// * More: no, and the countdown goes down by one.
    ///
    /// Concurrent updates may overwrite each other. That only changes which of two correct commands is tried first, so
    /// `Relaxed` loads and stores are enough.
    probe_countdown: AtomicU32,
}

/// The command that completes the record of a cached claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CompleteWith {
    /// `SET … IFEQ`, which needs Redis 8.4 or Valkey 8.1.
    Ifeq,
    /// The script that emulates `SET … IFEQ`.
    Script,
}

impl ClaimCache {
    /// Caches a claim that has created its record.
    pub(super) fn insert(&self, claim: &Claim) {
        let mut claims = self.lock_claims();
        if claims.len() >= MAX_CLAIMS {
            claims.clear();
        }
        claims.insert(claim.token, claim.clone());
    }

    /// Removes a claim, because its record is being written to. Returns the claim if it was cached.
    pub(super) fn remove(&self, token: Token) -> Option<Claim> {
        self.lock_claims().remove(&token)
    }

    /// Chooses the command for a completion, and counts that completion towards the next try of `IFEQ`.
    pub(super) fn choose_and_count_completion(&self) -> CompleteWith {
        match self.probe_countdown.load(Relaxed) {
            0 => CompleteWith::Ifeq,
            // This completion is the probe. The others keep using the script until the server has accepted it.
            1 => {
                self.probe_countdown.store(PROBE_INTERVAL, Relaxed);
                CompleteWith::Ifeq
            }
            countdown => {
                self.probe_countdown.store(countdown - 1, Relaxed);
                CompleteWith::Script
            }
        }
    }

    /// Makes all further completions use `IFEQ`.
    pub(super) fn enable_ifeq(&self) {
        self.probe_countdown.store(0, Relaxed);
    }

    /// Makes completions use the script until the next probe.
    pub(super) fn suspend_ifeq(&self) {
        self.probe_countdown.store(PROBE_INTERVAL, Relaxed);
    }

    fn lock_claims(&self) -> MutexGuard<'_, HashMap<Token, Claim>> {
        // A panic cannot leave the map in an inconsistent state.
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_refusal_one_completion_of_a_thousand_tries_again() {
        let claims = ClaimCache::default();
        assert_eq!(claims.choose_and_count_completion(), CompleteWith::Ifeq);
        assert_eq!(claims.choose_and_count_completion(), CompleteWith::Ifeq);

        claims.suspend_ifeq();
        for _ in 0..2 {
            let mut tries = 0;
            for _ in 0..PROBE_INTERVAL {
                if claims.choose_and_count_completion() == CompleteWith::Ifeq {
                    tries += 1;
                }
            }
            assert_eq!(tries, 1);
        }

        claims.enable_ifeq();
        assert_eq!(claims.choose_and_count_completion(), CompleteWith::Ifeq);
        assert_eq!(claims.choose_and_count_completion(), CompleteWith::Ifeq);
    }

    #[test]
    fn claims_that_end_without_a_write_do_not_pile_up() {
        let claims = ClaimCache::default();
        let lease = crate::store::Lease { term: Default::default(), unsettled: Default::default() };
        for _ in 0..=MAX_CLAIMS {
            claims.insert(&Claim::new(Token::random(), crate::Fingerprint::from_bytes([0; 32]), lease));
        }
        assert_eq!(claims.lock_claims().len(), 1);
    }
}
