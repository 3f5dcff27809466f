//! Builds the responses that do not come from the handler.
//!
//! A *replay* is the stored response of an earlier request with the same idempotency key. A *rejection* is the layer's
//! own error, such as the 409 for a duplicate that arrives while the first request is still running.
//!
//! `guard` calls this module with the [`Reply`] of the engine, which has looked the key up in the store, or with a
//! rejection of its own. Each function also reports the request's outcome for metrics and logs. The format of a
//! rejection comes from the module `rejection`.

use std::mem;

use http::{HeaderMap, HeaderValue, Response, header};

use crate::{
    layer::{
        body::OwnBody,
        config::shared::Shared,
        framing::correct_framing,
        outcome::Outcome,
        protocols::form::{has_stamp, remove_stamp},
        response::rejection::{OtherRun, RequestInfo},
    },
    observe,
    reject::Rejection,
    response::{REPLAYED, StoredResponse},
    run::{AttemptNumber, PendingClaim, Reply},
};

/// Builds the response for a reply of the engine. `request_headers` is `None` if the handler has taken the request.
pub(crate) fn reply_with(
    shared: &Shared,
    pending_claim: &PendingClaim,
    reply: Reply,
    info: RequestInfo,
    request_headers: Option<&HeaderMap>,
) -> Response<OwnBody> {
    let (rejection, cause) = match reply {
        Reply::Stored(stored) => return replay(stored, info, request_headers),
        Reply::Rejected(rejection, cause) => (rejection, cause),
    };

    // `InFlight` means that another request owns the key. Usually this one is a duplicate, whose handler never ran and
    // so has no attempt number. But a slow request whose key was taken over gets `InFlight` too, and needs no warning.
    let is_duplicate = rejection == Rejection::InFlight && pending_claim.attempt == AttemptNumber::Unassigned;
    if is_duplicate && !pending_claim.is_rejection_temporary {
        shared.warnings.of_in_flight(&shared.engine.policy, &pending_claim.id);
    }

    // A rejection is temporary if the key may still get a response, for example from a recovery in the background.
    let retry_secs = pending_claim.is_rejection_temporary.then(|| pending_claim.retry_after().as_secs());
    let mut response = reject_with_other_run(shared, &rejection, info, OtherRun { retry_secs, response: None });
    // Outer middleware can find the store's error in the extensions.
    if let Some(cause) = cause {
        response.extensions_mut().insert(cause);
    }
    response
}

/// Builds the replay of a stored response.
fn replay(stored: StoredResponse, info: RequestInfo, request_headers: Option<&HeaderMap>) -> Response<OwnBody> {
    let (response, trailers) = stored.decode();
    let (mut head, data) = response.into_parts();

    // A layer for HTML forms stores an internal header, the stamp, which no client may see. Every layer checks for it,
    // because the layer that has stored the response may have had other options.
    if has_stamp(&head.headers) {
        remove_stamp(&mut head.headers, request_headers);
    }
    let data = correct_framing(&mut head, data, info.is_head);
    head.headers.insert(REPLAYED.clone(), HeaderValue::from_static("true"));

    observe::set_outcome(observe::Outcome::Replayed);
    Response::from_parts(head, OwnBody::buffered(data, trailers.map(Box::new)))
}

/// Builds the response for a rejection that needs no facts about another request with the same key.
pub(crate) fn reject(shared: &Shared, rejection: &Rejection, info: RequestInfo) -> Response<OwnBody> {
    reject_with_other_run(shared, rejection, info, OtherRun::default())
}

/// Builds the response for a rejection, with what is known about the other request that has or had the same key.
pub(crate) fn reject_with_other_run(
    shared: &Shared,
    rejection: &Rejection,
    info: RequestInfo,
    other_run: OtherRun<'_>,
) -> Response<OwnBody> {
    shared.warnings.of_rejected_delivery(&shared.rules, rejection);
    shared.warnings.of_rejected_form(rejection, info.is_plain_http);
    let mut response = shared.rejection_response(rejection, info, other_run);

    // If another idempotency layer wraps this one, it must not store the rejection. The `Outcome` tells it so, and also
    // whether the handler has run and may have had side effects.
    let has_handler_run = matches!(rejection, Rejection::NotCommitted | Rejection::TimedOut);
    response.extensions_mut().insert(if has_handler_run { Outcome::Interrupted } else { Outcome::NothingDone });
    observe::set_outcome(observe::Outcome::Refused(rejection.name()));

    // A response to HEAD only states the length of its body. An HTTP/2 server would send the body, and break the
    // stream.
    if info.is_head {
        let length = mem::take(response.body_mut()).len();
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
    response.map(|data| OwnBody::buffered(data, None))
}
