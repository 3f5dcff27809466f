//! The recovery function of a simulated service: it runs the handler's program again, or undoes its work.

use std::{sync::Arc, time::Duration};

use tower::BoxError;
use tower_idempotency::Attempt;

use super::{
    handler::{Failure, Run, Saved, Selling},
    ledger::Ledger,
    setup::Setup,
    world::World,
};

pub(super) const RECOVER_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recovery {
    Finish,
    Undo,
}

/// A call of the function, until it returns or is dropped.
struct Running(Ledger);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.lock().is_recovering = false;
    }
}

/// Finishes a resumable sale from its decision. Returns the number of its run, and how that has ended.
pub(super) async fn fulfil(
    setup: Arc<Setup>,
    world: Arc<dyn World>,
    attempt: Attempt,
    saved: Saved,
) -> (usize, Result<(), Failure>) {
    let ledger = world.ledger().clone();
    let number = ledger.lock().recovery_begins(attempt.key().as_str() == setup.key, attempt.number(), true);
    let (_running, run) = (Running(ledger.clone()), Run::numbered(number, world, attempt));
    ledger.occurs("a sale is recovered");
    let result = Selling::new(&run, setup.program.sale().unwrap()).fulfil(saved).await;
    // The function may ask for another try without a failed call, as a handler may.
    let result = result.and_then(|rows| if ledger.roll("end", 4) == 3 { Err(Failure::Interrupted) } else { Ok(rows) });
    (number, run.end(&result).await.map(drop))
}

/// Returns the number of its run.
pub(super) async fn recover(setup: Arc<Setup>, world: Arc<dyn World>, attempt: Attempt) -> Result<usize, BoxError> {
    let ledger = world.ledger().clone();
    let number = ledger.lock().recovery_begins(attempt.key().as_str() == setup.key, attempt.number(), false);
    let _running = Running(ledger.clone());
    if let Some((sale, recovery)) = setup.program.sale().zip(setup.recovery) {
        let run = Run::numbered(number, world, attempt);
        return match run.end(&Selling::new(&run, sale).recover(recovery).await).await {
            Ok(_) | Err(Failure::DeclinedAndDone) => {
                ledger.occurs("a sale is recovered");
                Ok(number)
            }
            Err(failure) => Err(format!("{failure:?}").into()),
        };
    }
    if setup.recovery == Some(Recovery::Finish) {
        let run = Run::numbered(number, world, attempt);
        run.handle(&setup.program).await.map_err(|failure| format!("{failure:?}"))?;
        ledger.occurs("Finish");
        return Ok(number);
    }
    let reported = ledger.lock().finished.clone();
    let steps = attempt.steps().await?;
    let is_seen = |name: &String| steps.iter().any(|step| step.name() == name && step.is_finished());
    let are_seen = reported.iter().all(|(name, key)| *key != setup.key || is_seen(name));
    ledger.lock().require(are_seen, "a recovery sees every finished step");
    let undo = async |_| {
        ledger.lock().step_begins(number, "undo", true);
        ledger.lock().has_begun_undo = true;
        world.work().await;
        world.hazard().await;
        if ledger.roll("undo", 4) == 3 { Err("the gateway is down") } else { Ok(()) }
    };
    attempt.step("undo", undo).await.inspect_err(|error| ledger.lock().note_exceeded_limit(error))?;
    ledger.occurs("Undo");
    let mut ledger = ledger.lock();
    ledger.finished.insert("undo".to_owned(), setup.key.clone());
    ledger.runs[number].ending = Some(Err(Failure::Declined));
    Ok(number)
}
