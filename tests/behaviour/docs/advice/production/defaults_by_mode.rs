//! The layers behave as the table "Defaults by mode" of `docs/concepts.md` says.

use std::future::pending;

use support::{calls::until, prelude::*, read, sqlite::Folder};
use tower_idempotency::{IdempotencyKey, KeySource, Once, Ran, SqliteStore, store::RecordId};

const MINUTE: Duration = Duration::from_secs(60);

type Memory = IdempotencyLayer<Arc<MemoryStore>>;
type Configure = fn(Memory) -> Memory;

/// Returns the lease, the wait and the retention in the row of a mode.
fn row(mode: &str) -> [String; 3] {
    let page = read("docs/concepts.md");
    let line = page.lines().find(|line| line.starts_with(&format!("| {mode}"))).unwrap();
    let cells = Vec::from_iter(line.split('|').map(str::trim));
    [3, 4, 5].map(|column| cells[column].to_owned())
}

fn duration(cell: &str) -> Duration {
    if cell == "none" { Duration::ZERO } else { humantime::parse_duration(cell).unwrap() }
}

fn scoped<S: Store>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer.scope(|_| Some("shop".into()))
}

fn webhook(layer: Memory) -> Memory {
    layer.webhook("shop", KeySource::header(HeaderName::from_static("idempotency-key")), |_, _| true)
}

/// Returns the lease of the key `hangs`, as soon as a run has claimed it.
async fn lease(store: &impl Store) -> Duration {
    let id = RecordId::new("shop".into(), IdempotencyKey::new("hangs").unwrap());
    let record = until("the key is claimed", async || store.lookup(&id).await.unwrap()).await;
    let State::InFlight { lease_left } = record.state else { panic!("{record:?}") };
    lease_left
}

/// Returns the lease of a request that hangs, and how long its duplicate waits.
async fn lease_and_wait(layer: &IdempotencyLayer<impl Store>, store: &impl Store) -> (Duration, Duration) {
    tokio::spawn(call(layer, "hangs", |_| pending()));
    let lease = lease(store).await;
    let start = Instant::now();
    let duplicate = call(layer, "hangs", |_| pending()).await.unwrap();
    assert!(duplicate.headers.contains_key("retry-after"), "{duplicate:?}");
    (lease, start.elapsed())
}

#[track_caller]
fn assert_about(measured: Duration, cell: &str) {
    assert!(measured.abs_diff(duration(cell)) < Duration::from_secs(3), "{measured:?} is not {cell}");
}

#[tokio::test(start_paused = true)]
async fn each_layer_has_the_lease_the_wait_and_the_retention_of_its_row() {
    let modes: [(&str, Configure); 4] = [
        ("plain, from `new`", scoped),
        ("plain, with `recommended`", |layer| scoped(layer).recommended()),
        ("[resumable]", |layer| scoped(layer).resumable()),
        ("[webhook]", webhook),
    ];
    for (mode, configure) in modes {
        let [lease, wait, retention] = row(mode);
        let store = Arc::new(MemoryStore::new());
        let layer = configure(IdempotencyLayer::new(store.clone()));
        let (real_lease, real_wait) = lease_and_wait(&layer, &store).await;
        assert_about(real_lease, &lease);
        assert_about(real_wait, &wait);

        let layer = configure(IdempotencyLayer::new(Arc::new(MemoryStore::new())));
        let send = async || call(&layer, "ends", async |_| Ok(Response::default())).await.unwrap();
        send().await;
        tokio::time::advance(duration(&retention) - MINUTE).await;
        assert!(send().await.is_replay(), "{mode}");
        tokio::time::advance(2 * MINUTE).await;
        assert!(!send().await.is_replay(), "{mode}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_once_in_memory_has_the_lease_and_the_retention_of_its_row() {
    let [documented_lease, _, retention] = row("[`Once`]");
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(store.clone());
    tokio::select! {
        _ = once.key("shop", "hangs").run(|_| pending::<Result<(), Infallible>>()) => unreachable!(),
        lease = lease(&store) => assert_about(lease, &documented_lease),
    }

    let once = Once::new(Arc::new(MemoryStore::new()));
    let runs = async || once.key("shop", "ends").run(async |_| Ok::<_, Infallible>(())).await.unwrap() == Ran::Now(());
    let in_memory = retention.split_once(", or ").unwrap().1.strip_suffix(" in a `MemoryStore`").unwrap();
    assert!(runs().await);
    tokio::time::advance(duration(in_memory) - MINUTE).await;
    assert!(!runs().await);
    tokio::time::advance(2 * MINUTE).await;
    assert!(runs().await);
}

#[ignore = "it waits for real timeouts, so `just release-check` runs it"]
#[tokio::test]
async fn a_transactional_layer_has_the_lease_and_the_waits_of_its_row() {
    let [lease, waits, _] = row("[transactional]");
    let (plain, recommended) = waits.strip_suffix(" with `recommended`").unwrap().split_once(", or ").unwrap();
    for (is_recommended, wait) in [(false, plain), (true, recommended)] {
        let folder = Folder::new();
        let store = SqliteStore::open(folder.path().join("shop.db")).await.unwrap();
        let layer = scoped(IdempotencyLayer::transactional(store.clone()));
        let layer = if is_recommended { layer.recommended() } else { layer };
        let (real_lease, real_wait) = lease_and_wait(&layer, &store).await;
        assert_about(real_lease, &lease);
        assert_about(real_wait, wait);
    }
}
