//! The records through which an operator's `forget` finds the [copies](super::copies) of a nested result.
//!
//! A copy's key is a hash that includes the outer key, so `forget` cannot derive it from the nested key. Each copy
//! therefore has a *link*: a record whose key derives from the nested key alone, and whose
//! [fencing token](../../../ARCHITECTURE.md#glossary) is the copy's hash. Unlike a header of the result, a link
//! survives `erase`, is readable without the encryption key, and also serves a result that other work has stored.
//!
//! Several outer keys can have a copy of the same result, so a nested key has a few numbered *slots* for links.

use futures_util::future::try_join_all;
use uuid::Uuid;

use crate::{
    fingerprint::Digest,
    key::IdempotencyKey,
    run::state::engine::Engine,
    store::{RecordId, StoreError, Token},
};

/// The fencing token of every copy. No work runs under the claim of a copy, so they can all share one token, and any
/// attempt can finish an interrupted write.
pub(super) const COPY_TOKEN: Uuid = Uuid::from_u128(0x636f_7079_0000_4000_8000_0000_0000_0000);

/// The number of hexadecimal digits of the hash in the key of a copy or a link. That many digits fill a fencing token.
pub(super) const HASH_DIGITS: usize = 32;

/// How many unfinished outer keys can link their copies to one nested key. `forget` reads that many records.
const LINK_SLOTS: usize = 8;

/// Returns the ID of the copy with this hash. Its key is `~nested:HASH`.
pub(super) fn copy_id(nested: &RecordId, hash: &Uuid) -> RecordId {
    internal_id(nested, &hash.simple().to_string())
}

/// Returns the ID for each slot of a nested key's links. Their keys are `~nested:HASH:SLOT`.
pub(super) fn link_ids(nested: &RecordId) -> impl Iterator<Item = RecordId> {
    let hash = Digest::of(nested.key().as_str().as_bytes()).digits(HASH_DIGITS);
    (0..LINK_SLOTS).map(move |slot| internal_id(nested, &format!("{hash}:{slot}")))
}

/// Returns the ID of a copy or a link, which is in the scope of its nested key.
fn internal_id(nested: &RecordId, suffix: &str) -> RecordId {
    let key = IdempotencyKey::new(&format!("~nested:{suffix}")).expect("it is short and printable");
    RecordId::new(nested.scope().clone(), key)
}

impl Engine {
    /// Removes the copies of a key's result, and their links.
    pub(in crate::run) async fn forget_copies(&self, nested: &RecordId) -> Result<(), StoreError> {
        let removals = link_ids(nested).map(|link| self.forget_linked_copy(nested, link));
        try_join_all(removals).await?;
        Ok(())
    }

    /// Removes a link and the copy that it points to, if the link exists.
    async fn forget_linked_copy(&self, nested: &RecordId, link: RecordId) -> Result<(), StoreError> {
        let link_token = match self.look_up(&link).await {
            Ok(Some(record)) => record.token,
            Ok(None) => return Ok(()),
            // If the link's encryption key is gone, nothing can read its copy either.
            Err(error) if error.is_damaged() => return Ok(()),
            Err(error) => return Err(error),
        };

        // The link is removed last, so that a repeat of a failed command still finds the copy.
        let copy = copy_id(nested, link_token.as_uuid());
        let _ = self.with_timeout("release", self.store.forget(&copy, Token::from_uuid(COPY_TOKEN))).await?;
        let _ = self.with_timeout("release", self.store.forget(&link, link_token)).await?;
        Ok(())
    }
}
