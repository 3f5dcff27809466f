//! The crash test sees every task of the process, and its report says what it cannot see.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use support::calls::assert_mentions;
use tokio::{runtime::Handle, task::yield_now, time::sleep};
use tower_idempotency::{
    MemoryStore, Once,
    testing::crash::{self, AsyncTrial, Trial},
};

use super::{FAULTY, SAFE, World, finding_between, findings, random, trial};

#[test]
fn the_verdict_is_the_same_if_the_consumer_or_the_handler_spawns() {
    for (handlers, is_safe) in [(FAULTY, false), (SAFE, true)] {
        for (&(name, expected, handler), is_outside) in handlers.iter().flat_map(|case| [(case, true), (case, false)]) {
            let report = crash::test(|process| {
                let (world, once) = (World::default(), Once::new(process.watch(MemoryStore::new())));
                let end = world.clone();
                let send = move || {
                    let (key, world) = (once.key("orders", "7001"), world.clone());
                    async move {
                        tokio::time::pause();
                        if is_outside {
                            tokio::spawn(key.run(move |attempt| handler(world, attempt))).await.unwrap().is_ok()
                        } else {
                            key.run(async move |attempt| tokio::spawn(handler(world, attempt)).await?).await.is_ok()
                        }
                    }
                };
                Trial::new(send, move || assert_eq!(end.count(), expected))
            });
            assert_eq!(report.is_safe(), is_safe, "{name}, spawned by the consumer: {is_outside}: {report}");
        }
    }
}

#[test]
fn it_crashes_within_a_task_that_never_calls_the_store() {
    // Only a crash between the mail and its mark does harm.
    async fn mail_and_mark(world: World) {
        sleep(Duration::from_secs(1)).await;
        for _ in 0..10 {
            yield_now().await;
        }
        if world.stock.load(SeqCst) == 0 {
            world.mails.fetch_add(1, SeqCst);
            yield_now().await;
            world.stock.store(1, SeqCst);
        }
    }
    let report = trial(|world, _| Box::pin(async { Ok(tokio::spawn(mail_and_mark(world)).await?) }), [0, 1, 1]);
    finding_between(&report.to_string(), "claim", "response");
}

#[test]
fn it_sees_a_second_charge_after_the_response() {
    let handler: super::Handler = |world, _| {
        Box::pin(async move {
            world.charge("7001").await?;
            tokio::spawn(async move {
                for _ in 0..20 {
                    yield_now().await;
                }
                world.charge(random()).await
            });
            Ok(())
        })
    };
    assert!(!trial(handler, [1, 0, 0]).is_safe());
}

#[test]
fn a_task_that_never_rests_does_not_keep_the_test_from_ending() {
    let handler: super::Handler = |_, _| {
        tokio::spawn(async {
            loop {
                yield_now().await;
            }
        });
        Box::pin(async { Ok(()) })
    };
    assert!(trial(handler, [0, 0, 0]).is_safe());
}

#[test]
fn a_finding_is_reported_once_even_if_its_message_varies() {
    let report = crash::test(|process| {
        let (world, once) = (World::default(), Once::new(process.watch(MemoryStore::new())));
        let end = world.clone();
        let send = move || {
            let (key, world) = (once.key("orders", "7001"), world.clone());
            async move { key.run(async move |_| world.charge(random()).await).await.is_ok() }
        };
        Trial::new(send, move || assert_eq!(end.count(), [1, 0, 0], "{:?}", end.charges))
    });
    assert_eq!(findings(&report.to_string()).len(), 1, "{report}");
}

#[test]
fn a_safe_report_names_what_was_not_tested() {
    let report = trial(SAFE[1].2, SAFE[1].1).to_string();
    for limit in ["destructors", "spawn_blocking", "after the response"] {
        assert!(report.contains(limit), "{report}");
    }
    assert!(!report.contains("Process::watch"), "{report}");
    let unwatched = crash::test(|_| Trial::new(async || true, || ())).to_string();
    assert!(unwatched.contains("Process::watch"), "{unwatched}");
}

#[tokio::test]
async fn a_handler_on_a_runtime_that_does_not_crash_is_not_called_safe() {
    let report = crash::test_async(async |process| {
        let (server, once) = (Handle::current(), Once::new(process.watch(MemoryStore::new())));
        let send = move || {
            let key = once.key("orders", "7001");
            let served = server.spawn(async { key.run(async |_| World::default().mail().await).await.is_ok() });
            async { served.await.unwrap() }
        };
        AsyncTrial::new(send, async || ())
    })
    .await;
    assert!(!report.is_safe(), "{report}");
    assert_mentions(findings(&report.to_string())[0], &["runtime", "`send`"]);
}

#[tokio::test]
#[should_panic(expected = "a bug in the handler")]
async fn a_panic_in_the_process_fails_the_async_test() {
    crash::test_async(async |_| AsyncTrial::new(async || panic!("a bug in the handler"), async || ())).await;
}

#[test]
fn of_two_steps_side_by_side_the_report_names_the_faulty_one() {
    let handler: super::Handler = |world, attempt| {
        Box::pin(async move {
            let fee = attempt.step("fee", async |key| {
                sleep(Duration::from_secs(1)).await;
                world.charge(key).await
            });
            let (price, fee) = tokio::join!(attempt.step("price", async |_| world.charge(random()).await), fee);
            Ok(price.and(fee)?)
        })
    };
    let report = trial(handler, [2, 0, 0]).to_string();
    finding_between(&report, "start of the step \"price\"", "\"price\"");
    assert!(!report.contains("\"fee\""), "{report}");
}
