//! Handles one guarded HTTP request: reads it, claims its record with a [`Run`], calls the handler, and ends the run
//! with the response.

use std::{panic::resume_unwind, pin::pin, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, header, request, response};
use http_body::Body as HttpBody;
use tower::{BoxError, Service};

use crate::{
    fingerprint::Fingerprint,
    layer::{
        body::Body,
        capture::{Captured, Flow, capture, whole},
        config::{Shared, is_interruption},
        framing::{frame, unmark},
        keyless,
        outcome::Outcome,
        scope::{ScopeSource, authenticate},
        stream,
        upload::{collect, discard},
    },
    observe,
    reject::Rejection,
    response::{REPLAYED, StoredResponse},
    run::{Attempt, Progress, Reply, Run, Start},
    store::Token,
    task::{Catch, MustFinish},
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
    let (mut run, data, trailers) = 'keyed: {
        let body = match read(&shared, &head, body, must_finish).await {
            Ok((Some(run), data, trailers)) => break 'keyed (run, data, trailers),
            Ok((None, data, trailers)) => Body::buffered(data, trailers),
            Err(rejection) => return Ok(refuse(&shared, &rejection, is_head)),
        };
        observe::set_outcome(observe::Outcome::Keyless);
        return Ok(Box::pin(inner.call(Request::from_parts(*head, body))).await?.map(Body::passed));
    };

    match run.start(outer_claim(&head), &|stored, own| recognize(&shared, &head, &data, stored, own)).await {
        Start::Run { .. } => {}
        Start::Reply(Reply::Refused(rejection @ Rejection::InFlight)) => {
            return Ok(refuse_for(&shared, &rejection, is_head, Some(run.owner_lease_secs.into())));
        }
        Start::Reply(reply) => return Ok(respond(&shared, &run, &reply, is_head)),
        unguarded @ (Start::Unprotected | Start::Nested) => {
            // A layer around this one has already added the attempt.
            if let Start::Unprotected = unguarded {
                head.extensions.insert(Attempt::unprotected(&run.id, run.claim.fingerprint));
            }
            let request = Request::from_parts(*head, Body::buffered(data, trailers));
            let mut response = Box::pin(inner.call(request)).await?;
            unmark(response.headers_mut());
            return Ok(response.map(Body::unmarked));
        }
    }
    if run.attempt > 1 {
        let encode = |response: &mut Response<Bytes>| {
            unmark(response.headers_mut());
            whole(&shared.config, response)
        };
        match Box::pin(run.ask(encode)).await {
            Ok(None) => {}
            Ok(Some(response)) => {
                let (mut head, data) = response.into_parts();
                let data = frame(&mut head, data, is_head);
                return Ok(Response::from_parts(head, Body::buffered(data, None)));
            }
            Err(reply) => return Ok(respond(&shared, &run, &reply, is_head)),
        }
    }

    match run.attempt().await {
        Ok(attempt) => {
            head.extensions.extend(attempt.transaction.clone());
            head.extensions.insert(attempt)
        }
        Err(rejection) => return Ok(refuse(&shared, &rejection, is_head)),
    };
    let interrupted = 'work: {
        // The handler is called when this is polled, so its panic is caught too.
        let called = async { inner.call(Request::from_parts(*head, Body::buffered(data, trailers))).await };
        let (mut head, body) = match (Catch { future: run.supervise(called) }).await {
            Ok(Some(Ok(response))) => response.into_parts(),
            Ok(Some(Err(error))) => break 'work Ok(Some(error)),
            Ok(None) => break 'work Ok(None),
            Err(panic) => break 'work Err(panic),
        };
        match (Catch { future: finish(&shared, &mut run, &mut head, body, is_head) }).await {
            Ok(Ok(body)) => return Ok(Response::from_parts(head, body)),
            Ok(Err(reply)) => return Ok(respond(&shared, &run, &reply, is_head)),
            Err(panic) => Err(panic),
        }
    };
    run.abandon().await;
    match interrupted {
        Ok(Some(error)) => Err(error),
        Ok(None) => Ok(refuse(&shared, &Rejection::TimedOut, is_head)),
        Err(panic) => resume_unwind(panic),
    }
}

/// Reads a request. Returns its run if it has a key, its body and its trailers.
async fn read<B>(
    shared: &Shared,
    head: &request::Parts,
    body: B,
    must_finish: MustFinish,
) -> Result<(Option<Run>, Bytes, Option<Box<HeaderMap>>), Rejection>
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
        let fingerprint = || hashing.finish(&config.fingerprint, head, &data);
        let run = match id {
            Some(id) => Some(Run::new(&shared.engine, id, fingerprint(), must_finish)),
            None => keyless::identify(config, head)?
                .map(|id| Run::new(&keyless::engine(&shared.engine), id, fingerprint(), must_finish)),
        };
        return Ok((run, data, trailers));
    };
    if rejection != Rejection::BodyIncomplete {
        Box::pin(discard(head, body, config.request_limit)).await;
    }
    Err(rejection)
}

fn outer_claim(head: &request::Parts) -> Option<Token> {
    head.extensions.get::<Attempt>()?.token
}

fn recognize(
    shared: &Shared,
    head: &request::Parts,
    body: &Bytes,
    stored: Fingerprint,
    own: Fingerprint,
) -> Option<Fingerprint> {
    let config = &shared.config;
    let recognized = config.fingerprint.recognize(head, config.credentials(head).as_ref(), body, stored, own);
    if recognized.is_none() {
        shared.explain_mismatch();
    }
    recognized
}

/// Ends a run with the handler's response. Returns the body for the client, or the reply that replaces the response.
async fn finish<R>(
    shared: &Arc<Shared>,
    run: &mut Run,
    head: &mut response::Parts,
    body: R,
    is_head: bool,
) -> Result<Body<R>, Reply>
where
    R: HttpBody<Data = Bytes> + Send + 'static,
    R::Error: Into<BoxError>,
{
    unmark(&mut head.headers);
    let progress = if head.status.as_u16() < 400 { Progress::default() } else { Box::pin(run.progress()).await };
    match if is_interruption(run, head, None) { Outcome::Interrupted } else { shared.outcome_of(head, progress) } {
        Outcome::Done => {}
        Outcome::NothingDone => {
            let _ = run.end_without_effect().await;
            return Ok(Body::unmarked(body));
        }
        Outcome::Interrupted => {
            run.abandon().await;
            return Ok(Body::unmarked(body));
        }
    }
    let has_transaction = run.has_open_transaction();
    let (stored, body) = match run.supervise(capture(shared, head, body, is_head, has_transaction)).await {
        None => {
            run.abandon().await;
            return Err(Reply::Refused(Rejection::TimedOut));
        }
        Some(Captured::Whole(stored, data, trailers)) => (stored, Body::buffered(frame(head, data, is_head), trailers)),
        // Boxed, because it is rare.
        Some(Captured::Flowing(flow)) => return Box::pin(stream_response(shared, run, head, *flow)).await,
        Some(Captured::Broken(body)) => {
            run.abandon().await;
            return Ok(body);
        }
    };
    let is_committed = |stored: &StoredResponse| shared.config.is_committed(head, stored.decode().1.as_ref());
    let uncommitted = run.finish(stored, is_committed).await?;
    let Some(stored) = uncommitted else { return Ok(body) };
    // The trailers or the rollback may have shown it only now.
    if is_interruption(run, head, body.trailers()) {
        run.abandon().await;
    } else {
        run.complete(stored).await?;
        shared.warn_of_stored(&run.id, head, progress);
    }
    Ok(body)
}

/// Streams a response while it is produced, and continues the run until it is complete. The handler's writes are
/// committed first, because the client could not be told later that they were not.
async fn stream_response<R>(
    shared: &Arc<Shared>,
    run: &mut Run,
    head: &response::Parts,
    flow: Flow<R>,
) -> Result<Body<R>, Reply>
where
    R: HttpBody<Data = Bytes> + Send + 'static,
    R::Error: Into<BoxError>,
{
    let mut flow = Some(flow);
    let (done, commits) = (StoredResponse::not_replayable(head.status), shared.config.is_committed(head, None));
    let is_committed = run.commit(done, commits, &mut flow).await?.is_none();
    // The flow was dropped because the commit seemed to fail, but it succeeded.
    let Some(flow) = flow else { return Err(Reply::Refused(Rejection::NotReplayable { status: head.status })) };
    if !is_committed {
        observe::set_outcome(observe::Outcome::Streaming);
    }
    Ok(stream::start(Arc::clone(shared), run.detach(), is_committed, head, flow))
}

/// Creates the response for a caller without a run of its own.
fn respond<R: HttpBody<Data = Bytes>>(shared: &Shared, run: &Run, reply: &Reply, is_head: bool) -> GuardedResponse<R> {
    match reply {
        Reply::Stored(stored) => {
            let (response, trailers) = stored.decode();
            let (mut head, data) = response.into_parts();
            let data = frame(&mut head, data, is_head);
            head.headers.insert(REPLAYED.clone(), HeaderValue::from_static("true"));
            observe::set_outcome(observe::Outcome::Replayed);
            Response::from_parts(head, Body::buffered(data, trailers.map(Box::new)))
        }
        Reply::Refused(rejection) => {
            let mut response = refuse(shared, rejection, is_head);
            if let Some(cause) = run.cause() {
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
