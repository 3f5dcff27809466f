//! The records that tell an operator's command about the [copies](super::copies) of nested results.
//!
//! A copy's key is a hash that includes the outer key, so `forget` cannot derive it from the nested key. Each copy
//! therefore has a *link*, a record whose key derives from the nested key alone, and whose fencing token is the copy's
//! hash. Unlike a header of the result, a link survives `erase`, is readable without the encryption key, and also
//! serves a result that other work has stored.

use futures_util::future::try_join_all;
use uuid::Uuid;

use crate::{
    fingerprint::Digest,
    key::IdempotencyKey,
    run::state::engine::Engine,
    store::{RecordId, StoreError, Token},
};

/// No work runs under the claim of a copy, so they all share one fencing token. Any attempt can then finish an
/// interrupted write.
pub(super) const SHARED_TOKEN: Uuid = Uuid::from_u128(0x636f_7079_0000_4000_8000_0000_0000_0000);

/// How many unfinished outer keys can link their copies to one nested key. `forget` reads that many records.
const MOST_LINKS: usize = 8;

/// Returns the ID of the copy with this hash.
pub(super) fn copy_id(nested: &RecordId, hash: &Uuid) -> RecordId {
    next_to(nested, &hash.simple().to_string())
}

/// Returns the IDs that the links of a nested key can have.
pub(super) fn link_ids(nested: &RecordId) -> impl Iterator<Item = RecordId> {
    let hash = Digest::of(nested.key().as_str().as_bytes()).digits(32);
    (0..MOST_LINKS).map(move |slot| next_to(nested, &format!("{hash}:{slot}")))
}

fn next_to(id: &RecordId, name: &str) -> RecordId {
    let key = IdempotencyKey::new(&format!("~nested:{name}")).expect("it is short and printable");
    RecordId::new(id.scope().clone(), key)
}

impl Engine {
    /// Removes the copies of a key's result, and their links.
    pub(in crate::run) async fn forget_copies(&self, id: &RecordId) -> Result<(), StoreError> {
        let forget = async |link| {
            let token = match self.look_up(&link).await {
                Ok(Some(record)) => record.token,
                // If the link's encryption key is gone, nothing can read its copy either.
                Err(error) if !error.is_damaged() => return Err(error),
                Ok(None) | Err(_) => return Ok(()),
            };
            let copy = copy_id(id, token.as_uuid());
            let _ = self.with_timeout("release", self.store.forget(&copy, Token::from_uuid(SHARED_TOKEN))).await?;
            self.with_timeout("release", self.store.forget(&link, token)).await.map(drop)
        };
        try_join_all(link_ids(id).map(forget)).await.map(drop)
    }
}
