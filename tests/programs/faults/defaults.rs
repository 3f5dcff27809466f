//! Clients retry 1,000 orders while instances are killed or restarted. No option for time is set, so a run takes minutes.
//!
//! Each handler works for 150 ms, and then charges at the gateway. docs/costs.md has the command.

mod shop;

use std::time::Duration;

use futures_util::future::join_all;
use support::calls::until;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use self::shop::{SETUP, Setup};
use crate::faults::{
    campaign::INSTANCES,
    deployment::{Deployment, Mode},
    fleet::Fleet,
    gateway::Order,
    instance::{Instance, with},
};

const ORDERS: usize = 1000;
const STOPS: usize = 10;
const BETWEEN_ORDERS: Duration = Duration::from_millis(10);

/// The default deadline of the crate's client.
const DEADLINE: Duration = Duration::from_secs(300);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the default leases"]
async fn postgresql_doubles_no_order_under_kills_and_blocks_none_under_restarts() {
    check(async || Deployment::postgres(Mode::Plain).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the default leases"]
async fn redis_doubles_no_order_under_kills_and_blocks_none_under_restarts() {
    check(Deployment::redis).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the default leases"]
async fn sqlite_doubles_no_order_under_kills_and_blocks_none_under_restarts() {
    check(async || Deployment::sqlite(Mode::Plain)).await;
}

async fn check(deploy: impl AsyncFn() -> Deployment) {
    let restart = |instance: &mut Instance| assert_eq!(instance.restart(), 0, "a request was left unfinished");
    let restarted = run(deploy().await, Setup::OneLiner, "restarts", restart).await;
    assert_eq!(restarted, Counts { confirmed: ORDERS, ..Counts::default() });

    let killed = async |setup| run(deploy().await, setup, "kills", Instance::kill).await;
    let (one_liner, resumable, control) =
        tokio::join!(killed(Setup::OneLiner), killed(Setup::Resumable), killed(Setup::Rerun));
    assert_eq!((one_liner.doubled, one_liner.confirmed + one_liner.blocked), (0, ORDERS));
    assert!(one_liner.blocked > 0, "no kill has hit a handler");
    assert_eq!(resumable, Counts { confirmed: ORDERS, ..Counts::default() });
    assert!(control.doubled > 0, "the test cannot detect a second charge");
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Counts {
    /// Orders that were charged, and whose client got 201.
    confirmed: usize,
    doubled: usize,
    /// Orders whose client got a final `outcome-unknown`.
    blocked: usize,
    blocked_without_charge: usize,
}

async fn run(deployment: Deployment, setup: Setup, what: &str, stop: fn(&mut Instance)) -> Counts {
    let fleet = Fleet::<()>::start(deployment, shop::TEST, &[(SETUP, serde_json::to_string(&setup).unwrap())]).await;
    let fleet = &fleet;
    // Each wave of orders starts when the instance that the last wave has lost is back.
    let stopped = &watch::Sender::new(0);
    let mut waves = Vec::new();
    for wave in 0..STOPS {
        waves.push(async move {
            stopped.subscribe().wait_for(|count| *count >= wave).await.unwrap();
            let orders = (0..ORDERS / STOPS).map(|number| async move {
                sleep(BETWEEN_ORDERS * u32::try_from(number).unwrap()).await;
                order(fleet).await
            });
            let fault = async {
                let charged = || fleet.gateway.orders().iter().filter(|order| order.key.is_some()).count();
                let half = charged() + ORDERS / STOPS / 2;
                until("half of a wave is charged", async || (charged() >= half).then_some(())).await;
                with(fleet.instance(wave % INSTANCES), stop).await;
                stopped.send_replace(wave + 1);
            };
            tokio::join!(join_all(orders), fault).0
        });
    }
    let replies = join_all(waves).await.concat();

    let mut counts = Counts::default();
    for (number, is_confirmed) in replies {
        let charges = fleet.gateway.orders()[number].charges.len();
        counts.confirmed += usize::from(is_confirmed && charges > 0);
        counts.doubled += usize::from(charges > 1);
        counts.blocked += usize::from(!is_confirmed);
        counts.blocked_without_charge += usize::from(!is_confirmed && charges == 0);
    }
    println!("{}, {setup:?}, {STOPS} {what}: {counts:?}", fleet.deployment.store_name());
    counts
}

/// Sends an order until its reply is final. Returns its number, and whether it was confirmed rather than blocked.
async fn order(fleet: &Fleet<()>) -> (usize, bool) {
    let number = fleet.gateway.expect(Order::new((), &[]));
    let end = Instant::now() + DEADLINE;
    for instance in (0..INSTANCES).cycle().skip(number) {
        let request = fleet.http.post(fleet.url(instance).await).header("idempotency-key", format!("order-{number}"));
        if let Ok(response) = request.body(number.to_string()).send().await {
            let (status, is_retryable) = (response.status(), response.headers().contains_key("retry-after"));
            match response.text().await {
                Ok(_) if status == 201 => return (number, true),
                Ok(problem) if !is_retryable && !status.is_server_error() => {
                    assert!(problem.contains("outcome-unknown"), "order {number}: {problem}");
                    break;
                }
                _ => {}
            }
        }
        assert!(Instant::now() < end, "order {number} has no final reply");
        sleep(Duration::from_secs(3)).await;
    }
    (number, false)
}
