//! Checks that the service could decrypt what the program writes.

use tower_idempotency::{
    Scope, StoredResponse,
    store::{Filter, Inspect, RecordId},
};

use crate::{failure::Failure, outcome::sample, output::print_error, store::Backend};

const WRONG_FIRST: &str = "the first --encryption-key encrypts, but it does not decrypt what the service wrote, so the \
    service may not have it; put a key first that the service writes with";

/// Refuses if only one of the two encrypts, or if their keys differ. While the service turns encryption on or rotates its
/// keys, the store has several kinds of responses.
///
/// The responses of the scope show what the service writes, or else those of other scopes, or else the steps and receipts
/// of the `interrupted` record.
pub(crate) async fn check_encryption(
    backend: &Backend,
    scope: &Scope,
    interrupted: Option<&RecordId>,
) -> Result<(), Failure> {
    let mut stored = sample(backend.as_stored(), Filter::new().scope(scope.clone())).await?;
    // After a rotation, only other scopes may have a response with the new key.
    if stored.is_empty() || stored.iter().any(|(_, response)| response.is_sealed()) {
        stored.extend(sample(backend.as_stored(), Filter::new()).await?);
    }
    let own = match interrupted {
        Some(id) if stored.is_empty() => steps_and_receipts(backend.as_stored(), id).await?,
        _ => Vec::new(),
    };
    let is_sealed = stored.iter().map(|(_, response)| response).chain(&own).any(StoredResponse::is_sealed);
    let first = match (&backend.with_first_key, is_sealed) {
        (Some(first), true) => first,
        (None, true) => {
            return usage("the service encrypts its responses and cannot read a plain one; add --encryption-key");
        }
        (None, false) => return Ok(()),
        (Some(_), false) if stored.is_empty() && own.is_empty() => {
            if interrupted.is_some() {
                print_error("warning: nothing in the store shows whether the service has this --encryption-key");
            }
            return Ok(());
        }
        (Some(_), false) => {
            return usage(
                "the service does not encrypt its responses and cannot read an encrypted one; leave out --encryption-key",
            );
        }
    };
    if let Some(id) = interrupted.filter(|_| stored.is_empty()) {
        let opened = steps_and_receipts(first, id).await?;
        let count = |all: &[StoredResponse]| all.iter().filter(|one| one.is_sealed()).count();
        return if count(&opened) < count(&own) { Ok(()) } else { usage(WRONG_FIRST) };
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

async fn steps_and_receipts(store: &dyn Inspect, id: &RecordId) -> Result<Vec<StoredResponse>, Failure> {
    let Some(record) = store.lookup(id).await? else { return Ok(Vec::new()) };
    let receipts = if store.keeps_receipts().await? { store.receipts(id, record.token).await? } else { None };
    Ok(record.steps.into_iter().chain(receipts.into_iter().flatten()).collect())
}

fn usage(message: &str) -> Result<(), Failure> {
    Err(Failure::Usage(message.to_owned()))
}
