//! Generates the configuration of a service, and starts a process with it.

use std::{sync::Arc, time::Duration};

use axum::{Extension, body::Body};
use bytes::Bytes;
use http::{HeaderName, Request, Response, StatusCode, request::Parts};
use http_body_util::BodyExt;
use tower::{BoxError, Layer, ServiceExt, service_fn, util::BoxCloneSyncService};
use tower_idempotency::{
    Attempt, IdempotencyLayer, KeySource, OnAbandoned, OnOutage, Once, Outcome, Profile, RunToEndLayer, Scope, Verdict,
};

use crate::{
    dice::Dice,
    handler::{DECISION, Failure, Handler},
    program::{Program, Work},
    store::Connection,
    world::World,
};

pub(crate) const SCOPE: &str = "shop";

/// The scope of a layer that keeps records of its own around the one that is tested.
pub(crate) const OUTER_SCOPE: &str = "proxy";

/// The pauses of a script are made for this lease, so it also replaces the defaults for reruns and resumable work.
pub(crate) const LEASE: Duration = Duration::from_secs(30);

pub(crate) type App = BoxCloneSyncService<Request<Body>, Response<Body>, &'static str>;
type Idempotency = IdempotencyLayer<Connection>;

#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) front: Front,
    mode: Mode,
    is_transactional: bool,
    has_recovery: bool,
    scope: ScopeSource,
    options: Vec<Setting>,
    stack: Option<Stack>,
    /// Whether plain layers keep their default. Otherwise they ask for reruns.
    has_default_policy: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Front {
    Layer,
    Once,
    Webhook,
    Grpc,
    Form,
    AgenticCommerce,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Bare,
    Recommended,
    Resumable,
}

#[derive(Debug, Clone, Copy)]
enum ScopeSource {
    Function,
    Async,
    Extractor,
    /// Only a bare layer may omit the scope. Any other layer gets a function.
    Missing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setting {
    Refuse,
    Ask,
    FailOpen,
    RunTimeout,
    ResponseLimit,
    RequestLimit,
    Wait,
    MaxRuns,
    RequireKey,
    GuardKeyless,
    Ietf,
    OutcomeFunction,
}

#[derive(Debug, Clone, Copy)]
enum Stack {
    Twice,
    BareAround,
    RecommendedAround,
    OtherScopeAround,
    BareInside,
    RunToEnd,
}

/// The extension that authentication adds to the request of a known caller.
#[derive(Clone)]
pub(crate) struct User;

#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) connection: Connection,
    pub(crate) entry: Entry,
}

#[derive(Clone)]
pub(crate) enum Entry {
    Http(App),
    Queue(Once, Handler),
}

impl Setup {
    pub(crate) fn generate(dice: &mut Dice<'_>) -> Self {
        use {Setting::*, Stack::*};
        let front = match dice.maybe(20, &[Front::Webhook, Front::Grpc, Front::Form, Front::AgenticCommerce]) {
            Some(preset) => preset,
            None if dice.chance(15) => Front::Once,
            None => Front::Layer,
        };
        let settings = [
            Refuse,
            Ask,
            FailOpen,
            RunTimeout,
            ResponseLimit,
            RequestLimit,
            Wait,
            MaxRuns,
            RequireKey,
            GuardKeyless,
            Ietf,
            OutcomeFunction,
        ];
        let stacks = [Twice, BareAround, RecommendedAround, OtherScopeAround, BareInside, RunToEnd];
        let mut setup = Self {
            front,
            mode: dice.pick(&[Mode::Bare, Mode::Recommended, Mode::Resumable]),
            is_transactional: dice.chance(15) && dice.allows("transactional mode"),
            has_recovery: dice.chance(25) && dice.allows("recovery"),
            scope: dice.pick(&[
                ScopeSource::Function,
                ScopeSource::Async,
                ScopeSource::Extractor,
                ScopeSource::Missing,
            ]),
            options: settings.into_iter().filter(|_| dice.chance(7) && dice.allows("options")).collect(),
            stack: dice.maybe(20, &stacks).filter(|_| front != Front::Once && dice.allows("stacked layers")),
            has_default_policy: dice.chance(50) && dice.allows("default policy"),
        };
        setup.options.retain(|setting| *setting != RunTimeout || dice.allows("run that breaks off"));
        setup
    }

    /// Gives most programs with steps a layer that has steps. The others show how a plain layer refuses them.
    pub(crate) fn adapt_to(&mut self, program: &Program, dice: &mut Dice<'_>) {
        let choice = dice.below(5);
        if program.has_steps && self.runs_at_most_once() && !self.has_recovery {
            match choice {
                0 | 1 => self.has_default_policy = false,
                2 | 3 => self.has_recovery = dice.allows("recovery"),
                // A run without a record refuses its steps too, but logs no code that would account for that.
                _ => self.has_default_policy = !self.options.contains(&Setting::FailOpen),
            }
        }
    }

    pub(crate) fn has_bare_layer(&self) -> bool {
        self.mode == Mode::Bare || matches!(self.stack, Some(Stack::BareAround | Stack::OtherScopeAround))
    }

    fn runs_at_most_once(&self) -> bool {
        self.has_default_policy && self.is_plain() && !self.front.has_sender() && !self.guards_reruns()
    }

    fn guards_reruns(&self) -> bool {
        self.options.iter().any(|setting| matches!(setting, Setting::Refuse | Setting::Ask))
    }

    fn is_plain(&self) -> bool {
        self.mode != Mode::Resumable && !self.is_transactional
    }

    fn layer(&self, connection: &Connection) -> Idempotency {
        let store = connection.clone();
        let layer = if self.is_transactional { Idempotency::transactional(store) } else { Idempotency::new(store) };
        let layer = if self.is_plain() { self.with_plain_policy(layer, self.front) } else { layer };
        let layer = match self.mode {
            Mode::Bare => layer,
            Mode::Recommended => layer.recommended(),
            Mode::Resumable => layer.resumable().lease(LEASE),
        };
        let layer = match self.scope {
            ScopeSource::Missing if self.mode == Mode::Bare && self.front == Front::Layer => layer,
            ScopeSource::Function | ScopeSource::Missing => layer.scope(scope_of),
            ScopeSource::Async => layer.scope_async(async |head: Parts| {
                scope_of(&head).ok_or_else(|| Response::builder().status(403).body(Body::empty()).unwrap())
            }),
            ScopeSource::Extractor => layer.scope_from((), |Extension(User)| SCOPE),
        };
        let key = KeySource::header(HeaderName::from_static("idempotency-key"));
        let layer = match self.front {
            Front::Layer | Front::Once => layer,
            Front::Webhook => layer.webhook(SCOPE, key, |head, _| scope_of(head).is_some()),
            Front::Grpc => layer.grpc(),
            Front::Form => layer.form("key"),
            Front::AgenticCommerce => layer.agentic_commerce(scope_of),
        };
        self.options.iter().fold(layer, |layer, setting| setting.apply(layer, connection))
    }

    fn with_plain_policy(&self, layer: Idempotency, front: Front) -> Idempotency {
        match self.has_default_policy {
            true if front.has_sender() => layer.lease(LEASE),
            true => layer,
            false => layer.on_abandoned(OnAbandoned::Rerun).lease(LEASE),
        }
    }
}

impl Front {
    /// Returns whether requests come from a sender that redelivers them, so that plain work runs again by default.
    fn has_sender(self) -> bool {
        matches!(self, Self::Once | Self::Webhook | Self::AgenticCommerce)
    }
}

fn scope_of(head: &Parts) -> Option<Scope> {
    head.extensions.get::<User>().map(|_| Scope::new(SCOPE))
}

impl Setting {
    fn apply(self, layer: Idempotency, connection: &Connection) -> Idempotency {
        let connection = connection.clone();
        match self {
            Self::Refuse => layer.on_abandoned(OnAbandoned::Refuse),
            Self::Ask => layer.on_abandoned(OnAbandoned::ask(move |abandoned| {
                connection.note(format!("the callback is asked about attempt {}", abandoned.next_attempt()));
                let is_first = connection.world.count("ask") == 0;
                async move { if is_first { Verdict::Rerun } else { Verdict::Respond(Response::new("7".into())) } }
            })),
            Self::FailOpen => layer.on_outage(OnOutage::Proceed),
            Self::RunTimeout => layer.run_timeout(Duration::from_secs(8)),
            Self::ResponseLimit => layer.response_limit(16),
            Self::RequestLimit => layer.request_limit(16),
            Self::Wait => layer.wait(Duration::from_secs(2)),
            Self::MaxRuns => layer.max_runs(1),
            Self::RequireKey => layer.require_key(),
            Self::GuardKeyless => layer.guard_keyless(),
            Self::Ietf => layer.profile(Profile::Ietf),
            Self::OutcomeFunction => layer
                .outcome(|head| if head.status.as_u16() % 2 == 0 { Outcome::of(head) } else { Outcome::NothingDone }),
        }
    }
}

impl Process {
    pub(crate) fn start(world: &Arc<World>) -> Self {
        let connection = Connection::new(world);
        let setup = &world.scenario.setup;
        let handler = Handler::new(&connection);
        let layer = setup.layer(&connection);
        let entry = if setup.front == Front::Once {
            Entry::Queue(once(setup, layer, handler.clone()), handler)
        } else {
            Entry::Http(app(setup, layer, handler))
        };
        Self { connection, entry }
    }
}

fn once(setup: &Setup, layer: Idempotency, handler: Handler) -> Once {
    let once = Once::from(layer);
    match (setup.has_recovery, setup.mode) {
        (false, _) => once,
        (true, Mode::Resumable) => once.recover_from(DECISION, |attempt, order| finish(handler, attempt, order)),
        (true, _) => once.recover("refunds", |attempt| refund(handler, attempt)),
    }
}

fn app(setup: &Setup, layer: Idempotency, handler: Handler) -> App {
    let own = handler.clone();
    let layer = match (setup.has_recovery, setup.mode) {
        (false, _) => layer,
        (true, Mode::Resumable) => layer.recover_from(DECISION, async |attempt, order| {
            finish(own, attempt, order).await.map_or(StatusCode::BAD_GATEWAY, |_| StatusCode::CREATED)
        }),
        (true, _) => layer.recover("refunds", async |attempt| {
            refund(own, attempt).await.map(|_| Response::new(Bytes::from("refunded")))
        }),
    };
    let other = |scope: &'static str, mode| {
        let layer = Idempotency::new(handler.connection.clone()).scope(move |_| Some(scope.into()));
        let layer = setup.with_plain_policy(layer, Front::Layer);
        if mode == Mode::Bare { layer } else { layer.recommended() }
    };
    let service = service(handler.clone());
    match setup.stack {
        None => wrap(&layer, service),
        Some(Stack::Twice) => wrap(&layer, wrap(&layer, service)),
        Some(Stack::BareAround) => wrap(&other(SCOPE, Mode::Bare), wrap(&layer, service)),
        Some(Stack::RecommendedAround) => wrap(&other(SCOPE, Mode::Recommended), wrap(&layer, service)),
        Some(Stack::OtherScopeAround) => wrap(&other(OUTER_SCOPE, Mode::Bare), wrap(&layer, service)),
        Some(Stack::BareInside) => wrap(&layer, wrap(&other(SCOPE, Mode::Bare), service)),
        Some(Stack::RunToEnd) => App::new(RunToEndLayer.layer(wrap(&layer, service))),
    }
}

fn service(handler: Handler) -> App {
    App::new(service_fn(move |request: Request<Body>| {
        let handler = handler.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).map_err(drop);
            handler
                .connection
                .note(format!("the handler gets {} {} {:?} {body:?}", head.method, head.uri, head.headers));
            let (run, reply) = handler.handle(head.extensions.get()).await;
            reply.build(run).ok_or("the service fails")
        }
    }))
}

fn wrap(layer: &Idempotency, inner: App) -> App {
    let inner = inner.map_request(|request: Request<tower_idempotency::Body<Body>>| request.map(Body::new));
    App::new(layer.layer(inner).map_response(|response| response.map(Body::new)))
}

async fn finish(handler: Handler, attempt: Attempt, order: usize) -> Result<usize, &'static str> {
    handler.connection.note(format!("a recovery finishes order {order} as attempt {}", attempt.number()));
    handler.fulfil(&attempt).await.map(|()| order).map_err(|_: Failure| "a call has failed")
}

async fn refund(handler: Handler, attempt: Attempt) -> Result<usize, BoxError> {
    let steps = attempt.steps().await?;
    handler.connection.note(format!("a recovery refunds {steps:?} as attempt {}", attempt.number()));
    steps.iter().for_each(|step| attempt.skip_step(step.name()));
    let refunded = handler.step(&attempt, "refund", Work { millis: 5, failures: 0, panics: false }).await;
    refunded.map(|()| 0).map_err(|_| "the refund has failed".into())
}
