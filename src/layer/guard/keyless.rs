//! Gives a request without an idempotency key a random one, if the layer has the option `guard_keyless`.
//!
//! A handler may take an `Attempt` or the layer's transaction as an argument. The layer provides them only for a
//! request with a key. With a random key, the same handler also serves clients that send none. No retry can find the
//! *record* that the store keeps for that key, so nothing is deduplicated. `read` calls this module when it has found
//! no key.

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

/// How long the record of a random key is kept. No retry will ask for it, so it only has to outlast the request's own
/// check of whether its transaction has committed.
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

/// Returns a variant of the layer's `coordinator`, the tracker of running requests, with the rules for random keys.
///
/// Its records expire soon, unless their handler may have left its work half done.
pub(super) fn coordinator(coordinator: &Coordinator) -> Arc<Coordinator> {
    coordinator.for_role(Role::Keyless, |policy| {
        policy.retention = policy.retention.min(MAX_RETENTION);
        // A `recover_from` function, which is a recovery with a `decision`, finishes an interrupted request in the
        // background. Here the client has probably sent its request again, under another random key, so finishing the
        // first one would charge twice. Only a `recover` function is kept.
        policy.recoveries.retain(|kind| kind.decision.is_none());
    })
}
