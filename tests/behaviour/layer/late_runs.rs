//! A run is still alive but no longer owns its record, because its process was paused or the store lost the record.
//!
//! No duplicate runs in the same process. The run's response is stored even if a retry took the record over without
//! running anything, and an operator may settle the key.

use async_trait::async_trait;
use support::{
    hooks::{Hooked, Hooks, Written},
    prelude::*,
};
use tower_idempotency::{
    Fingerprinter,
    store::{Record, RecordId, StoreError},
};

/// A charge at work at one instance, and the store that others share with it.
struct Late {
    store: Fresh,
    layer: IdempotencyLayer<Fresh>,
    charges: Charges,
    first: Running,
}

impl Late {
    async fn start() -> Self {
        let (store, charges) = (fresh_store(), Charges::held());
        let layer = IdempotencyLayer::new(store.clone());
        let first = charges.begin(charge(&layer, "k", &charges)).await;
        Self { store, layer, charges, first }
    }

    /// Starts a charge whose lease has ended, as the store does while the process stands still.
    async fn without_lease() -> Self {
        let late = Self::start().await;
        end_lease(&late.store, "k").await;
        late
    }

    /// Another instance on the same store, which takes over a key whose lease has ended.
    fn other(&self) -> IdempotencyLayer<Fresh> {
        IdempotencyLayer::new(self.store.clone()).on_abandoned(OnAbandoned::Rerun)
    }

    async fn record(&self) -> Record {
        self.store.lookup(&record("k")).await.unwrap().unwrap()
    }

    /// Lets the charge end, and checks that each retry gets its response, wherever it arrives.
    async fn end(self) {
        let other = self.other();
        let first = self.first.end().await;
        assert_eq!((first.status, &first.body[..]), (StatusCode::CREATED, &b"charge 1"[..]));
        for layer in [self.layer, other] {
            let retry = charge(&layer, "k", &self.charges).await;
            assert_eq!((retry.is_replay(), &retry.body), (true, &first.body));
        }
        assert_eq!(self.charges.runs.total(), 1);
    }
}

/// Lets the store forget the key, as it does when its time is over or after a failover. Returns the token.
async fn forget(store: &Fresh) -> Token {
    let token = store.lookup(&record("k")).await.unwrap().unwrap().token;
    assert_eq!(store.release(&record("k"), token).await.unwrap(), Fenced::Applied);
    token
}

/// Sends a request whose handler charges, and then ends like this.
fn charge_and_end(
    layer: &IdempotencyLayer<Fresh>,
    charges: &Charges,
    end: Handled,
) -> impl Future<Output = Result<Answer, &'static str>> + Send + 'static {
    let charges = charges.clone();
    call(layer, "k", move |_| {
        let (charges, end) = (charges.clone(), end.clone());
        async move {
            charges.charge().await;
            end
        }
    })
}

fn busy() -> Response<Full<Bytes>> {
    Response::builder().status(503).body(Full::from("the gateway is down")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_that_finds_no_turn_leaves_the_record_to_a_run_that_is_late() {
    let late = Late::without_lease().await;
    let before = late.record().await;

    let (other, busy) = (late.other().max_runs(1), Charges::held());
    let running = busy.begin(charge(&other, "another", &busy)).await;
    assert_eq!(charge(&other, "k", &busy).await.problem(), "too-many-runs");
    let after = late.record().await;
    assert_eq!((after.token, after.attempt), (before.token, before.attempt), "a refused retry takes nothing over");
    running.end().await;

    late.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_that_did_nothing_costs_a_late_run_no_response() {
    let late = Late::without_lease().await;
    let retry = charge_and_end(&late.other(), &Charges::free(), Ok(busy()));
    assert_eq!(retry.await.unwrap().status, StatusCode::SERVICE_UNAVAILABLE);
    late.end().await;

    let late = Late::without_lease().await;
    let asking = late.other().on_abandoned(OnAbandoned::ask(async |_| Verdict::Refuse));
    assert_eq!(charge(&asking, "k", &late.charges).await.problem(), "outcome-unknown");
    late.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_run_keeps_its_response_when_the_run_that_took_over_is_interrupted() {
    let late = Late::without_lease().await;
    let other = Charges::held();
    let successor = tokio::spawn(charge_and_end(&late.other(), &other, Err("the gateway closed the connection")));
    other.runs.reach(1).await;
    // Its client is told to retry, since the other run may get a response.
    assert_eq!(late.first.end().await.problem(), "in-flight");
    other.let_go(1);
    successor.await.unwrap().unwrap_err();

    let state = async || late.store.lookup(&record("k")).await.unwrap().unwrap().state;
    eventually_asked(async || matches!(state().await, State::Completed(_))).await;
    assert_eq!(charge(&late.layer, "k", &late.charges).await.body, "charge 1");
    assert_eq!(late.charges.runs.total(), 1);
}

/// The retry may have charged before it was interrupted, so the next attempt has to know of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_run_that_did_nothing_does_not_free_a_key_whose_retry_was_interrupted() {
    let (store, charges) = (fresh_store(), Charges::held());
    let layer =
        || IdempotencyLayer::new(store.clone()).on_abandoned(OnAbandoned::Rerun).lease(Duration::from_millis(600));
    let late = tokio::spawn(charge_and_end(&layer(), &charges, Ok(busy())));
    charges.runs.reach(1).await;
    let token = store.lookup(&record("k")).await.unwrap().unwrap().token;
    // Unless a renewal comes first, the retry takes the key over.
    while let Ok(refused) = {
        end_lease(&store, "k").await;
        call(&layer(), "k", async |_| Err("the gateway closed the connection")).await
    } {
        assert_eq!(refused.problem(), "in-flight");
    }
    eventually_asked(async || store.lookup(&record("k")).await.unwrap().unwrap().token == token).await;
    charges.let_go(1);
    assert_eq!(late.await.unwrap().unwrap().status, StatusCode::SERVICE_UNAVAILABLE);

    let next = charge(&layer(), "k", &Charges::free()).await;
    assert_ne!(next.headers["x-attempt"], "1", "the next attempt is not told");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_never_runs_a_key_that_it_is_still_running() {
    let late = Late::start().await;
    for _ in 0..2 {
        forget(&late.store).await;
        assert_eq!(charge(&late.layer, "k", &late.charges).await.problem(), "in-flight");
    }
    end_lease(&late.store, "k").await;
    assert_eq!(charge(&late.layer, "k", &late.charges).await.problem(), "in-flight");

    forget(&late.store).await;
    let other = Fingerprinter::new().header(HeaderName::from_static("x-other"));
    let other = late.layer.clone().fingerprint(other);
    assert_eq!(charge(&other, "k", &late.charges).await.problem(), "in-flight", "nor for another request");
    late.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_record_the_store_forgot_has_it_back_at_its_next_renewal() {
    let store = Fresh::of("memory");
    gets_its_record_back(&store, store.clone()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_gets_its_forgotten_record_back_on_each_store() {
    let store = fresh_store();
    gets_its_record_back(&store, Arc::new(Hooked(LongLeases(store.clone())))).await;
}

/// Makes each lease last 1,000 times as long, so that the layer renews it soon, and a late renewal does not end it.
#[derive(Debug)]
struct LongLeases(Fresh);

#[async_trait]
impl Hooks for LongLeases {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let mut claim = claim.clone();
        claim.lease.term *= 1000;
        self.0.claim(id, &claim).await
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        self.0.renew(id, token, Lease { term: lease.term * 1000, ..lease }, steps).await
    }
}

/// The layers reach `store` through `wrapped`.
async fn gets_its_record_back(store: &Fresh, wrapped: impl Store + Clone) {
    let charges = Charges::held();
    let layer = || IdempotencyLayer::new(wrapped.clone()).lease(Duration::from_millis(600)).store_timeout(PATIENCE);
    let first = charges.begin(charge(&layer(), "k", &charges)).await;
    let token = forget(store).await;
    let found = async || store.lookup(&record("k")).await.unwrap();
    eventually_asked(async || found().await.is_some_and(|record| record.token == token)).await;

    assert_eq!(charge(&layer(), "k", &charges).await.problem(), "in-flight", "also for other instances");
    assert_eq!(first.end().await.body, "charge 1");
    assert!(charge(&layer(), "k", &charges).await.is_replay());
}

/// A layer whose leases are not renewed within a test.
fn process<S: Store>(store: &Arc<S>) -> IdempotencyLayer<Arc<S>> {
    IdempotencyLayer::new(Arc::clone(store)).lease(20 * PATIENCE).on_abandoned(OnAbandoned::Refuse)
}

fn settled() -> Response<Bytes> {
    Response::builder().status(402).body("no charge was made".into()).unwrap()
}

#[tokio::test]
async fn a_run_that_is_late_for_a_settled_key_returns_what_was_settled() {
    let late = Late::without_lease().await;
    let operator = late.other().on_abandoned(OnAbandoned::Refuse);
    assert_eq!(operator.settle(&record("k"), &settled()).await.unwrap(), Settled::Done);
    assert_eq!(operator.settle(&record("k"), &settled()).await.unwrap(), Settled::Completed);

    let first = late.first.end().await;
    for answer in [first, charge(&operator, "k", &late.charges).await] {
        assert_eq!((answer.status.as_u16(), &answer.body[..]), (402, &b"no charge was made"[..]));
        assert!(answer.is_replay());
    }
    assert_eq!(late.charges.runs.total(), 1);
}

#[tokio::test]
async fn a_run_that_is_late_while_its_key_is_being_settled_does_not_respond_otherwise() {
    let (charges, store) = (Charges::held(), Watched::new());
    let [here, there] = [process(&store), process(&store)];
    let late = charges.begin(charge(&here, "k", &charges)).await;
    end_lease(&store.inner, "k").await;
    let gate = store.hold_next(Operation::Complete, Gate::BeforeEffect);
    let operator = there.clone();
    let settling = tokio::spawn(async move { operator.settle(&record("k"), &settled()).await.unwrap() });
    store.reach(Operation::Complete, 1).await;

    let late = late.end().await;
    gate.send_replace(Gate::Open);

    let settling = settling.await.unwrap();
    let retry = charge(&there, "k", &charges).await;
    assert!(retry.is_replay());
    let told_to_retry = late.status == StatusCode::CONFLICT && late.problem() == "in-flight";
    assert!(told_to_retry || late.body == retry.body, "{late:?} and {retry:?} under one key");
    assert_eq!(settling == Settled::Done, retry.body == "no charge was made", "{settling:?}");
}

#[tokio::test]
async fn a_settlement_that_failed_can_be_repeated_at_once() {
    for (operation, fault) in [
        (Operation::Lookup, Fault::BeforeEffect),
        (Operation::Claim, Fault::BeforeEffect),
        (Operation::Claim, Fault::AfterEffect),
        (Operation::Complete, Fault::BeforeEffect),
        (Operation::Complete, Fault::AfterEffect),
    ] {
        let store = Arc::new(Faulty::new(fresh_store()));
        let layer = process(&store);
        interrupt(&layer, "k").await;
        store.fail_next(operation, fault);

        let first = layer.settle(&record("k"), &settled()).await.ok();
        let again = layer.settle(&record("k"), &settled()).await.unwrap();

        let is_done = first == Some(Settled::Done) || matches!(again, Settled::Done | Settled::Completed);
        assert!(is_done, "{operation:?} {fault:?}: {first:?}, {again:?}");
        assert_eq!(charge(&layer, "k", &Charges::free()).await.body, "no charge was made");
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_does_not_wait_for_ever_for_a_store_that_hangs() {
    for (operation, release) in [
        (Operation::Lookup, false),
        (Operation::Claim, false),
        (Operation::Complete, false),
        (Operation::Lookup, true),
        (Operation::Release, true),
    ] {
        let (store, layer) = faulty();
        interrupt(&layer, "k").await;
        store.fail_all(operation, Fault::HangBefore);
        let tried = async {
            if release { layer.release(&record("k")).await } else { layer.settle(&record("k"), &settled()).await }
        };
        let tried = timeout(PATIENCE, tried).await.unwrap_or_else(|_| panic!("{operation:?} hangs"));
        assert!(tried.expect_err("the store hangs").is_unavailable());
    }
}

#[tokio::test]
async fn of_two_operators_at_once_one_settles_the_key() {
    let store = Watched::new();
    let [here, there] = [process(&store), process(&store)];
    interrupt(&here, "k").await;
    // Both have seen the abandoned record before one of them changes it.
    store.set(Operation::Lookup, Gate::AfterEffect);
    let [one, two] = [("one", &here), ("two", &there)].map(|(answer, layer)| {
        let layer = layer.clone();
        tokio::spawn(async move { layer.settle(&record("k"), &Response::new(answer.into())).await.unwrap() })
    });
    store.reach(Operation::Lookup, 2).await;
    store.set(Operation::Lookup, Gate::Open);
    let outcomes = [one.await.unwrap(), two.await.unwrap()];

    assert_eq!(outcomes.iter().filter(|outcome| **outcome == Settled::Done).count(), 1, "{outcomes:?}");
    let winner = if outcomes[0] == Settled::Done { "one" } else { "two" };
    assert_eq!(charge(&here, "k", &Charges::free()).await.body, winner);
}

#[tokio::test]
async fn a_slow_run_leaves_the_abandoned_record_of_another_request() {
    let store = fresh_store();
    let elsewhere = store.clone();
    let other = support::calls::claim();
    let expected = (other.token, other.fingerprint);
    let handler = move |_| {
        let store = elsewhere.clone();
        let other = other.clone();
        async move {
            let token = take_over(&store, "k").await;
            assert_eq!(store.release(&record("k"), token).await.unwrap(), Fenced::Applied);
            assert!(matches!(store.claim(&record("k"), &other).await.unwrap(), Claimed::Acquired { .. }));
            end_lease(&store, "k").await;
            Ok(Response::default())
        }
    };
    call(&IdempotencyLayer::new(store.clone()).store_timeout(PATIENCE), "k", handler).await.unwrap();
    let left = store.lookup(&record("k")).await.unwrap().unwrap();
    assert_eq!((left.token, left.fingerprint), expected);
}
