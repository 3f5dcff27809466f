//! One version of a handler crashes, and the next one gets the retry.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tower_idempotency::testing::crash::{AsyncTrial, Process};

use super::*;

const STEPS: Handler = |world, attempt| Box::pin(pay(world, attempt, &["price", "fee"], false));
const ITEMS: Handler = |world, attempt| Box::pin(pay(world, attempt, &["line 1", "line 2"], true));
const RENAMED_ITEMS: Handler = |world, attempt| Box::pin(pay(world, attempt, &["line-1", "line-2"], true));

async fn pay(world: World, attempt: Attempt, names: &[&str], as_items: bool) -> Result<(), BoxError> {
    for name in names {
        let charge = async |key| world.charge(key).await;
        if as_items { attempt.item(name, charge).await? } else { attempt.step(name, charge).await? }
    }
    Ok(())
}

/// Returns the world, and a `send` for each version.
fn versions(process: &Process, handlers: [Handler; 2]) -> (World, [impl Fn() -> Sent + Send + use<>; 2]) {
    let (world, store) = (World::default(), Arc::new(process.watch(MemoryStore::new())));
    let sends = handlers.map(|handler| {
        let (world, store) = (world.clone(), store.clone());
        move || -> Sent {
            tokio::time::pause();
            let (key, world) = (Once::new(store.clone()).key("orders", "7001"), world.clone());
            Box::pin(async move { key.run(move |attempt| handler(world, attempt)).await.is_ok() })
        }
    });
    (world, sends)
}

type Sent = Pin<Box<dyn Future<Output = bool>>>;

fn deploy(old: Handler, new: Handler) -> Report {
    crash::test(|process| {
        let (world, [old, new]) = versions(process, [old, new]);
        Trial::new(old, move || assert_eq!(world.count()[0], 2, "charges")).retry_with(new)
    })
}

fn is_blocked_by_deployment(finding: &str) -> bool {
    finding.contains(UNANSWERED) && finding.contains(DEPLOYED)
}

#[test]
fn it_finds_a_renamed_item_that_runs_twice() {
    assert!(trial(ITEMS, [2, 0, 0]).is_safe() && trial(RENAMED_ITEMS, [2, 0, 0]).is_safe());
    let report = deploy(ITEMS, RENAMED_ITEMS).to_string();
    assert!(finding_between(&report, "\"line 2\"", "response").contains("left: 4"), "{report}");
    assert!(report.contains(DEPLOYED) && !report.contains(IN_STEP), "{report}");
}

#[test]
fn it_finds_a_renamed_step_that_blocks_the_key() {
    let report = deploy(STEPS, |world, attempt| Box::pin(pay(world, attempt, &["amount", "fee"], false))).to_string();
    assert!(is_blocked_by_deployment(finding_between(&report, "\"price\"", "\"fee\"")), "{report}");
}

#[test]
fn it_finds_a_step_whose_result_has_another_type() {
    let report = deploy(STEPS, |world, attempt| {
        Box::pin(async move {
            attempt.step("price", async |key| world.charge(key).await.map(|()| 1999)).await?;
            Ok(attempt.step("fee", async |key| world.charge(key).await).await?)
        })
    });
    assert!(findings(&report.to_string()).into_iter().any(is_blocked_by_deployment), "{report}");
}

#[test]
fn it_reports_nothing_about_a_safe_deployment() {
    let with_a_last_step: Handler = |world, attempt| {
        Box::pin(async move {
            pay(world, attempt.clone(), &["price", "fee"], false).await?;
            Ok(attempt.step("note", async |_| Ok::<_, Failure>(())).await?)
        })
    };
    let reordered: Handler = |world, attempt| Box::pin(pay(world, attempt, &["line 2", "line 1"], true));
    for report in [deploy(STEPS, with_a_last_step), deploy(ITEMS, reordered)] {
        assert!(report.is_safe(), "{report}");
    }
}

#[test]
fn only_a_crash_deploys_the_next_version() {
    let fails_once: Handler = |world, attempt| {
        Box::pin(async move { if attempt.is_rerun() { STEPS(world, attempt).await } else { Err("busy".into()) } })
    };
    let report = deploy(fails_once, |_, _| Box::pin(async { Err("broken".into()) }));
    assert!(!report.is_safe() && !findings(&report.to_string()).into_iter().any(is_without_crash), "{report}");
}

#[tokio::test]
async fn an_async_trial_retries_with_the_next_version_too() {
    for (new, is_safe) in [(ITEMS, true), (RENAMED_ITEMS, false)] {
        let report = crash::test_async(async |process| {
            let (world, [old, new]) = versions(&process, [ITEMS, new]);
            AsyncTrial::new(old, async move || assert_eq!(world.count()[0], 2)).retry_with(new)
        });
        assert_eq!(report.await.is_safe(), is_safe);
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Order {
    cents: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct WithField {
    cents: u32,
    is_screened: bool,
}

/// The recipe of docs/handlers.md.
#[derive(Default, Serialize, Deserialize)]
struct WithDefault {
    cents: u32,
    #[serde(default)]
    is_screened: bool,
}

/// Makes two charges. If `screens` says so, a step before them does nothing.
async fn order<D>(world: World, attempt: Attempt, new: D, screens: fn(&D) -> bool) -> Result<(), BoxError>
where
    D: Serialize + DeserializeOwned,
{
    if screens(&attempt.decide("order", async || Ok::<_, Failure>(new)).await?) {
        attempt.step("screen", async |_| Ok::<_, Failure>(())).await?;
    }
    pay(world, attempt, &["price", "fee"], false).await
}

const FIRST: Handler = |world, attempt| Box::pin(order(world, attempt, Order::default(), |_| false));
const NEW_STEP: Handler = |world, attempt| Box::pin(order(world, attempt, Order::default(), |_| true));
const NEW_FIELD: Handler = |world, attempt| Box::pin(order(world, attempt, WithField::default(), |_| false));
const SWITCHED_OFF: Handler =
    |world, attempt| Box::pin(order(world, attempt, WithDefault::default(), |order| order.is_screened));
const GUARDED: Handler = |world, attempt| {
    Box::pin(order(world, attempt, WithDefault { cents: 0, is_screened: true }, |order| order.is_screened))
};

#[test]
fn a_field_with_a_default_lets_a_deployment_add_a_step_and_a_second_one_lets_it_roll_back() {
    let both_ways = [(FIRST, SWITCHED_OFF), (SWITCHED_OFF, GUARDED)].map(|(old, new)| [(old, new), (new, old)]);
    for (old, new) in [(FIRST, GUARDED)].into_iter().chain(both_ways.concat()) {
        let report = deploy(old, new);
        assert!(report.is_safe(), "{report}");
    }
    for (old, new) in [(FIRST, NEW_STEP), (FIRST, NEW_FIELD), (GUARDED, FIRST)] {
        let report = deploy(old, new).to_string();
        assert!(
            findings(&report).into_iter().any(is_blocked_by_deployment) && report.contains("`#[serde(default)]`"),
            "{report}"
        );
    }
}

#[test]
fn a_deployment_can_remove_a_step_that_it_skips() {
    let report = deploy(NEW_STEP, |world, attempt| {
        attempt.skip_step("screen");
        FIRST(world, attempt)
    });
    assert!(report.is_safe(), "{report}");
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_stranded_order_names_the_cure_which_then_finishes_it() {
    for mistake in [NEW_STEP, NEW_FIELD] {
        let (world, once) = (World::default(), Once::new(MemoryStore::new()).resumable());
        let run = |handler: Handler, world: World| once.key("orders", "7001").run(move |it| handler(world, it));
        let interrupted: Handler = |world, it| Box::pin(async { FIRST(world, it).await.and(Err("down".into())) });
        run(interrupted, world.clone()).await.unwrap_err();
        let error = run(mistake, world.clone()).await.unwrap_err().to_string();
        assert!(error.contains("`#[serde(default)]`") && error.contains("screen"), "{error}");
        run(GUARDED, world.clone()).await.unwrap();
        assert_eq!(world.count()[0], 2);
    }
}
