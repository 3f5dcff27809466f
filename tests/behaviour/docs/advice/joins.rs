//! An order that charges and reserves concurrently is refunded only if it uses `join!`, as `docs/handlers.md` advises.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use support::calls::assert_mentions;
use tokio::time::sleep;
use tower_idempotency::{Attempt, MemoryStore, Once, OnceError, StepError};

/// A gateway's payments in cents, by their idempotency keys.
type Ledger = Arc<Mutex<BTreeMap<String, i64>>>;

#[derive(Clone, Copy)]
enum Macro {
    Join,
    TryJoin,
}

enum Failure {
    SoldOut,
    Step(StepError<&'static str>),
}

/// The first call is slower than the reservation, and its repeats are faster.
async fn transfer(attempt: &Attempt, ledger: &Ledger, name: &str, cents: i64) -> Result<(), StepError<&'static str>> {
    let call = async |key| {
        ledger.lock().unwrap().insert(key, cents);
        sleep(Duration::from_millis(if attempt.is_rerun() { 20 } else { 900 })).await;
        Ok(())
    };
    attempt.step(name, call).await
}

/// Saves "sold out" as a value, and then turns it into an error.
async fn reserve(attempt: &Attempt) -> Result<u32, Failure> {
    let call = async |_| {
        sleep(Duration::from_millis(100)).await;
        Ok(None)
    };
    attempt.step("reserve", call).await.map_err(Failure::Step)?.ok_or(Failure::SoldOut)
}

async fn buy(attempt: Attempt, ledger: Ledger, joins_with: Macro) -> Result<String, StepError<&'static str>> {
    let charge = async { transfer(&attempt, &ledger, "charge", 1999).await.map_err(Failure::Step) };
    let both = match joins_with {
        Macro::Join => {
            let (charged, seat) = tokio::join!(charge, reserve(&attempt));
            charged.and(seat)
        }
        Macro::TryJoin => tokio::try_join!(charge, reserve(&attempt)).map(|((), seat)| seat),
    };
    match both {
        Ok(seat) => Ok(format!("seat {seat}")),
        Err(Failure::SoldOut) => transfer(&attempt, &ledger, "refund", -1999).await.map(|()| "refunded".into()),
        Err(Failure::Step(error)) => Err(error),
    }
}

/// Makes an attempt with each macro. Returns the last result or the text of its error, and the customer's net payment.
async fn attempts(macros: &[Macro]) -> (String, i64) {
    let once = Once::new(MemoryStore::new()).resumable();
    let ledger = Ledger::default();
    let mut last = String::new();
    for &joins_with in macros {
        let ledger = ledger.clone();
        last = match once.key("orders", "k").run(move |attempt| buy(attempt, ledger, joins_with)).await {
            Ok(ran) => ran.into_result(),
            Err(OnceError::Failed(error)) => error.to_string(),
            Err(other) => panic!("{other:?}"),
        };
    }
    (last, ledger.lock().unwrap().values().sum())
}

#[tokio::test(start_paused = true)]
async fn a_sold_out_order_is_refunded_with_join() {
    assert_eq!(attempts(&[Macro::Join]).await, ("refunded".into(), 0));
}

#[tokio::test(start_paused = true)]
async fn with_try_join_no_attempt_refunds_and_the_error_advises_join() {
    for count in 1..=3 {
        let (error, paid) = attempts(&vec![Macro::TryJoin; count]).await;
        assert_eq!(paid, 1999);
        assert_mentions(&error, &["\"charge\"", "cancelled", "`try_join!`", "`join!`"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deployment_with_join_refunds_the_orders_that_try_join_has_left() {
    assert_eq!(attempts(&[Macro::TryJoin, Macro::TryJoin, Macro::Join]).await, ("refunded".into(), 0));
}
