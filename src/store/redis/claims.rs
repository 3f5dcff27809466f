//! Remembers the claims of this process, so that their completions need no script, or a cheap one.
//!
//! `SET … IFEQ` replaces a record only if its text is still the expected one. A new claim tells that text, and as long
//! as nothing was written since, it is the text in the server. If it is not, the server replaces nothing, and the script
//! decides. So an entry that is wrong or missing costs a round trip or a script, and never changes the outcome.

use std::{
    collections::HashMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use crate::store::{Claim, Token};

/// The maximum number of claims. Claims that end without a write remain here until then.
const MAX_CLAIMS: usize = 16_384;

/// How many completions use the script after a server refused `IFEQ`. Then one tries again, because the next server after
/// a failover may be a newer one.
const PROBE_INTERVAL: u32 = 1000;

/// The claims of new records that were not written to since.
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

    /// Remembers a claim that created its record.
    pub(super) fn add(&self, claim: &Claim) {
        let mut claims = self.claims();
        if claims.len() >= MAX_CLAIMS {
            claims.clear();
        }
        claims.insert(claim.token, claim.clone());
    }

    /// Forgets a claim, because its record is being written to. Returns it if it is remembered.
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

    /// Remembers whether the server supports `IFEQ`.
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
}
