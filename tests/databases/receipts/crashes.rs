//! Processes crash around their commits: at each point of the crash test, and at random with `kill -9`.

use std::{
    collections::HashSet,
    env,
    io::{self, Read},
    process::{self, Child, Stdio},
    thread,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use support::{
    calls::{kept, until},
    sql::Kind,
};
use tower_idempotency::{
    Attempt, Once, StepError,
    testing::crash::{self, AsyncTrial},
};
use uuid::Uuid;

use super::app::{ReceiptShop, layer};

const STORE: &str = "TEST_RECEIPTS_STORE";

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread")]
async fn the_crash_test_passes_a_receipt_and_fails_a_step_around_the_same_transaction() {
    async fn pay(shop: ReceiptShop, attempt: Attempt, has_receipt: bool) -> Result<(), StepError<sqlx::Error>> {
        if has_receipt {
            attempt.commit_once("charge", |receipt| shop.charge("k", receipt)).await.map(drop)
        } else {
            attempt.step("charge", |_| async { shop.begin("k").await?.commit().await }).await
        }
    }
    for has_receipt in [true, false] {
        let report = crash::test_async(async |process| {
            let shop = ReceiptShop::on(Kind::Sqlite).await;
            let url = shop.url.clone();
            let send = move || {
                let shop = ReceiptShop::open(&url);
                let once = Once::from(layer(process.watch(shop.store.clone())));
                async move { once.key("", "k").run(move |attempt| pay(shop, attempt, has_receipt)).await.is_ok() }
            };
            AsyncTrial::new(send, async move || assert_eq!(shop.charges().await, ["k"]))
        })
        .await;
        assert_eq!(report.is_safe(), has_receipt, "{report}");
    }
}

/// Returns the numbers of keys and kills.
fn size() -> (i64, i64) {
    if support::is_thorough() { (10_000, 100) } else { (150, 6) }
}

#[tokio::test(flavor = "multi_thread")]
async fn under_kill_9_no_transaction_is_repeated_or_lost() {
    let (keys, kills) = size();
    for shop in ReceiptShop::each().await {
        let count = async |what| shop.pool.number(&format!("select count(*) from idempotency_keys where {what}")).await;
        let reach = async |goal| {
            until("the workers make progress", async || (count("status = 'COMPLETED'").await >= goal).then_some(()))
                .await;
        };
        let mut workers = [Worker::start(&shop), Worker::start(&shop)];
        for kill in 1..=kills {
            reach(keys * kill / (kills + 1)).await;
            workers.rotate_left(1);
            workers[0] = Worker::start(&shop);
        }
        reach(keys).await;
        drop(workers);

        let responses = stream::iter(0..keys).map(async |key| kept(&shop.store, &key.to_string()).await.unwrap());
        let responses: Vec<_> = responses.buffer_unordered(4).collect().await;
        let names =
            responses.iter().map(|stored| serde_json::from_slice::<[String; 2]>(stored.to_response().unwrap().body()));
        let reported: HashSet<_> = names.flat_map(Result::unwrap).collect();
        let (charges, interrupted) = (shop.charges().await, count("attempt > 1").await);
        println!("{keys} keys, {kills} kills, {interrupted} keys interrupted, {} charges", charges.len());
        assert_eq!(charges.len() as i64, 2 * keys);
        assert!(reported == HashSet::from_iter(charges), "the responses name other charges");
        assert!(interrupted > 0, "no kill met a run");
    }
}

/// Killed when it is dropped.
struct Worker(Child);

impl Worker {
    fn start(shop: &ReceiptShop) -> Self {
        let mut command = support::process::command("receipts::crashes::child_process_works");
        command.env(STORE, &shop.url);
        Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs each key without a response, until the process is killed or its input ends.
#[tokio::test]
#[ignore = "a process of the test above"]
async fn child_process_works() {
    let shop = ReceiptShop::open(&env::var(STORE).expect("the test above names the store"));
    thread::spawn(|| {
        let _ = io::stdin().read(&mut [0]);
        process::exit(0);
    });
    let once = Once::from(shop.layer().lease(Duration::from_secs(1))).no_wait();
    loop {
        let done = shop.pool.column("select idempotency_key from idempotency_keys where status = 'COMPLETED'", 0).await;
        let done = HashSet::<_>::from_iter(done);
        let mut open: Vec<_> = (0..size().0).map(|key| key.to_string()).filter(|key| !done.contains(key)).collect();
        fastrand::shuffle(&mut open);
        let run = async |key| {
            let shop = shop.clone();
            drop(once.key("tenant", key).run(|attempt| transfer(shop, attempt)).await);
        };
        stream::iter(open).for_each_concurrent(12, run).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn transfer(shop: ReceiptShop, attempt: Attempt) -> Result<[String; 2], StepError<sqlx::Error>> {
    let [debit, credit] = [(); 2].map(|()| Uuid::new_v4().to_string());
    Ok([
        attempt.commit_once("debit", |receipt| shop.charge(&debit, receipt)).await?,
        attempt.commit_once("credit", |receipt| shop.charge(&credit, receipt)).await?,
    ])
}
