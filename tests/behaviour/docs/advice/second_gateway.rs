//! Falling back to a second gateway, as `docs/handlers.md` advises.

use tower_idempotency::{Attempt, MemoryStore, Once, StepError};

use super::gateway::Gateway;

/// What the first gateway does with a call.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Call {
    Charges,
    ChargesAndTimesOut,
    Declines,
    RefusesConnection,
}

/// The two gateways get different step keys, so one `Gateway` counts the charges of both.
async fn pay(attempt: Attempt, call: Call, falls_back: &[Call], ledger: Gateway) -> Result<u8, StepError<Call>> {
    let charge = |key| ledger.charge(key);
    let first = async |key| {
        if matches!(call, Call::Charges | Call::ChargesAndTimesOut) {
            charge(key);
        }
        (call == Call::Charges || falls_back.contains(&call)).then_some(call == Call::Charges).ok_or(call)
    };
    let is_up = attempt.decide("gateway", async || Ok(call != Call::RefusesConnection)).await?;
    if is_up && attempt.step("first", first).await? {
        return Ok(1);
    }
    attempt.step("second", async |key| Ok(charge(key))).await.and(Ok(2))
}

/// Makes an attempt for each call. Returns the gateway that the result names, and the number of charges.
async fn attempts(mode: fn(Once) -> Once, calls: &[Call], falls_back: &'static [Call]) -> (Option<u8>, usize) {
    let once = mode(Once::new(MemoryStore::new()));
    let ledger = Gateway::default();
    let mut gateway = None;
    for &call in calls {
        let ledger = ledger.clone();
        let paid = once.key("orders", "k").run(move |attempt| pay(attempt, call, falls_back, ledger));
        gateway = paid.await.ok().map(|paid| paid.into_result());
    }
    (gateway, ledger.charges())
}

#[tokio::test(start_paused = true)]
async fn a_second_gateway_charges_once_only_if_it_follows_a_decline_or_a_decision() {
    use Call::*;
    let outage = [ChargesAndTimesOut, RefusesConnection, Charges];
    for mode in [|once| once, Once::recommended, Once::resumable] {
        assert_eq!(attempts(mode, &outage, &[Declines]).await, (Some(1), 1));
        assert_eq!(attempts(mode, &[Declines], &[Declines]).await, (Some(2), 1));
        assert_eq!(attempts(mode, &[RefusesConnection], &[Declines]).await, (Some(2), 1));
        for unproven in [&[ChargesAndTimesOut], &[RefusesConnection]] {
            assert_eq!(attempts(mode, &outage, unproven).await, (Some(2), 2));
        }
    }
}
