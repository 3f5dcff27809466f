//! Caches this process's claims, so that completing them needs a cheap script or none.
//!
//! `SET … IFEQ` replaces a record only if the record still has the expected text. A new claim determines that text, and
//! the server has the same text until the next write. If the text differs, the server replaces nothing, and the store
//! falls back to the script. So a stale or missing entry costs a round trip or a script, but never changes the result.

use std::{
    collections::HashMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use crate::store::{Claim, Token};

/// The number of claims at which the cache is cleared. Claims that end without a write stay cached until then.
const MAX_CLAIMS: usize = 16_384;

/// How many completions use the script after a server has rejected `IFEQ`. The next completion tries `IFEQ` again,
/// because a failover may have led to a newer server.
const PROBE_INTERVAL: u32 = 1000;

/// The claims that created a record which has not been written to since.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claims: Mutex<HashMap<Token, Claim>>,
    /// How many completions use the script before one tries `IFEQ`. 0 means that the server supports it.
    scripts: AtomicU32,
}

impl Claims {
    // A panic cannot leave the map in an inconsistent state.
    fn claims(&self) -> MutexGuard<'_, HashMap<Token, Claim>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches a claim that created its record.
    pub(super) fn add(&self, claim: &Claim) {
        let mut claims = self.claims();
        if claims.len() >= MAX_CLAIMS {
            claims.clear();
        }
        claims.insert(claim.token, claim.clone());
    }

    /// Removes a claim, because its record is being written to. Returns the claim if it was cached.
    pub(super) fn take(&self, token: Token) -> Option<Claim> {
        self.claims().remove(&token)
    }

    /// Returns whether the next completion may use `IFEQ`.
    pub(super) fn may_use_ifeq(&self) -> bool {
        let scripts = self.scripts.load(Relaxed);
        if scripts > 0 {
            self.scripts.store(if scripts == 1 { PROBE_INTERVAL } else { scripts - 1 }, Relaxed);
        }
        scripts <= 1
    }

    /// Records whether the server supports `IFEQ`.
    pub(super) fn set_ifeq_supported(&self, is_supported: bool) {
        self.scripts.store(if is_supported { 0 } else { PROBE_INTERVAL }, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_refusal_one_completion_of_a_thousand_tries_again() {
        let claims = Claims::default();
        assert!(claims.may_use_ifeq() && claims.may_use_ifeq());
        claims.set_ifeq_supported(false);
        for _ in 0..2 {
            let tries = (0..PROBE_INTERVAL).filter(|_| claims.may_use_ifeq()).count();
            assert_eq!(tries, 1);
        }
        claims.set_ifeq_supported(true);
        assert!(claims.may_use_ifeq() && claims.may_use_ifeq());
    }

    #[test]
    fn claims_that_end_without_a_write_do_not_pile_up() {
        let claims = Claims::default();
        let lease = crate::store::Lease { term: Default::default(), unsettled: Default::default() };
        for _ in 0..=MAX_CLAIMS {
            claims.add(&Claim::new(Token::random(), crate::Fingerprint::from_bytes([0; 32]), lease));
        }
        assert_eq!(claims.claims().len(), 1);
    }
}
