//! The responses that do not come from the handler: replays and rejections.

use std::mem;

use http::{HeaderMap, HeaderValue, Response, header};

use crate::{
    layer::{
        body::OwnBody,
        framing::frame,
        outcome::Outcome,
        refusal::{Asker, OtherRun},
        resubmission::unstamp,
        shared::Shared,
    },
    observe,
    reject::Rejection,
    response::REPLAYED,
    run::{Claimant, Reply},
};

/// Creates the response for a reply of the engine. `request` has the request's headers, unless a handler has taken them.
pub(super) fn reply_with(
    shared: &Shared,
    claimant: &Claimant,
    reply: Reply,
    asker: Asker,
    request: Option<&HeaderMap>,
) -> Response<OwnBody> {
    match reply {
        Reply::Stored(stored) => {
            let (response, trailers) = stored.decode();
            let (mut head, data) = response.into_parts();
            unstamp(&shared.rules, &mut head.headers, request);
            let data = frame(&mut head, data, asker.is_head);
            head.headers.insert(REPLAYED.clone(), HeaderValue::from_static("true"));
            observe::set_outcome(observe::Outcome::Replayed);
            Response::from_parts(head, OwnBody::buffered(data, trailers.map(Box::new)))
        }
        Reply::Refused(rejection, cause) => {
            let is_duplicate = rejection == Rejection::InFlight && claimant.attempt == 0;
            if is_duplicate && !claimant.awaits_recovery {
                shared.warnings.of_in_flight(&shared.rules, &shared.engine.policy, &claimant.id);
            }
            let lease_secs = is_duplicate.then_some(claimant.owner_lease_secs.into());
            let recovery_secs = claimant.awaits_recovery.then(|| claimant.owner_lease().as_secs());
            let other = OtherRun { lease_secs, recovery_secs, response: None };
            let mut response = reject_for(shared, &rejection, asker, other);
            if let Some(cause) = cause {
                response.extensions_mut().insert(cause);
            }
            response
        }
    }
}

/// Creates the response for a rejection. Another idempotency layer around this one must not store it.
pub(super) fn reject(shared: &Shared, rejection: &Rejection, asker: Asker) -> Response<OwnBody> {
    reject_for(shared, rejection, asker, OtherRun::default())
}

/// The same, if something is known about the run that has the key.
pub(super) fn reject_for(
    shared: &Shared,
    rejection: &Rejection,
    asker: Asker,
    other: OtherRun<'_>,
) -> Response<OwnBody> {
    shared.warnings.of_refused_delivery(&shared.rules, rejection);
    shared.warnings.of_refused_form(rejection, asker.is_plain_http);
    let mut response = shared.refusal(rejection, asker, other);
    let has_run = matches!(rejection, Rejection::NotCommitted | Rejection::TimedOut);
    response.extensions_mut().insert(if has_run { Outcome::Interrupted } else { Outcome::NothingDone });
    observe::set_outcome(observe::Outcome::Refused(rejection.name()));
    if asker.is_head {
        // The length of the body that is not sent. An HTTP/2 server would send the body and break the stream.
        let length = mem::take(response.body_mut()).len();
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
    response.map(|data| OwnBody::buffered(data, None))
}
