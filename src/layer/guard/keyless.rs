//! Gives a request without a key a random one, so the engine treats it like any other.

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

/// No retry can find such a record. Only its own run may read it, to learn whether a commit has succeeded.
const RETENTION: Duration = Duration::from_secs(5 * 60);

/// Returns a new identity for a request without a key, or `None` if it passes through.
pub(super) fn identify(rules: &Rules, head: &request::Parts) -> Result<Option<RecordId>, Rejection> {
    // A random key must not hide a real one: that of an outer layer, or one in a header that this layer does not read.
    if !rules.guard_keyless
        || head.extensions.get::<Attempt>().is_some()
        || key::HEADERS.iter().any(|name| head.headers.contains_key(name))
    {
        return Ok(None);
    }
    let key = IdempotencyKey::new(&format!("keyless-{}", random_uuid())).expect("it is short and printable");
    rules.scoped(head, key).inspect(observe::identified).map(Some)
}

/// Returns an engine whose records expire soon, unless they may be partially completed. It shares all other state.
pub(super) fn coordinator(keyed: &Coordinator) -> Arc<Coordinator> {
    keyed.for_role(Role::Keyless, |policy| {
        policy.retention = policy.retention.min(RETENTION);
        // Its client has probably sent the request again, so finishing this one would charge twice.
        policy.recovered.retain(|kind| kind.decision.is_none());
    })
}
