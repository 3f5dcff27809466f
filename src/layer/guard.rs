//! Handles one guarded HTTP request: reads it, lets the engine perform it, and creates the response.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, header, request};
use http_body::Body as HttpBody;
use tower::{BoxError, Service};

use crate::{
    layer::{
        body::Body,
        config::Shared,
        framing::frame,
        handling::{HandlerStage, Handling, Produced},
        keyless,
        outcome::Outcome,
        scope::{ScopeSource, authenticate},
        stream,
        upload::{collect, discard},
    },
    observe,
    reject::Rejection,
    response::REPLAYED,
    run::{Claimant, Performed, Reply},
    task::MustFinish,
};

/// The response of a guarded service.
pub(crate) type GuardedResponse<B> = Response<Body<B>>;

/// Handles a request that has a key or needs one.
// Each request allocates this future. So large or rare parts are boxed, and no result of a match is held across an
// await. This keeps it below 1 KiB, up to which common allocators are fastest.
pub(crate) async fn guard<S, B, R>(
    shared: Arc<Shared>,
    mut inner: S,
    mut head: Box<request::Parts>,
    body: B,
    must_finish: MustFinish,
) -> Result<GuardedResponse<R>, S::Error>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
    B: HttpBody<Data = Bytes>,
    R: HttpBody<Data = Bytes> + Send + 'static,
    R::Error: Into<BoxError>,
{
    let is_head = head.method == Method::HEAD;
    let body = match matches!(shared.config.scope, Some(ScopeSource::Async(_))) {
        // Boxed, because other layers do not need the space.
        true => match Box::pin(authenticate(&shared.config, &mut head, body)).await {
            Ok(body) => body,
            Err(refusal) => return Ok(refusal.map(|data| Body::buffered(data, None))),
        },
        false => body,
    };
    let (mut claimant, data, trailers) = 'keyed: {
        let body = match read(&shared, &head, body, must_finish).await {
            Ok((Some(claimant), data, trailers)) => break 'keyed (claimant, data, trailers),
            Ok((None, data, trailers)) => Body::buffered(data, trailers),
            Err(rejection) => return Ok(refuse(&shared, &rejection, is_head)),
        };
        observe::set_outcome(observe::Outcome::Keyless);
        shared.warn_of_keyless(head.method.as_str());
        return Ok(Box::pin(inner.call(Request::from_parts(*head, body))).await?.map(Body::passed));
    };

    let mut handling = Handling { shared: &shared, inner, is_head, stage: HandlerStage::Waiting(head, data, trailers) };
    let (run, is_stored) = match claimant.perform(&mut handling).await {
        Performed::Unguarded => (None, false),
        Performed::Worked { run, is_stored } => (Some(run), is_stored),
        Performed::Verdict(response) => {
            let (mut head, data) = response.into_parts();
            let data = frame(&mut head, data, is_head);
            return Ok(Response::from_parts(head, Body::buffered(data, None)));
        }
        Performed::Reply(reply) => return Ok(respond(&shared, &claimant, reply, is_head)),
    };
    let (head, produced, progress) = match handling.stage {
        HandlerStage::Responded(head, produced, progress) => (head, produced, progress),
        HandlerStage::Failed(error) => return Err(error),
        HandlerStage::Waiting(..) | HandlerStage::Running => unreachable!("the handler has returned"),
    };
    if is_stored {
        shared.warn_of_stored(&claimant.id, &head, progress);
    }
    let body = match (produced, run) {
        (Produced::Body(body), _) => body,
        (Produced::Flowing(flow), Some(run)) => stream::start(Arc::clone(&shared), run, &head, *flow),
        // The flow was dropped because the commit seemed to fail, but it succeeded.
        _ => return Ok(refuse(&shared, &Rejection::NotReplayable { status: head.status }, is_head)),
    };
    Ok(Response::from_parts(head, body))
}

/// Reads a request. Returns its claimant if it has a key, its body and its trailers.
async fn read<B>(
    shared: &Shared,
    head: &request::Parts,
    body: B,
    must_finish: MustFinish,
) -> Result<(Option<Claimant>, Bytes, Option<Box<HeaderMap>>), Rejection>
where
    B: HttpBody<Data = Bytes>,
{
    let config = &shared.config;
    let mut body = pin!(body);
    let rejection = 'refused: {
        // If the head is enough, a bad key is refused before the body is buffered.
        let id = match if config.identifies_by_body() { Ok(None) } else { config.identify(head, &Bytes::new()) } {
            Ok(id) => id.inspect(observe::identified),
            Err(rejection) => break 'refused rejection,
        };
        let mut hashing = shared.fingerprint(head);
        let (data, trailers) = match collect(body.as_mut(), config.request_limit, |piece| hashing.update(piece)).await {
            Ok(read) => read,
            Err(rejection) => break 'refused rejection,
        };
        let id =
            if config.identifies_by_body() { config.identify(head, &data)?.inspect(observe::identified) } else { id };
        shared.check_delivery(head, id.as_ref());
        let fingerprint = || hashing.finish(&config.fingerprint, head, &data);
        let claimant = match id {
            Some(id) => Some(Claimant::new(&shared.engine, id, fingerprint(), must_finish)),
            None => keyless::identify(config, head)?
                .map(|id| Claimant::new(&keyless::engine(&shared.engine), id, fingerprint(), must_finish)),
        };
        return Ok((claimant, data, trailers));
    };
    if rejection != Rejection::BodyIncomplete {
        Box::pin(discard(head, body, config.request_limit)).await;
    }
    Err(rejection)
}

/// Creates the response for a caller without a run of its own.
fn respond<R: HttpBody<Data = Bytes>>(
    shared: &Shared,
    claimant: &Claimant,
    reply: Reply,
    is_head: bool,
) -> GuardedResponse<R> {
    match reply {
        Reply::Stored(stored) => {
            let (response, trailers) = stored.decode();
            let (mut head, data) = response.into_parts();
            let data = frame(&mut head, data, is_head);
            head.headers.insert(REPLAYED.clone(), HeaderValue::from_static("true"));
            observe::set_outcome(observe::Outcome::Replayed);
            Response::from_parts(head, Body::buffered(data, trailers.map(Box::new)))
        }
        Reply::Refused(rejection, cause) => {
            let is_duplicate = rejection == Rejection::InFlight && claimant.attempt == 0;
            if is_duplicate {
                shared.warn_of_in_flight(&claimant.id);
            }
            let lease_secs = is_duplicate.then_some(claimant.owner_lease_secs.into());
            let mut response = refuse_for(shared, &rejection, is_head, lease_secs);
            if let Some(cause) = cause {
                response.extensions_mut().insert(cause);
            }
            response
        }
    }
}

/// Creates the response for a rejection. Another idempotency layer around this one must not store it.
fn refuse<R: HttpBody<Data = Bytes>>(shared: &Shared, rejection: &Rejection, is_head: bool) -> GuardedResponse<R> {
    refuse_for(shared, rejection, is_head, None)
}

/// The same, if it is known for how many seconds another run has the key.
fn refuse_for<R: HttpBody<Data = Bytes>>(
    shared: &Shared,
    rejection: &Rejection,
    is_head: bool,
    lease_secs: Option<u64>,
) -> GuardedResponse<R> {
    shared.warn_of_refused_delivery(rejection);
    let mut response = shared.config.refuse(rejection, lease_secs);
    let has_run = matches!(rejection, Rejection::NotCommitted | Rejection::TimedOut);
    response.extensions_mut().insert(if has_run { Outcome::Interrupted } else { Outcome::NothingDone });
    observe::set_outcome(observe::Outcome::Refused(rejection.name()));
    if is_head {
        // The length of the body that is not sent. An HTTP/2 server would send the body and break the stream.
        let length = std::mem::take(response.body_mut()).len();
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
    response.map(|data| Body::buffered(data, None))
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use std::{convert::Infallible, future::ready};

    use http_body_util::Full;
    use tower::service_fn;

    use super::*;
    use crate::{run::Engine, store::memory::MemoryStore};

    #[test]
    fn the_guarded_future_stays_below_1_kib_and_nobody_who_observes_it_is_free() {
        let service =
            service_fn(|_: Request<Body<Full<Bytes>>>| ready(Ok::<_, Infallible>(Response::new(Full::from("")))));
        let (head, body) = Request::new(Full::<Bytes>::from("")).into_parts();
        let shared = Arc::new(Shared::new(Engine::new(Arc::new(MemoryStore::new()), None)));
        let flow = guard(shared, service, Box::new(head), body, MustFinish::default());
        let alone = size_of_val(&flow);
        let observed = size_of_val(&observe::request(flow));
        println!("{alone} bytes, observed {observed}");
        let is_observed = cfg!(any(feature = "metrics", feature = "tracing"));
        let most = if is_observed { 1280 } else { 1024 };
        assert!(alone <= most && observed <= most, "{alone} bytes, observed {observed}");
        assert_eq!(alone != observed, is_observed);
    }
}
