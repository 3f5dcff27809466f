//! Puts a generated handler behind the layer or `Once`, and calls it as a client does.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use futures_util::{FutureExt, TryFutureExt};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{
    Attempt, IdempotencyLayer, OnAbandoned, Once, OnceError, Outcome, Rejection, Scope, store::TransactionalStore,
};

use super::{
    handler::{Failure, Run},
    program::{Program, Shape},
    recovery::{RECOVER_AFTER, Recovery, recover},
    world::World,
};

#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) key: String,
    pub(crate) front: Front,
    pub(super) waits: bool,
    pub(super) policy: OnAbandoned,
    pub(super) recovery: Option<Recovery>,
    /// The status that the application's error type gives to a failure of the engine.
    catch_all: u16,
    pub(crate) program: Program,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Front {
    Layer,
    RecommendedLayer,
    Once,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The response of this run, which the client takes for final.
    ResponseOf(usize),
    OutcomeUnknown,
    TryAgain,
}

/// One process of the application.
#[derive(Clone)]
pub(crate) struct Instance {
    setup: Arc<Setup>,
    world: Arc<dyn World>,
    pub(crate) layer: IdempotencyLayer<Arc<dyn TransactionalStore>>,
    once: Once,
}

impl Setup {
    pub(crate) fn generate(seed: u64, shape: Shape) -> Self {
        let mut rng = Rng::with_seed(seed).fork();
        Self {
            key: format!("k{seed}"),
            front: [Front::Layer, Front::RecommendedLayer, Front::Once][rng.usize(..3)],
            waits: false,
            policy: OnAbandoned::Rerun,
            recovery: None,
            catch_all: if rng.bool() { 500 } else { 410 },
            program: Program::generate(&mut rng, shape),
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { front, waits, policy, recovery, catch_all, program, .. } = self;
        let mode = if program.has_transaction { "transactional " } else { "" };
        writeln!(f, "{mode}{front:?}, {policy:?}, waits: {waits}, a failure of the engine becomes {catch_all}")?;
        recovery.iter().try_for_each(|recovery| writeln!(f, "its recovery: {recovery:?}"))?;
        program.fmt(f)
    }
}

impl Instance {
    pub(crate) fn start(setup: Arc<Setup>, world: Arc<dyn World>) -> Self {
        let new = if setup.program.has_transaction { IdempotencyLayer::transactional } else { IdempotencyLayer::new };
        let mut layer = new(world.store()).scope(|_| Some(Scope::new("shop")));
        if setup.front == Front::RecommendedLayer {
            layer = layer.recommended();
        }
        if setup.waits {
            layer = layer.wait(Duration::from_secs(2));
        }
        let (lease, store_timeout) = world.limits();
        layer = layer.lease(lease).store_timeout(store_timeout).on_abandoned(setup.policy.clone());
        let mut once = Once::from(layer.clone());
        let (own_setup, own_world) = (Arc::clone(&setup), Arc::clone(&world));
        let function = move |attempt| recover(Arc::clone(&own_setup), Arc::clone(&own_world), attempt);
        match (setup.recovery, setup.front) {
            (None, _) => {}
            (Some(_), Front::Once) => once = once.recover_after(RECOVER_AFTER).recover("shop", function),
            (Some(_), _) => {
                let respond = |run: usize| Response::new(run.to_string().into());
                layer = layer
                    .recover_after(RECOVER_AFTER)
                    .recover("shop", move |attempt| function(attempt).map_ok(respond));
            }
        }
        Self { setup, world, layer, once }
    }

    /// Sends the request or delivers the message. The panic of a handler continues here.
    pub(crate) async fn call(self) -> Answer {
        self.world.ledger().occurs(format!("{:?}", self.setup.front));
        if self.setup.front == Front::Once { self.message().await } else { self.request().await }
    }

    async fn request(self) -> Answer {
        let Self { setup, world, layer, .. } = self;
        let request = Request::post("/").header("idempotency-key", &setup.key).body(Full::<Bytes>::default()).unwrap();
        let handler = service_fn(move |request: Request<_>| {
            let (setup, world) = (Arc::clone(&setup), Arc::clone(&world));
            let attempt = request.extensions().get::<Attempt>().unwrap().clone();
            async move {
                let run = Run::begin(Arc::clone(&world), attempt, false);
                let head = Response::builder();
                let head = match run.handle(&setup.program).await {
                    Ok(()) => head,
                    // Without the mark, this set-up takes a 503 after the start of a step for an interruption.
                    Err(Failure::NothingDone) if setup.front == Front::RecommendedLayer => {
                        head.status(503).extension(Outcome::NothingDone)
                    }
                    Err(Failure::NothingDone) => head.status(503),
                    Err(Failure::Interrupted) => head.status(504).extension(Outcome::Interrupted),
                    Err(Failure::Declined) => head.status(410),
                    Err(Failure::DeclinedAndDone) => head.status(402).extension(Outcome::Done),
                    Err(Failure::Unexpected) => {
                        let entry = &mut world.ledger().lock().runs[run.number];
                        entry.is_interrupted = setup.front == Front::RecommendedLayer && entry.has_progress;
                        head.status(500)
                    }
                    Err(Failure::Ours) => head.status(setup.catch_all),
                    Err(failure @ (Failure::Error | Failure::Panic)) => return Err(failure),
                };
                Ok(head.body(Full::<Bytes>::from(run.number.to_string())).unwrap())
            }
        });
        let Ok(response) = layer.layer(handler).oneshot(request).boxed().await else { return Answer::TryAgain };
        let (status, is_replay) = (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"));
        let body = String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap();
        match status {
            _ if body.contains("outcome-unknown") => Answer::OutcomeUnknown,
            409 | 500.. if !is_replay => Answer::TryAgain,
            _ => Answer::ResponseOf(body.parse().unwrap_or_else(|_| panic!("{status}: {body}"))),
        }
    }

    async fn message(self) -> Answer {
        let Self { setup, world, once, .. } = self;
        let work = once.key("shop", &setup.key).run(async move |attempt| {
            let run = Run::begin(world, attempt, false);
            run.handle(&setup.program).await.map(|()| run.number)
        });
        match work.nothing_done_if(|failure| *failure == Failure::NothingDone).await {
            Ok(ran) => Answer::ResponseOf(ran.into_result()),
            Err(OnceError::Refused(Rejection::OutcomeUnknown)) => Answer::OutcomeUnknown,
            Err(_) => Answer::TryAgain,
        }
    }
}
