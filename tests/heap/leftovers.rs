//! The crate's own tables keep no entry for a key, a layer, a runtime or a pool that is gone.

use std::{thread, time::Duration};

use tokio::{runtime::Builder, time::sleep};
use tower_idempotency::{Attempt, IdempotencyKey, MemoryStore, Once, Settled, StepError, store::RecordId};

use crate::{alone, held};

const SECOND: Duration = Duration::from_secs(1);

/// Asserts that the heap stops growing while this is repeated. A table may still grow once, and the test runner
/// allocates too, so one quiet stretch is enough. Each stretch is as long as all before it, so a leak shows in each.
async fn assert_leaves_nothing(mut round: impl AsyncFnMut(usize)) {
    let mut growth = Vec::new();
    for numbers in [0..256, 256..512, 512..1024, 1024..2048, 2048..4096] {
        let before = held();
        for number in numbers.clone() {
            round(number).await;
        }
        growth.push(held().abs_diff(before) / numbers.len());
        if growth.last() < Some(&8) {
            return;
        }
    }
    panic!("each round leaves {growth:?} bytes");
}

async fn succeed(_: Attempt) -> Result<(), ()> {
    sleep(SECOND).await;
    Ok(())
}

async fn forget(once: &Once, key: &str) {
    let id = RecordId::new("jobs".into(), IdempotencyKey::new(key).unwrap());
    assert_eq!(once.forget(&id).await.unwrap(), Settled::Done);
}

#[tokio::test(start_paused = true)]
async fn runs_and_their_waiting_duplicates_leave_nothing() {
    alone();
    let once = Once::new(MemoryStore::new()).wait(10 * SECOND).retention(SECOND);
    assert_leaves_nothing(async |key| {
        let run = || once.key("jobs", key.to_string()).run(succeed);
        tokio::try_join!(run(), run(), run()).unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn recovered_keys_leave_nothing() {
    alone();
    let once = Once::new(MemoryStore::new()).recover_after(SECOND);
    let once = once.recover("jobs", async |attempt| Ok(attempt.step_result::<()>("charge").await?));
    let fail = async |attempt: Attempt| {
        attempt.step("charge", async |_| Ok(())).await?;
        Err::<(), _>(StepError::Failed(()))
    };
    assert_leaves_nothing(async |key| {
        once.key("jobs", key.to_string()).run(fail).await.unwrap_err();
        // A scan for each key would be slow.
        if key % 128 == 127 {
            sleep(4 * SECOND).await;
            for key in key - 127..=key {
                forget(&once, &key.to_string()).await;
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn clones_with_other_options_and_work_around_a_nested_run_leave_nothing() {
    alone();
    let lasting = Once::new(MemoryStore::new()).recommended();
    assert_leaves_nothing(async |_| {
        let nested = lasting.clone().max_steps(7).key("jobs", "nested");
        let outer = Once::new(MemoryStore::new()).recommended();
        outer.key("jobs", "k").run(async |_| nested.run(succeed).await.map(drop)).await.unwrap();
        sleep(SECOND).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn nested_runs_of_one_once_leave_nothing() {
    alone();
    let outer = Once::new(MemoryStore::new()).recommended();
    let inner = Once::new(MemoryStore::new());
    assert_leaves_nothing(async |_| {
        let nested = inner.key("jobs", "nested");
        outer.key("jobs", "k").run(async |_| nested.run(succeed).await.map(drop)).await.unwrap();
        forget(&outer, "k").await;
        sleep(SECOND).await;
    })
    .await;
}

#[tokio::test]
async fn runtimes_that_have_ended_leave_nothing() {
    alone();
    let once = Once::new(MemoryStore::new()).recommended();
    let on_a_new_runtime = || {
        Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
            once.key("jobs", "k").run(succeed).await.unwrap();
            forget(&once, "k").await;
        });
    };
    assert_leaves_nothing(async |_| thread::scope(|scope| scope.spawn(on_a_new_runtime).join().unwrap())).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn stores_that_were_dropped_leave_nothing() {
    alone();
    // The pools stay, so that each has an address of its own.
    let options = sqlx::postgres::PgConnectOptions::new();
    let pools = Vec::from_iter((0..4096).map(|_| sqlx::PgPool::connect_lazy_with(options.clone())));
    let mut unused = pools.iter().cloned();
    assert_leaves_nothing(async |_| {
        drop(tower_idempotency::PostgresStore::new(unused.next().unwrap()));
        tokio::task::yield_now().await;
    })
    .await;
}
