//! The responses that do not come from the handler: replays and rejections.

use std::mem;

use http::{HeaderMap, HeaderValue, Response, header};

use crate::{
    layer::{
        body::OwnBody,
        config::shared::Shared,
        framing::frame,
        outcome::Outcome,
        protocols::form::{has_stamp, remove_stamp},
        response::rejection::{OtherRun, RequestInfo},
    },
    observe,
    reject::Rejection,
    response::REPLAYED,
    run::{AttemptNumber, PendingClaim, Reply},
};

/// Creates the response for a reply of the engine. `request` has the request's headers, unless a handler has taken
/// them.
pub(crate) fn reply_with(
    shared: &Shared,
    pending_claim: &PendingClaim,
    reply: Reply,
    info: RequestInfo,
    request: Option<&HeaderMap>,
) -> Response<OwnBody> {
    match reply {
        Reply::Stored(stored) => {
            let (response, trailers) = stored.decode();
            let (mut head, data) = response.into_parts();
            // The layer that stored the response may have had another preset.
            if has_stamp(&head.headers) {
                remove_stamp(&mut head.headers, request);
            }
            let data = frame(&mut head, data, info.is_head);
            head.headers.insert(REPLAYED.clone(), HeaderValue::from_static("true"));
            observe::set_outcome(observe::Outcome::Replayed);
            Response::from_parts(head, OwnBody::buffered(data, trailers.map(Box::new)))
        }
        Reply::Refused(rejection, cause) => {
            let is_duplicate = rejection == Rejection::InFlight && pending_claim.attempt == AttemptNumber::Unassigned;
            if is_duplicate && !pending_claim.is_rejection_temporary {
                shared.warnings.of_in_flight(&shared.engine.policy, &pending_claim.id);
            }
            let retry_secs = pending_claim.is_rejection_temporary.then(|| pending_claim.retry_after().as_secs());
            let other = OtherRun { retry_secs, response: None };
            let mut response = reject_for(shared, &rejection, info, other);
            if let Some(cause) = cause {
                response.extensions_mut().insert(cause);
            }
            response
        }
    }
}

/// Creates the response for a rejection. Another idempotency layer around this one must not store it.
pub(crate) fn reject(shared: &Shared, rejection: &Rejection, info: RequestInfo) -> Response<OwnBody> {
    reject_for(shared, rejection, info, OtherRun::default())
}

/// Like `reject`, with information about the run that holds the key.
pub(crate) fn reject_for(
    shared: &Shared,
    rejection: &Rejection,
    info: RequestInfo,
    other: OtherRun<'_>,
) -> Response<OwnBody> {
    shared.warnings.of_rejected_delivery(&shared.rules, rejection);
    shared.warnings.of_rejected_form(rejection, info.is_plain_http);
    let mut response = shared.rejection_response(rejection, info, other);
    let has_run = matches!(rejection, Rejection::NotCommitted | Rejection::TimedOut);
    response.extensions_mut().insert(if has_run { Outcome::Interrupted } else { Outcome::NothingDone });
    observe::set_outcome(observe::Outcome::Refused(rejection.name()));
    if info.is_head {
        // The length of the body that is not sent. An HTTP/2 server would send the body and break the stream.
        let length = mem::take(response.body_mut()).len();
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
    response.map(|data| OwnBody::buffered(data, None))
}
