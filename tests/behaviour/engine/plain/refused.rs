//! A layer that runs requests at most once refuses steps and commits, and then lets no retry run.

use std::{future::pending, io, sync::Mutex};

use axum::{body::Body, response::Response};
use http::{HeaderMap, header::CONTENT_TYPE};

use crate::engine::harness::*;

#[derive(Debug, Clone, Copy)]
enum SetUp {
    New,
    Recommended,
    Form,
    Grpc,
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Step,
    Item,
    CommitOnce,
    CommitItem,
}

/// Where the handler makes its call.
#[derive(Debug, Clone, Copy)]
enum Place {
    Handler,
    AfterDecision,
    Task,
}

/// What the handler does after its call has failed.
#[derive(Debug, Clone, Copy)]
enum Ending {
    Status(u16),
    Stated(u16, Outcome),
    GrpcCode(u16),
    Panic,
    Timeout,
    BrokenBody,
}

const SET_UPS: [SetUp; 4] = [SetUp::New, SetUp::Recommended, SetUp::Form, SetUp::Grpc];
const CALLS: [Call; 4] = [Call::Step, Call::Item, Call::CommitOnce, Call::CommitItem];
const CURES: [&str; 2] = ["`resumable()`", "`on_abandoned(OnAbandoned::Rerun)`"];
const RESOURCE_EXHAUSTED: u16 = 8;
const UNAVAILABLE: u16 = 14;

/// The handler's entries, the runs of its closure, and the errors of its call.
#[derive(Clone, Default)]
struct Seen {
    entries: Runs,
    closures: Runs,
    errors: Arc<Mutex<Vec<StepError<()>>>>,
}

impl SetUp {
    /// The layer's store has receipts, so nothing but the layer's mode keeps a commit from starting.
    fn layer(self) -> IdempotencyLayer<Arc<dyn Store>> {
        self.on(Scenario::new(PLAIN).database)
    }

    fn on(self, store: Arc<dyn Store>) -> IdempotencyLayer<Arc<dyn Store>> {
        let layer = IdempotencyLayer::new(store).run_timeout(MINUTE);
        match self {
            Self::New => layer,
            Self::Recommended => layer.recommended().scope(|_| Some("tenant".into())),
            Self::Form => layer.form("key").scope(|_| Some("tenant".into())),
            Self::Grpc => layer.grpc(),
        }
    }

    /// Sends the key `k` to the handler, and reads the response. Returns `None` if there is no whole response.
    async fn send(self, app: &Router) -> Option<Answer> {
        let keyed = Request::post("/").header("idempotency-key", "k");
        let request = match self {
            Self::New | Self::Recommended => keyed.body(""),
            Self::Form => Request::post("/").header(CONTENT_TYPE, "application/x-www-form-urlencoded").body("key=k"),
            Self::Grpc => keyed.header(CONTENT_TYPE, "application/grpc").body(""),
        };
        let response = app.clone().oneshot(request.unwrap().map(Body::from));
        let answer = tokio::spawn(timeout(2 * MINUTE, async {
            let (head, body) = response.await.unwrap().into_parts();
            let body = body.collect().await.ok()?.to_bytes();
            Some(Answer { status: head.status, headers: head.headers, body, trailers: None })
        }));
        answer.await.ok()?.ok()?
    }
}

impl Ending {
    async fn respond(self) -> Response {
        match self {
            Self::Status(code) => status(code).into_response(),
            Self::Stated(code, outcome) => (status(code), outcome, ()).into_response(),
            Self::GrpcCode(code) => {
                ([(CONTENT_TYPE, "application/grpc")], [("grpc-status", code.to_string())]).into_response()
            }
            Self::Panic => panic!("the handler unwraps the error"),
            Self::Timeout => pending().await,
            Self::BrokenBody => Body::from_stream(stream::once(async { Err::<Bytes, _>("broken") })).into_response(),
        }
    }
}

impl Seen {
    async fn make(self, call: Call, attempt: Attempt) {
        let work = async || Ok(self.closures.count());
        let result = match call {
            Call::Step => attempt.step("pay", |_| work()).await,
            Call::Item => attempt.item("pay", |_| work()).await,
            Call::CommitOnce => attempt.commit_once("pay", |_| work()).await,
            Call::CommitItem => attempt.commit_item("pay", |_| work()).await,
        };
        self.errors.lock().unwrap().extend(result.err());
    }

    fn app(&self, layer: IdempotencyLayer<Arc<dyn Store>>, call: Call, place: Place, ending: Ending) -> Router {
        let seen = self.clone();
        let handler = async move |attempt: Attempt| {
            seen.entries.count();
            match place {
                Place::Handler => seen.make(call, attempt).await,
                Place::AfterDecision => {
                    attempt.decide("price", async || Ok::<_, ()>(7)).await.unwrap();
                    seen.make(call, attempt).await;
                }
                Place::Task => tokio::spawn(seen.make(call, attempt)).await.unwrap(),
            }
            ending.respond().await
        };
        Router::new().route("/", post_boxed(handler)).route_layer(layer)
    }

    /// Sends a request, retries it at once and when its run can no longer be alive, and checks that only the request
    /// has entered the handler.
    async fn check(&self, set_up: SetUp, app: Router, case: String) {
        let (log, _guard) = Log::start();
        set_up.send(&app).await;
        for pause in [Duration::ZERO, 5 * MINUTE] {
            sleep(pause).await;
            set_up.send(&app).await;
        }
        assert_eq!((self.entries.total(), self.closures.total()), (1, 0), "{case}");
        let errors = self.errors.lock().unwrap();
        let [StepError::Changed(why)] = &errors[..] else { panic!("{case}: {errors:?}") };
        assert!(why.contains("\"pay\"") && CURES.iter().all(|cure| why.contains(cure)), "{case}: {why}");
        let logged = log.events("step_in_plain_layer", &["ERROR", "step=\"pay\"", CURES[0], CURES[1]]);
        assert_eq!(logged.len(), 1, "{case}");
    }
}

fn calls_in_each_set_up() -> impl Iterator<Item = (SetUp, Call)> {
    SET_UPS.into_iter().flat_map(|set_up| CALLS.map(|call| (set_up, call)))
}

async fn check_each_ending(place: Place) {
    let statuses = [201, 303, 307, 308, 400, 401, 402, 408, 422, 425, 429, 500, 503].map(Ending::Status);
    let outcomes = [Outcome::Done, Outcome::NothingDone, Outcome::Interrupted];
    let stated = outcomes.into_iter().flat_map(|outcome| [200, 409, 502].map(|code| Ending::Stated(code, outcome)));
    let codes = [RESOURCE_EXHAUSTED, UNAVAILABLE].map(Ending::GrpcCode);
    let breaks = [Ending::Panic, Ending::Timeout, Ending::BrokenBody];
    for ending in statuses.into_iter().chain(stated).chain(codes).chain(breaks) {
        for (set_up, call) in calls_in_each_set_up() {
            let seen = Seen::default();
            let app = seen.app(set_up.layer(), call, place, ending);
            seen.check(set_up, app, format!("{set_up:?}, {call:?}, {ending:?}")).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_plain_layer_refuses_each_step_and_commit_and_no_ending_lets_a_retry_run() {
    check_each_ending(Place::Handler).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_does_not_give_a_plain_layer_steps() {
    check_each_ending(Place::AfterDecision).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_in_a_spawned_task_is_refused_too() {
    check_each_ending(Place::Task).await;
}

/// The layer holds back a body that takes a second, and has already sent the head of one that takes ten.
#[tokio::test(start_paused = true)]
async fn a_step_in_a_streamed_body_is_refused_too() {
    let endings =
        [Ending::Status(200), Ending::GrpcCode(UNAVAILABLE), Ending::Panic, Ending::Timeout, Ending::BrokenBody];
    for (ending, delay) in endings.into_iter().flat_map(|ending| [(ending, SECOND), (ending, 10 * SECOND)]) {
        for (set_up, call) in calls_in_each_set_up() {
            let seen = Seen::default();
            let own = seen.clone();
            let handler = async move |attempt: Attempt| {
                own.entries.count();
                let last_frame = async move {
                    sleep(delay).await;
                    own.make(call, attempt).await;
                    match ending {
                        Ending::BrokenBody => Err(io::Error::other("broken")),
                        Ending::GrpcCode(code) => {
                            Ok(Frame::trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())])))
                        }
                        _ => ending.respond().map(|_| Ok(Frame::data(Bytes::from("done")))).await,
                    }
                };
                let body = Body::new(http_body_util::StreamBody::new(stream::once(last_frame)));
                ([(CONTENT_TYPE, "application/grpc")], body)
            };
            let app = Router::new().route("/", post_boxed(handler)).route_layer(set_up.layer());
            seen.check(set_up, app, format!("{set_up:?}, {call:?}, {ending:?}, {delay:?}")).await;
        }
    }
}

/// The head of such a response ends the run, and has asked for the retry before the body makes its call.
#[tokio::test(start_paused = true)]
async fn a_step_in_the_body_of_a_response_that_is_not_stored_does_not_start() {
    for ending in
        [Ending::Status(503), Ending::Stated(409, Outcome::NothingDone), Ending::Stated(502, Outcome::Interrupted)]
    {
        for (set_up, call) in calls_in_each_set_up() {
            let seen = Seen::default();
            let own = seen.clone();
            let handler = async move |attempt: Attempt| {
                let body = stream::once(own.make(call, attempt).map(|()| Ok::<_, Infallible>("done")));
                ending.respond().await.map(|_| Body::from_stream(body))
            };
            set_up.send(&Router::new().route("/", post_boxed(handler)).route_layer(set_up.layer())).await;
            let errors = seen.errors.lock().unwrap();
            assert!(matches!(errors[..], [StepError::Lost]), "{set_up:?}, {call:?}, {ending:?}: {errors:?}");
            assert_eq!(seen.closures.total(), 0, "{set_up:?}, {call:?}, {ending:?}");
        }
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_commit_with_sqlx_is_refused_too() {
    let folder = support::sqlite::Folder::new();
    let pool = folder.pool().await;
    let store = support::sqlite::patient(pool.clone());
    store.migrate_receipts().await.unwrap();
    let closures = Runs::default();
    let own = closures.clone();
    let handler = async move |attempt: Attempt| {
        let booked = attempt.commit("book", &pool, async move |_| Ok::<_, sqlx::Error>(own.count())).await;
        assert!(matches!(booked, Err(StepError::Changed(_))), "{booked:?}");
        StatusCode::SERVICE_UNAVAILABLE
    };
    let layer = IdempotencyLayer::new(store).store_timeout(PATIENCE);
    assert_eq!((send(&layer, handler).await, closures.total()), ([503, 409], 0));
}

/// A handler that has timed out may have left a call to a gateway running, whatever it did before.
#[tokio::test(start_paused = true)]
async fn the_rejection_after_a_refused_step_is_final_at_once_unless_the_handler_times_out() {
    for (ending, is_final) in [
        (Ending::Status(429), true),
        (Ending::Status(500), true),
        (Ending::Status(503), true),
        (Ending::Stated(409, Outcome::NothingDone), true),
        (Ending::Stated(502, Outcome::Interrupted), true),
        (Ending::Panic, true),
        (Ending::Timeout, false),
    ] {
        for (set_up, call) in [SetUp::New, SetUp::Recommended].into_iter().flat_map(|it| CALLS.map(|call| (it, call))) {
            let app = Seen::default().app(set_up.layer(), call, Place::Handler, ending);
            set_up.send(&app).await;
            let retry = set_up.send(&app).await.unwrap();
            assert_eq!(retry.problem(), "outcome-unknown", "{set_up:?}, {call:?}, {ending:?}");
            assert_eq!(!retry.headers.contains_key("retry-after"), is_final, "{set_up:?}, {call:?}, {ending:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_success_of_a_handler_that_ignores_the_refusal_is_replayed() {
    check(PLAIN.without_rerun(), &[("try { step mail }", "mail got Changed, 201"), ("fail", "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_fails_open_has_no_steps_either() {
    for (set_up, call) in calls_in_each_set_up() {
        let store = Arc::new(Faulty::new(Scenario::new(PLAIN).database));
        store.fail_all(Operation::Claim, Fault::BeforeEffect);
        let seen = Seen::default();
        let layer = set_up.on(store).on_outage(OnOutage::Proceed);
        let answer = set_up.send(&seen.app(layer, call, Place::AfterDecision, Ending::Status(201))).await.unwrap();
        assert_eq!((answer.status.as_u16(), seen.closures.total()), (201, 0), "{set_up:?}, {call:?}");
        assert!(matches!(seen.errors.lock().unwrap()[..], [StepError::Store(_)]), "{set_up:?}, {call:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_and_a_nested_once_are_not_refused_and_a_503_after_them_lets_the_retry_run() {
    for set_up in SET_UPS {
        let ((log, _guard), layer) = (Log::start(), set_up.layer());
        let (decisions, mails) = (Runs::default(), Runs::default());
        let (once, own_decisions, own_mails) = (Once::from(layer.clone()), decisions.clone(), mails.clone());
        let handler = async move |attempt: Attempt| {
            let decision = attempt.decide("price", async || Ok::<_, ()>(own_decisions.count())).await.unwrap();
            let mail = once.key("mails", "anna").run(async move |job| step(&job, "send", &own_mails).await);
            assert_eq!(mail.await.unwrap().into_result(), 1);
            status(if decision == 1 { 503 } else { 201 })
        };
        let app = Router::new().route("/", post_boxed(handler)).route_layer(layer);
        for expected in [503, 201, 201] {
            assert_eq!(set_up.send(&app).await.unwrap().status, expected, "{set_up:?}");
        }
        assert_eq!((decisions.total(), mails.total()), (2, 1), "{set_up:?}");
        assert_eq!(log.events("step_in_plain_layer", &[]), [""; 0]);
    }
}
