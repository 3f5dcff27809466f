//! The records through which an operator's `forget` command finds the [copies](super::copies) of a job's result.
//!
//! If a `Once` job (the *nested* key) runs inside a request (the *outer* key), its result is stored a second time, as a
//! *copy*. To let the job run again, `forget` has to remove that copy too. But the copy's key is a hash that includes
//! the outer key, and the operator knows only the nested key. So each copy has a *link*:
//!
//! ```text
//! link    key = ~nested:<hash of the nested key>:<slot>    token = <the copy's hash>
//! copy    key = ~nested:<the copy's hash>                  token = COPY_TOKEN
//! ```
//!
//! Every record has a *token*, a UUID that normally identifies its owner, and that a write has to present. A link uses
//! it as its pointer. A header in the result would not do: `erase` removes it, reading it needs the encryption key, and
//! the result may have been stored by another request.
//!
//! Several outer keys can have a copy of the same result, so a nested key has a few numbered *slots* for links. The
//! formats of the keys and [`COPY_TOKEN`] are stored data. After a change, existing copies would not be found.

use futures_util::future::try_join_all;
use uuid::Uuid;

use crate::{
    fingerprint::Digest,
    key::IdempotencyKey,
    run::state::engine::Engine,
    store::{RecordId, StoreError, Token},
};

/// The token of every copy. No handler runs under it, so all copies can share one, and any attempt can finish an
/// interrupted write.
pub(super) const COPY_TOKEN: Uuid = Uuid::from_u128(0x636f_7079_0000_4000_8000_0000_0000_0000);

/// The number of hexadecimal digits of the hash in the key of a copy or a link. That many digits fill a UUID.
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

        // The link is removed last, so that a repeat of a failed command still finds the copy. A removal that finds its
        // record gone or replaced has nothing to do, so only errors matter. "release" names the call in logs and
        // metrics.
        let copy = copy_id(nested, link_token.as_uuid());
        let _ = self.with_timeout("release", self.store.forget(&copy, Token::from_uuid(COPY_TOKEN))).await?;
        let _ = self.with_timeout("release", self.store.forget(&link, link_token)).await?;
        Ok(())
    }
}
