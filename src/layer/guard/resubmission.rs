//! Handles an HTML form that is sent again with the same idempotency key but other values.
//!
//! An API would simply reject that as a *mismatch*. But a visitor may double-click "Pay", and each click may bring a
//! new card token, or other coordinates on an image button. The browser shows only the response to the last click, so
//! the visitor would see an error although the payment has succeeded.
//!
//! So a second click gets the stored response of the first, unless the layer is a `strict_form`. A deliberate change,
//! such as editing the form after the Back button, is rejected. `guard` calls this module after a mismatch in a layer
//! for forms.

use bytes::Bytes;
use http::{HeaderMap, Response};

use crate::{
    layer::{
        config::shared::Shared,
        guard::buffered::BufferedRequest,
        protocols::form::{is_navigation, is_other_action, is_recent, remove_stamp},
    },
    observe::Event,
    reject::Rejection,
    response::StoredResponse,
    run::{PendingClaim, Reply, Start},
    store::State,
};

/// The error for a form whose visitor has chosen another action, or has changed the values on purpose.
pub(super) struct ChangedForm {
    /// The headers of the response to the first submission, to which the rejection links.
    pub(super) first_headers: Box<HeaderMap>,
}

/// Waits for the first submission of a form, and decides what the second one gets.
///
/// `encode` is only passed on, in case the second submission gets to claim the key after all.
pub(super) async fn handle_resubmission(
    shared: &Shared,
    pending_claim: &mut PendingClaim,
    request: &BufferedRequest,
    encode: &(dyn Fn(&mut Response<Bytes>) -> StoredResponse + Send + Sync),
) -> Result<Start, ChangedForm> {
    let first = match pending_claim.wait_for_other_work().await {
        Ok(first) => first,
        Err(error) => return Ok(Start::Reply(Reply::Rejected(Rejection::StoreUnavailable, Some(error)))),
    };
    let first_response = match first.state {
        Some(State::Completed(response)) if response.is_replayable() => response,
        // There is nothing to replay: only the status was stored, or the first submission was interrupted.
        Some(State::Completed(_) | State::Abandoned { .. }) => return Ok(Start::rejected(Rejection::Mismatch)),
        Some(State::InFlight { .. }) => return Ok(Start::rejected(Rejection::InFlight)),
        // The first submission's record is gone, for example because its handler did nothing. So the key is free.
        None => return Ok(pending_claim.start(request.outer_token(), &request.recognizer(shared), encode).await),
    };

    let (response, _trailers) = first_response.decode();
    let mut first_headers = response.into_parts().0.headers;

    // It is a second click if it arrived while the first was running, or is a page load just after the first response.
    // The stored response has an internal header, the *stamp*, with its time and a digest of its method and path.
    let is_second_click = first.was_in_flight || (is_navigation(&request.head.headers) && is_recent(&first_headers));
    // Two buttons of one form may post to different paths, or a header such as `X-Tenant-Id` may differ.
    let is_same_action = !first.has_other_selectors && !is_other_action(&first_headers, &request.head);
    if is_second_click && is_same_action && shared.rules.protocol.replays_changed_forms {
        shared.engine.warnings.emit(&Event::FormChangesIgnored(&pending_claim.id));
        return Ok(Start::Reply(Reply::Stored(first_response)));
    }

    // The rejection passes on the first response's cookies. This also drops those that the browser has changed since.
    remove_stamp(&mut first_headers, Some(&request.head.headers));
    Err(ChangedForm { first_headers: Box::new(first_headers) })
}
