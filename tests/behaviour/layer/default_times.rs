//! The default lease, and how long a duplicate waits by default.

use support::{
    calls::id,
    charges::{crash, post_to},
    prelude::*,
};
use tower_idempotency::{KeySource, Once};

type Layer = IdempotencyLayer<Ledger>;
type Options = fn(Layer) -> Layer;

/// Returns the seconds that are left of the lease of the key `k`.
async fn lease(store: &Ledger) -> u64 {
    match store.lookup(&id("k")).await.unwrap().unwrap().state {
        State::InFlight { lease_left } => lease_left.as_secs_f64().round() as u64,
        state => panic!("{state:?}"),
    }
}

/// Returns the seconds of a run's lease, and those for which its duplicate waits.
async fn times(new: fn(Ledger) -> Layer, options: Options) -> (u64, u64) {
    let (store, charges) = (Ledger::new(), Charges::held());
    let app = pay(&charges, &options(new(store.clone()).scope(|_| Some("tenant".into()))));
    let _first = charges.begin(post_to(&app, &[], "{}")).await;
    let lease = lease(&store).await;
    let start = Instant::now();
    assert!(!post_to(&app, &[], "{}").await.status.is_success());
    (lease, start.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn the_lease_is_180_s_only_where_a_takeover_repeats_plain_work() {
    let plain: [(Options, _); 10] = [
        (|layer| layer, (30, 0)),
        (|layer| layer.on_abandoned(OnAbandoned::Refuse), (30, 0)),
        (|layer| layer.on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun)), (30, 0)),
        (|layer| layer.on_abandoned(OnAbandoned::Rerun), (180, 0)),
        (
            |layer| layer.webhook("tenant", KeySource::header("idempotency-key".parse().unwrap()), |_, _| true),
            (180, 10),
        ),
        (|layer| layer.recommended(), (30, 25)),
        (|layer| layer.recommended().on_abandoned(OnAbandoned::Rerun), (180, 25)),
        (|layer| layer.resumable().on_abandoned(OnAbandoned::Rerun), (20, 25)),
        (|layer| layer.resumable(), (20, 25)),
        (|layer| layer.resumable().on_abandoned(OnAbandoned::Refuse), (30, 35)),
    ];
    for (number, (options, expected)) in plain.into_iter().enumerate() {
        assert_eq!(times(Layer::new, options).await, expected, "row {number}");
    }
    assert_eq!(times(Layer::transactional, |layer| layer).await, (30, 0));
    assert_eq!(times(Layer::transactional, Layer::recommended).await, (30, 35));
}

#[tokio::test(start_paused = true)]
async fn the_lease_of_a_once_is_180_s_unless_it_is_resumable() {
    for (is_resumable, expected) in [(false, 180), (true, 30)] {
        let (store, charges) = (Ledger::new(), Charges::held());
        let once = Once::new(store.clone());
        let once = if is_resumable { once.resumable() } else { once };
        let own = charges.clone();
        tokio::spawn(once.key("tenant", "k").run(async move |_| Ok::<_, ()>(own.charge().await.1)));
        charges.runs.reach(1).await;
        assert_eq!(lease(&store).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_the_first_retry_of_a_resumable_request_finishes_within_30_s() {
    let store = Arc::new(MemoryStore::new());
    fn resumable<S: Store>(store: S) -> IdempotencyLayer<S> {
        IdempotencyLayer::new(store).resumable().scope(|_| Some("tenant".into()))
    }
    crash(&store, |link, charges| post_to(&pay(&charges, &resumable(link)), &[], "{}")).await;
    let start = Instant::now();
    let retry = post_to(&pay(&Charges::free(), &resumable(store)), &[], "{}").await;
    assert_eq!(retry.status, 201);
    assert!(start.elapsed() < Duration::from_secs(22), "{:?}", start.elapsed());
}
