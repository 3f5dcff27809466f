//! Gives a request without a key a random one, if the layer has `guard_keyless`.
//!
//! No retry can find such a [record](../../../ARCHITECTURE.md#glossary), so nothing is deduplicated. But the engine
//! then treats the request like any other, so its handler gets an `Attempt`, and its transaction, as it does with a
//! key. `read` calls this module when it has found no key.

use std::{sync::Arc, time::Duration};

use http::request;

use crate::{
    key::{self, IdempotencyKey},
    layer::config::rules::Rules,
    observe,
    random::random_uuid,
    reject::Rejection,
    run::{Attempt, Coordinator, Role},
    store::RecordId,
};

/// How long the record of a random key is kept. Only its own run may read it, to learn whether a commit has succeeded.
const MAX_RETENTION: Duration = Duration::from_secs(5 * 60);

/// Returns a random record ID for a request without a key, or `None` if the request is passed on without a record.
pub(super) fn identify(rules: &Rules, head: &request::Parts) -> Result<Option<RecordId>, Rejection> {
    if !rules.guard_keyless {
        return Ok(None);
    }

    // A random key must not hide a real one: that of an outer layer, or one in a header that this layer does not read.
    let has_outer_layer = head.extensions.get::<Attempt>().is_some();
    if has_outer_layer || key::HEADERS.iter().any(|name| head.headers.contains_key(name)) {
        return Ok(None);
    }

    let key = IdempotencyKey::new(&format!("keyless-{}", random_uuid())).expect("it is short and printable");
    let id = rules.scoped(head, key)?;
    observe::identified(&id);
    Ok(Some(id))
}

/// Returns the coordinator for requests with a random key, which shares its runs with the layer's own `coordinator`.
///
/// Its records expire soon, unless they may be partially completed.
pub(super) fn coordinator(coordinator: &Coordinator) -> Arc<Coordinator> {
    coordinator.for_role(Role::Keyless, |policy| {
        policy.retention = policy.retention.min(MAX_RETENTION);
        // No `recover_from` function applies. The client has probably sent its request again, so finishing the first
        // one would charge twice.
        policy.recoveries.retain(|kind| kind.decision.is_none());
    })
}
