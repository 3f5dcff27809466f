//! Checks that the service will be able to read what the CLI writes to a record.
//!
//! The service cannot read a write if only one of the two encrypts, or if their encryption keys differ. The CLI does
//! not know the service's configuration, so it infers that from the stored data: first from the record itself, then
//! from responses in the same scope, and then from other scopes. While the service turns encryption on or rotates its
//! keys, the store has several kinds of responses, so the CLI's key has to decrypt only one of them.
//!
//! The commands that write a response or a step list call [`check_record`] or [`check_scope`] first.

use tower_idempotency::{
    Scope, StoredResponse,
    store::{Filter, Inspect, RecordId, State, StoreError},
};

use crate::{
    failure::Failure,
    output::print_error,
    records::{self, Sample},
    store::Backend,
};

/// A check for a single record samples only one page, so that its cost does not grow with the store.
const ONE_PAGE: usize = 1;

/// A check for a whole scope reads pages until it has enough samples.
const ALL_PAGES: usize = usize::MAX;

/// The size of the page in which [`looks_different`] looks for another response of the same scope.
const NEIGHBOUR_PAGE_SIZE: usize = 16;

const WRONG_FIRST_KEY: &str = "the first key of --encryption-key or IDEMPOTENCY_ENCRYPTION_KEYS cannot decrypt the \
    service's data, so the service may be unable to read what this command writes; put the service's current key \
    first, or its previous key during a rotation";

#[cfg(not(feature = "encryption"))]
const MISSING_KEY: &str = "the service encrypts its responses; install the CLI again with the feature `encryption`";
#[cfg(feature = "encryption")]
const MISSING_KEY: &str = "the service encrypts its responses and cannot read a plain one; set \
    IDEMPOTENCY_ENCRYPTION_KEYS or add --encryption-key";

const NEEDLESS_KEY: &str = "the service does not encrypt its responses and cannot read an encrypted one; unset \
    IDEMPOTENCY_ENCRYPTION_KEYS and omit --encryption-key";

pub(crate) const PLAIN_RECORD: &str = "this record is not encrypted, so its service may be unable to read an encrypted \
    one; unset IDEMPOTENCY_ENCRYPTION_KEYS, or add --encryption-key if that service encrypts by now";

/// Fails if the service may be unable to read what the CLI writes to the record `id`.
pub(crate) async fn check_record(backend: &Backend, id: &RecordId) -> Result<(), Failure> {
    if would_encrypt_plain_record(backend, id).await? {
        return Err(Failure::usage(PLAIN_RECORD));
    }

    let contents = read_contents(&*backend.without_keys, id).await?;
    if record_matches_cli(backend, id, &contents).await? {
        return Ok(());
    }

    let samples = sample_store(backend, id.scope(), ONE_PAGE).await?;
    if !samples.is_empty() {
        return check_samples(backend, &samples).await;
    }

    // The store has no responses, so the record is the only evidence.
    if !contents.is_empty() {
        return Err(explain_mismatch(backend, &contents));
    }
    if backend.encrypts() {
        print_error("warning: the store has no data to verify that the service uses this encryption key");
    }
    Ok(())
}

/// Fails if the service may be unable to read what the CLI writes to the records of a whole scope.
pub(crate) async fn check_scope(backend: &Backend, scope: &Scope) -> Result<(), Failure> {
    let samples = sample_store(backend, scope, ALL_PAGES).await?;
    if samples.is_empty() {
        return Ok(());
    }
    check_samples(backend, &samples).await
}

/// Returns whether keys from the environment would encrypt a record although it and its scope have only plain data.
///
/// Other scopes prove nothing here, because a job or a webhook without an `EncryptedStore` may share the table.
pub(crate) async fn would_encrypt_plain_record(backend: &Backend, id: &RecordId) -> Result<bool, Failure> {
    if !backend.has_keys_from_env {
        return Ok(false);
    }

    let store = &*backend.without_keys;
    let contents = read_contents(store, id).await?;
    if count_encrypted(&contents) > 0 {
        return Ok(false);
    }

    let samples = records::sample_responses(store, Filter::new().scope(id.scope().clone()), ONE_PAGE).await?;
    let has_data = !contents.is_empty() || !samples.is_empty();
    Ok(has_data && !samples.iter().any(is_encrypted))
}

/// Returns whether a record is encrypted although the CLI does not encrypt, or the reverse.
///
/// This test is much cheaper than [`check_record`]. If the record is empty, one response of its scope stands in for it.
pub(crate) async fn looks_different(backend: &Backend, id: &RecordId) -> Result<bool, Failure> {
    let store = &*backend.without_keys;
    let mut contents = read_contents(store, id).await?;

    if contents.is_empty() {
        let filter = Filter::new().scope(id.scope().clone()).completed();
        let page = store.list(&filter, None, NEIGHBOUR_PAGE_SIZE).await?;
        if let Some(neighbour) = page.records.into_iter().next() {
            contents = read_contents(store, &RecordId::new(id.scope().clone(), neighbour.key)).await?;
        }
    }

    Ok(contents.iter().any(|part| part.is_sealed() != backend.encrypts()))
}

/// Returns whether the stored `contents` of a record prove that the service writes as the CLI does.
async fn record_matches_cli(backend: &Backend, id: &RecordId, contents: &[StoredResponse]) -> Result<bool, Failure> {
    let encrypted = count_encrypted(contents);
    let Some(with_first_key) = backend.with_first_key.as_deref() else {
        return Ok(!contents.is_empty() && encrypted == 0);
    };
    if encrypted == 0 {
        return Ok(false);
    }

    // The service has used the first key if that key decrypts any part of the record. Steps and receipts that it cannot
    // decrypt are returned encrypted.
    match read_contents(with_first_key, id).await {
        Ok(decrypted) => Ok(count_encrypted(&decrypted) < encrypted),
        Err(error) if error.is_damaged() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the failure for a record whose stored `contents` are not written as the CLI would write them.
fn explain_mismatch(backend: &Backend, contents: &[StoredResponse]) -> Failure {
    if !backend.encrypts() {
        Failure::usage(MISSING_KEY)
    } else if count_encrypted(contents) == 0 {
        Failure::usage(NEEDLESS_KEY)
    } else {
        Failure::usage(WRONG_FIRST_KEY)
    }
}

/// Samples the responses of a scope, and also those of the whole store unless the scope has only plain responses.
async fn sample_store(backend: &Backend, scope: &Scope, max_pages: usize) -> Result<Vec<Sample>, Failure> {
    let store = &*backend.without_keys;
    let mut samples = records::sample_responses(store, Filter::new().scope(scope.clone()), max_pages).await?;

    // After a rotation, only other scopes may have a response with the new key.
    if samples.is_empty() || samples.iter().any(is_encrypted) {
        samples.extend(records::sample_responses(store, Filter::new(), max_pages).await?);
    }
    Ok(samples)
}

/// Fails unless the service's responses, of which there is at least one, are written as the CLI would write them.
async fn check_samples(backend: &Backend, samples: &[Sample]) -> Result<(), Failure> {
    let service_encrypts = samples.iter().any(is_encrypted);
    match backend.with_first_key.as_deref() {
        Some(with_first_key) if service_encrypts => check_first_key(backend, with_first_key, samples).await,
        Some(_) => Err(Failure::usage(NEEDLESS_KEY)),
        None if service_encrypts => Err(Failure::usage(MISSING_KEY)),
        None => Ok(()),
    }
}

/// Checks that the CLI's first key decrypts at least one of the encrypted samples.
///
/// If it decrypts none, this fails with the last error, unless all their records have disappeared in the meantime.
async fn check_first_key(backend: &Backend, with_first_key: &dyn Inspect, samples: &[Sample]) -> Result<(), Failure> {
    let mut result = Ok(());
    for sample in samples.iter().filter(|sample| is_encrypted(sample)) {
        let error = match with_first_key.lookup(&sample.id).await {
            Ok(Some(_)) => return Ok(()),
            // The record has expired or was removed since it was sampled.
            Ok(None) => continue,
            Err(error) => error,
        };

        let other_key_decrypts = error.is_damaged() && backend.store.lookup(&sample.id).await.is_ok();
        result = if other_key_decrypts { Err(Failure::usage(WRONG_FIRST_KEY)) } else { Err(error.into()) };
    }
    result
}

/// Reads the parts of a record that can be encrypted: its response, or else its step list and its receipts.
async fn read_contents(store: &dyn Inspect, id: &RecordId) -> Result<Vec<StoredResponse>, StoreError> {
    let Some(record) = store.lookup(id).await? else { return Ok(Vec::new()) };
    if let State::Completed(response) = record.state {
        return Ok(vec![response]);
    }

    let mut contents = records::receipts_or_empty(store, id, &record).await?;
    if let Some(steps) = record.steps {
        contents.push(steps);
    }
    Ok(contents)
}

/// Counts the parts of a record that are encrypted, which the library calls "sealed".
fn count_encrypted(contents: &[StoredResponse]) -> usize {
    contents.iter().filter(|part| part.is_sealed()).count()
}

fn is_encrypted(sample: &Sample) -> bool {
    sample.response.is_sealed()
}
