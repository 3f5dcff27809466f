//! When the purge and the recovery scan start, and how to turn them off.

use axum::{Router, routing::post};
use tokio::runtime::Handle;
use tower::Layer;
use tower_idempotency::{
    StepError,
    testing::{Faulty, Operation},
};

use super::app::*;

/// With paused time, this passes only when all tasks are idle.
const MOMENT: Duration = Duration::from_millis(1);

/// Returns a store in which a process has left the key `k` of the work `payments` half done, ten minutes ago.
async fn after_a_crash() -> Arc<Faulty<MemoryStore>> {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let work = async |attempt: Attempt| {
        attempt.step("charge", async |key| Ok::<_, ()>(key)).await?;
        Err::<(), _>(StepError::Failed(()))
    };
    refunding_once(store.clone()).0.without_purge().key("shop", "k").run(work).await.unwrap_err();
    sleep(10 * MINUTE).await;
    store
}

fn refunding_once(store: impl Store) -> (Once, Runs) {
    let refunds = Runs::default();
    let own = refunds.clone();
    (Once::new(store).recover("payments", async move |_| Ok(own.count())), refunds)
}

#[tokio::test(start_paused = true)]
async fn a_store_that_cannot_list_its_records_gets_one_warning_and_no_scan() {
    let (log, _guard) = support::log::Log::start();
    let _once = refunding_once(support::map_store::MapStore::new(None)).0.lease(MINUTE);
    assert_eq!(log.events("store_cannot_list", &["WARN"]).len(), 1);
    sleep(10 * MINUTE).await;
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_recommended_layer_starts_no_task_until_it_is_applied() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = layer(store.clone()).recommended();
    sleep(DAY).await;
    assert_eq!((Handle::current().metrics().num_alive_tasks(), store.calls(Operation::Purge)), (0, 0));
    let _service = layer.layer(());
    sleep(MOMENT).await;
    assert_eq!((Handle::current().metrics().num_alive_tasks(), store.calls(Operation::Purge)), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_layer_recovers_as_soon_as_it_is_applied() {
    let (layer, refunds) = refunding(layer(after_a_crash().await), "payments");
    let _service = layer.layer(());
    sleep(MOMENT).await;
    assert_eq!(refunds.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_clone_that_brings_another_function_does_not_wait_for_the_next_search() {
    let base = layer(after_a_crash().await).recommended();
    let _first = base.layer(());
    sleep(MOMENT).await;
    let (payments, refunds) = refunding(base, "payments");
    let _second = payments.layer(());
    sleep(MOMENT).await;
    assert_eq!(refunds.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_call_of_an_operator_starts_the_search() {
    let (layer, by_layer) = refunding(layer(after_a_crash().await), "payments");
    let (once, by_once) = refunding_once(after_a_crash().await);
    let _ = (layer.status(&id("other")).await.unwrap(), once.release(&id("other")).await.unwrap());
    sleep(MOMENT).await;
    assert_eq!([by_layer.total(), by_once.total()], [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_once_that_waits_for_its_first_message_recovers_within_a_lease() {
    let (_once, refunds) = refunding_once(after_a_crash().await);
    sleep(3 * MINUTE + MOMENT).await;
    assert_eq!(refunds.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_recommended_once_that_waits_for_its_first_message_reports_half_done_work() {
    let store = after_a_crash().await;
    let (log, _guard) = support::log::Log::start();
    let _once = Once::new(store).recommended();
    sleep(4 * MINUTE).await;
    assert_eq!(log.events("steps_overdue", &["WARN", "list --half-done"]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_option_that_is_set_seconds_after_recover_applies_to_the_first_search() {
    let (once, refunds) = refunding_once(after_a_crash().await);
    sleep(Duration::from_secs(5)).await;
    let _once = once.recover_after(60 * MINUTE);
    sleep(40 * MINUTE).await;
    assert_eq!(refunds.total(), 0);
    sleep(20 * MINUTE).await;
    assert_eq!(refunds.total(), 1);
}

#[test]
fn a_layer_that_was_applied_outside_of_a_runtime_recovers_after_its_first_use() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (layer, refunds) = refunding(layer(runtime.block_on(after_a_crash())), "payments");
    let _app: Router = Router::new().route("/", post(())).route_layer(layer.clone());
    runtime.block_on(async {
        assert!(!is_completed(&layer, "other").await);
        sleep(MOMENT).await;
    });
    assert_eq!(refunds.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_purge_and_the_search_of_a_layer_are_turned_off_separately() {
    for (purges, searches) in [(false, false), (false, true), (true, false)] {
        let store = after_a_crash().await;
        let (mut layer, refunds) = refunding(layer(store.clone()).recommended(), "payments");
        layer = if purges { layer } else { layer.without_purge() };
        layer = if searches { layer } else { layer.without_search() };
        pay(&layer, "idle").await;
        sleep(10 * MINUTE).await;
        assert_eq!((store.calls(Operation::Purge) > 0, refunds.total() > 0), (purges, searches));
    }
}

#[tokio::test(start_paused = true)]
async fn the_purge_and_the_search_of_a_once_are_turned_off_separately() {
    for (purges, searches) in [(false, false), (false, true), (true, false)] {
        let store = after_a_crash().await;
        let (mut once, refunds) = refunding_once(store.clone());
        once = if purges { once.recommended() } else { once.recommended().without_purge() };
        once = if searches { once } else { once.without_search() };
        once.key("shop", "other").run(async |_| Ok::<_, ()>(0)).await.unwrap();
        sleep(10 * MINUTE).await;
        assert_eq!((store.calls(Operation::Purge) > 0, refunds.total() > 0), (purges, searches));
    }
}

#[tokio::test(start_paused = true)]
async fn one_instance_recovers_what_an_instance_without_a_search_has_left() {
    let store = Arc::new(MemoryStore::new());
    let (serving, by_serving) = refunding(layer(store.clone()).without_search(), "payments");
    let (_searching, by_searching) = refunding(layer(store), "payments");
    pay(&serving, "k").await;
    sleep(10 * MINUTE).await;
    assert_eq!([by_serving.total(), by_searching.total()], [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_new_layer_and_a_new_once_purge_their_expired_records_unless_that_is_turned_off() {
    for purges in [true, false] {
        let stores = [(); 2].map(|()| Arc::new(MemoryStore::new()));
        let layer = layer(Arc::clone(&stores[0])).retention(MINUTE);
        let once = Once::new(Arc::clone(&stores[1])).retention(MINUTE);
        let (layer, once) = if purges { (layer, once) } else { (layer.without_purge(), once.without_purge()) };
        browse(&layer, "k").await;
        once.key("jobs", "k").run(async |_| Ok::<_, ()>(())).await.unwrap();
        sleep(HOUR).await;
        for store in &stores {
            assert_eq!(store.purge(10).await.unwrap(), usize::from(!purges));
        }
    }
}
