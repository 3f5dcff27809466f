//! Checks that the service could decrypt what the CLI writes.

use tower_idempotency::{
    Scope, StoredResponse,
    store::{Filter, Inspect, RecordId, State, StoreError},
};

use crate::{failure::Failure, outcome::sample, output::print_error, store::Backend};

const WRONG_FIRST: &str = "the first key of --encryption-key or IDEMPOTENCY_ENCRYPTION_KEYS cannot decrypt the \
    service's data, so the service may be unable to read what this command writes; put the service's current key first, \
    or its previous key during a rotation";
#[cfg(not(feature = "encryption"))]
const NO_KEY: &str = "the service encrypts its responses; install the CLI again with the feature `encryption`";
#[cfg(feature = "encryption")]
const NO_KEY: &str = "the service encrypts its responses and cannot read a plain one; set IDEMPOTENCY_ENCRYPTION_KEYS \
    or add --encryption-key";
const NEEDLESS_KEY: &str = "the service does not encrypt its responses and cannot read an encrypted one; unset \
    IDEMPOTENCY_ENCRYPTION_KEYS and omit --encryption-key";
pub(crate) const PLAIN_RECORD: &str = "this record is not encrypted, so its service may be unable to read an encrypted \
    one; unset IDEMPOTENCY_ENCRYPTION_KEYS, or add --encryption-key if that service encrypts by now";

/// Returns whether the variable would encrypt a plain record in a scope that shows no encryption. Other scopes prove
/// nothing, because a job or a webhook without an `EncryptedStore` may share the table.
pub(crate) async fn would_seal_plain(backend: &Backend, id: &RecordId) -> Result<bool, Failure> {
    if !backend.uses_variable {
        return Ok(false);
    }
    let mut stored = contents(backend.as_stored(), id).await?;
    if sealed(&stored) == 0 {
        let in_scope = sample(backend.as_stored(), Filter::new().scope(id.scope().clone()), 1).await?;
        stored.extend(in_scope.into_iter().map(|(_, response)| response));
    }
    Ok(!stored.is_empty() && sealed(&stored) == 0)
}

/// Fails if only one of the CLI and the service encrypts, or if their keys differ. While the service turns encryption
/// on or rotates its keys, the store has several kinds of responses.
///
/// The record of `key` usually shows how the service encrypts. If it does not, this samples the responses in the scope,
/// and then those in other scopes. For a single key, each sample is one page, so the cost does not grow with the store.
pub(crate) async fn check_encryption(backend: &Backend, scope: &Scope, key: Option<&RecordId>) -> Result<(), Failure> {
    let own = match key {
        Some(id) if would_seal_plain(backend, id).await? => return usage(PLAIN_RECORD),
        Some(id) => contents(backend.as_stored(), id).await?,
        None => Vec::new(),
    };
    let fits_own = match (&backend.with_first_key, key) {
        (Some(first), Some(id)) if sealed(&own) > 0 => match contents(first, id).await {
            Ok(opened) => sealed(&opened) < sealed(&own),
            Err(error) if error.is_damaged() => false,
            Err(error) => return Err(error.into()),
        },
        (Some(_), _) => false,
        (None, _) => !own.is_empty() && sealed(&own) == 0,
    };
    if fits_own {
        return Ok(());
    }
    let pages = if key.is_some() { 1 } else { usize::MAX };
    let mut stored = sample(backend.as_stored(), Filter::new().scope(scope.clone()), pages).await?;
    // After a rotation, only other scopes may have a response with the new key.
    if stored.is_empty() || stored.iter().any(|(_, response)| response.is_sealed()) {
        stored.extend(sample(backend.as_stored(), Filter::new(), pages).await?);
    }
    let own = if stored.is_empty() { own } else { Vec::new() };
    let is_sealed = stored.iter().map(|(_, response)| response).chain(&own).any(StoredResponse::is_sealed);
    let first = match (&backend.with_first_key, is_sealed) {
        (Some(first), true) => first,
        (None, true) => return usage(NO_KEY),
        (None, false) => return Ok(()),
        (Some(_), false) if stored.is_empty() && own.is_empty() => {
            if key.is_some() {
                print_error("warning: the store has no data to verify that the service uses this encryption key");
            }
            return Ok(());
        }
        (Some(_), false) => return usage(NEEDLESS_KEY),
    };
    if stored.is_empty() {
        return usage(WRONG_FIRST);
    }
    let mut outcome = Ok(());
    for (id, _) in stored.iter().filter(|(_, response)| response.is_sealed()) {
        match first.lookup(id).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => {}
            Err(error) if error.is_damaged() && backend.store.lookup(id).await.is_ok() => outcome = usage(WRONG_FIRST),
            Err(error) => outcome = Err(error.into()),
        }
    }
    outcome
}

/// Returns whether this record, or else one response in its scope, is encrypted although the CLI does not encrypt, or
/// the reverse.
pub(crate) async fn looks_different(backend: &Backend, id: &RecordId) -> Result<bool, Failure> {
    const NEIGHBOURS: usize = 16;
    let store = backend.as_stored();
    let mut stored = contents(store, id).await?;
    if stored.is_empty() {
        let page = store.list(&Filter::new().scope(id.scope().clone()).completed(), None, NEIGHBOURS).await?;
        if let Some(other) = page.records.into_iter().next() {
            stored = contents(store, &RecordId::new(id.scope().clone(), other.key)).await?;
        }
    }
    Ok(stored.iter().any(|one| one.is_sealed() != backend.with_first_key.is_some()))
}

/// Returns the response of a record, or else its steps and receipts.
async fn contents(store: &dyn Inspect, id: &RecordId) -> Result<Vec<StoredResponse>, StoreError> {
    let Some(record) = store.lookup(id).await? else { return Ok(Vec::new()) };
    if let State::Completed(response) = record.state {
        return Ok(vec![response]);
    }
    let receipts = if store.keeps_receipts().await? { store.receipts(id, record.token).await? } else { None };
    Ok(record.steps.into_iter().chain(receipts.into_iter().flatten()).collect())
}

fn sealed(all: &[StoredResponse]) -> usize {
    all.iter().filter(|one| one.is_sealed()).count()
}

fn usage(message: &str) -> Result<(), Failure> {
    Err(Failure::Usage(message.to_owned()))
}
