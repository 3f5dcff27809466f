//! `testing::crash` finds side effects that are repeated after a crash, and reports no false positives.

mod advice;
mod deployments;
#[cfg(unix)]
mod open_files;
#[cfg(feature = "postgres")]
mod postgres;
mod report;
#[cfg(feature = "sqlite")]
mod sqlite;
mod tasks;

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::task::yield_now;
use tower::BoxError;
use tower_idempotency::{
    Attempt, MemoryStore, Once,
    testing::crash::{self, Report, Trial},
};
use uuid::Uuid;

use report::{DEPLOYED, IN_STEP, OUTSIDE, UNANSWERED, finding_between, findings, is_without_crash};

/// What a handler can do in the world: charge at a gateway that takes keys, send mail through a service that takes none, and count
/// in a database.
#[derive(Clone, Default)]
struct World {
    charges: Arc<Mutex<Vec<String>>>,
    mails: Arc<AtomicUsize>,
    stock: Arc<AtomicUsize>,
}

type Failure = &'static str;
type Work = Pin<Box<dyn Future<Output = Result<(), BoxError>> + Send>>;
type Handler = fn(World, Attempt) -> Work;

impl World {
    async fn charge(&self, key: impl Into<String>) -> Result<(), Failure> {
        let key = key.into();
        yield_now().await;
        {
            let mut charges = self.charges.lock().unwrap();
            if !charges.contains(&key) {
                charges.push(key);
            }
        }
        yield_now().await;
        Ok(())
    }

    async fn has_charged(&self, key: &str) -> bool {
        yield_now().await;
        self.charges.lock().unwrap().iter().any(|charge| charge == key)
    }

    async fn mail(&self) -> Result<(), Failure> {
        yield_now().await;
        self.mails.fetch_add(1, SeqCst);
        yield_now().await;
        Ok(())
    }

    async fn take(&self) {
        yield_now().await;
        self.stock.fetch_add(1, SeqCst);
        yield_now().await;
    }

    /// How many charges, mails and items there are.
    fn count(&self) -> [usize; 3] {
        [self.charges.lock().unwrap().len(), self.mails.load(SeqCst), self.stock.load(SeqCst)]
    }
}

/// Tries a handler, which should leave so many charges, mails and items.
fn trial(handler: Handler, expected: [usize; 3]) -> Report {
    trial_with(|once| once, handler, expected)
}

/// The same with other options.
fn trial_with(configure: fn(Once) -> Once, handler: Handler, expected: [usize; 3]) -> Report {
    crash::test(move |process| {
        let (world, once) = (World::default(), configure(Once::new(process.watch(MemoryStore::new()))));
        let end = world.clone();
        let send = move || {
            let (once, world) = (once.clone(), world.clone());
            async move {
                // A step whose name has changed is waited for.
                tokio::time::pause();
                once.key("orders", "7001").run(move |attempt| handler(world, attempt)).await.is_ok()
            }
        };
        Trial::new(send, move || assert_eq!(end.count(), expected, "charges, mails, items"))
    })
}

fn random() -> String {
    Uuid::new_v4().to_string()
}

/// Handlers that do harm when their process dies.
const FAULTY: &[(&str, [usize; 3], Handler)] = &[
    ("a charge without a key", [1, 0, 0], |world, _| Box::pin(async move { Ok(world.charge(random()).await?) })),
    ("a key with the number of the attempt", [1, 0, 0], |world, attempt| {
        Box::pin(async move { Ok(world.charge(format!("7001-{}", attempt.number())).await?) })
    }),
    ("a step that ignores its key", [1, 0, 0], |world, attempt| {
        Box::pin(async move { Ok(attempt.step("charge", async |_| world.charge(random()).await).await?) })
    }),
    ("a new order number for each attempt", [1, 0, 0], |world, attempt| {
        Box::pin(async move {
            let order = random();
            Ok(attempt.step("charge", async |_| world.charge(order).await).await?)
        })
    }),
    ("a mail without a step", [0, 1, 0], |world, _| Box::pin(async move { Ok(world.mail().await?) })),
    ("a mail before the charge", [1, 1, 0], |world, attempt| {
        Box::pin(async move {
            world.mail().await?;
            Ok(attempt.step("charge", async |key| world.charge(key).await).await?)
        })
    }),
    ("a mail after the charge", [1, 1, 0], |world, attempt| {
        Box::pin(async move {
            attempt.step("charge", async |key| world.charge(key).await).await?;
            Ok(world.mail().await?)
        })
    }),
    ("a mail in the step of the charge", [1, 1, 0], |world, attempt| {
        let both = async move |key: String| {
            world.mail().await?;
            world.charge(key).await
        };
        Box::pin(async move { Ok(attempt.step("charge", both).await?) })
    }),
    ("a mail only in the first attempt", [1, 1, 0], |world, attempt| {
        Box::pin(async move {
            attempt.step("charge", async |key| world.charge(key).await).await?;
            if !attempt.is_rerun() {
                world.mail().await?;
            }
            Ok(())
        })
    }),
    ("a charge only in the first attempt", [1, 0, 0], |world, attempt| {
        Box::pin(async move { if attempt.is_rerun() { Ok(()) } else { Ok(world.charge("7001").await?) } })
    }),
    ("a count in a database", [0, 0, 1], |world, _| {
        Box::pin(async move {
            world.take().await;
            Ok(())
        })
    }),
    ("a count before the charge", [1, 0, 1], |world, attempt| {
        Box::pin(async move {
            world.take().await;
            Ok(world.charge(attempt.key().as_str()).await?)
        })
    }),
    ("a count after the charge", [1, 0, 1], |world, attempt| {
        Box::pin(async move {
            world.charge(attempt.key().as_str()).await?;
            world.take().await;
            Ok(())
        })
    }),
    ("a look-up before the effect is known", [1, 0, 0], |world, attempt| {
        Box::pin(async move {
            let key = format!("{}-{}", attempt.key().as_str(), random());
            if !world.has_charged(&key).await {
                world.charge(key).await?;
            }
            Ok(())
        })
    }),
    ("one key for two charges", [2, 0, 0], |world, attempt| {
        Box::pin(async move {
            world.charge(attempt.key().as_str()).await?;
            Ok(world.charge(attempt.key().as_str()).await?)
        })
    }),
    ("a step that is named after the attempt", [1, 0, 0], |world, attempt| {
        let name = format!("charge {}", attempt.number());
        Box::pin(async move {
            attempt.step(&name, async |key| world.charge(key).await).await?;
            Ok(attempt.step("end", async |_| Ok::<_, Failure>(())).await?)
        })
    }),
    ("two steps with one name", [2, 0, 0], |world, attempt| {
        Box::pin(async move {
            attempt.step("charge", async |key| world.charge(key).await).await?;
            Ok(attempt.step("charge", async |key| world.charge(key).await).await?)
        })
    }),
    ("steps in another order after a crash", [2, 0, 0], |world, attempt| {
        let names = if attempt.is_rerun() { ["fee", "price"] } else { ["price", "fee"] };
        Box::pin(async move {
            for name in names {
                attempt.step(name, async |key| world.charge(key).await).await?;
            }
            Ok(())
        })
    }),
    ("an own retry with a new key", [1, 0, 0], |world, attempt| {
        Box::pin(async move {
            for retry in 0..2 {
                world.charge(format!("{}-{retry}", attempt.key().as_str())).await?;
            }
            Ok(())
        })
    }),
    ("a mail in the background", [0, 1, 0], |world, _| {
        Box::pin(async move {
            tokio::spawn(async move { world.mail().await });
            Ok(())
        })
    }),
];

/// Handlers that are safe to retry.
const SAFE: &[(&str, [usize; 3], Handler)] = &[
    ("the key of the request", [1, 0, 0], |world, attempt| {
        Box::pin(async move { Ok(world.charge(attempt.key().as_str()).await?) })
    }),
    ("a step", [1, 0, 0], |world, attempt| {
        Box::pin(async move { Ok(attempt.step("charge", async |key| world.charge(key).await).await?) })
    }),
    ("two steps", [2, 0, 0], |world, attempt| {
        Box::pin(async move {
            attempt.step("price", async |key| world.charge(key).await).await?;
            Ok(attempt.step("fee", async |key| world.charge(key).await).await?)
        })
    }),
    ("steps in a loop", [5, 0, 0], |world, attempt| {
        Box::pin(async move {
            for item in 0..5 {
                attempt.step(&format!("item {item}"), async |key| world.charge(key).await).await?;
            }
            Ok(())
        })
    }),
    ("steps side by side", [2, 0, 0], |world, attempt| {
        Box::pin(async move {
            let price = attempt.step("price", async |key| world.charge(key).await);
            let fee = attempt.step("fee", async |key| world.charge(key).await);
            let (price, fee) = tokio::join!(price, fee);
            Ok(price.and(fee)?)
        })
    }),
    ("a look-up before the charge", [1, 0, 0], |world, attempt| {
        Box::pin(async move {
            if !world.has_charged(attempt.key().as_str()).await {
                world.charge(attempt.key().as_str()).await?;
            }
            Ok(())
        })
    }),
    ("a random number that a step keeps", [1, 0, 0], |world, attempt| {
        Box::pin(async move {
            let order = attempt.step("order", async |_| Ok::<_, Failure>(random())).await?;
            Ok(world.charge(order).await?)
        })
    }),
    ("a charge after a step that only read", [1, 0, 0], |world, attempt| {
        Box::pin(async move {
            let known = attempt.step("look up", async |key| Ok::<_, Failure>(world.has_charged(&key).await)).await?;
            assert!(!known);
            Ok(world.charge(attempt.key().as_str()).await?)
        })
    }),
    ("nothing but waiting", [0, 0, 0], |_, _| {
        Box::pin(async {
            yield_now().await;
            Ok(())
        })
    }),
];

#[test]
fn it_finds_every_planted_fault_and_says_when_the_process_died() {
    assert_eq!(FAULTY.len(), 20);
    for (name, expected, handler) in FAULTY {
        let report = trial(*handler, *expected);
        assert!(!report.is_safe(), "{name} was not found: {report}");
    }
    let report = trial(FAULTY[6].2, FAULTY[6].1).to_string();
    assert!(finding_between(&report, "\"charge\"", "response").contains(OUTSIDE), "{report}");
    let report = trial(FAULTY[2].2, FAULTY[2].1).to_string();
    assert!(report.contains(IN_STEP), "{report}");
}

#[test]
fn it_tries_each_moment_of_a_retry_too() {
    let report = trial(
        |world, attempt| {
            Box::pin(async move {
                if attempt.number() == 1 {
                    return Err("the stock service is busy".into());
                }
                Ok(world.mail().await?)
            })
        },
        [0, 1, 0],
    );
    assert!(!report.is_safe(), "{report}");
}

#[test]
fn it_reports_nothing_about_a_handler_that_is_safe() {
    // With the one in `sqlite`.
    assert_eq!(SAFE.len() + 1, 10);
    for (name, expected, handler) in SAFE {
        let report = trial(*handler, *expected);
        assert!(report.is_safe(), "{name}: {report}");
    }
}
