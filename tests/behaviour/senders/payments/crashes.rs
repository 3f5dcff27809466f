//! The payment webhook under `kill -9`, a restart of its database, and a call that hangs.

use std::{
    cell::Cell,
    env, io, iter,
    pin::pin,
    process::{self, Stdio},
    thread,
};

use futures_util::future::join;
use sqlx::PgPool;
use support::{calls::until, example::Running, log::Log, postgres, prelude::eventually, sql::SqlPool};
use tokio::time::{advance, pause, resume, timeout};
use tower_idempotency::store::{Lease, State};

use super::shop::{
    LOCK_WALLETS, SERVICE, Service, WebhookShop, calls, notifications, paid, printed_app, recipe, record,
    redeliver_until,
};
use crate::senders::{
    Duration, Store,
    stripe::{ENDPOINT, SECRET, deliver},
};

const DATABASE: &str = "TEST_WEBHOOK_DATABASE";

/// Starts a process that handles `evt_1` until it is killed. Its call to the notification service never returns.
fn instance(shop: &WebhookShop) -> Running {
    let mut command = support::process::command("senders::payments::crashes::child_process_handles_an_event");
    Running::start_quietly(command.env(DATABASE, shop.database.url()).stdin(Stdio::piped()))
}

#[tokio::test]
#[ignore = "a process of the tests in this file"]
async fn child_process_handles_an_event() {
    let pool = PgPool::connect(&env::var(DATABASE).expect("a test names the database")).await.unwrap();
    thread::spawn(|| {
        let _ = io::read_to_string(io::stdin());
        process::exit(0);
    });
    SERVICE.set(Service::Hangs);
    redeliver_until(200, &printed_app(pool).await, &paid("evt_1", "pi_1")).await;
}

/// Checks that an event is blocked for 30 s at most, and skips that time.
async fn skip_lease(shop: &WebhookShop, event: &str) {
    let id = record(event);
    let Some(found) = until("the store is up", async || shop.store.lookup(&id).await.ok()).await else { return };
    if let State::InFlight { lease_left } = found.state {
        assert!(lease_left <= Duration::from_secs(30), "{lease_left:?}");
        let over = Lease { term: Duration::ZERO, ..support::calls::LONG };
        // The run's own final write may come first.
        let _ = shop.store.renew(&id, found.token, over, None).await.unwrap();
    }
}

#[tokio::test]
async fn a_payment_is_booked_once_after_kill_9_between_its_writes() {
    let shop = WebhookShop::open().await;
    let lock = shop.pool.hold(LOCK_WALLETS).await;
    let instance = instance(&shop);
    shop.bookings_wait(1).await;
    drop(instance);
    drop(lock);
    assert_eq!(shop.ledger().await, (0, 0));

    skip_lease(&shop, "evt_1").await;
    redeliver_until(200, &shop.app, &paid("evt_1", "pi_1")).await;
    assert_eq!(shop.ledger().await, (1, 500));
    assert_eq!(notifications(), 1);
}

#[tokio::test]
async fn after_kill_9_past_the_commit_the_redelivery_repeats_only_the_call_with_its_key() {
    let shop = WebhookShop::open().await;
    let instance = instance(&shop);
    let key = iter::from_fn(|| instance.next_line()).find_map(|line| line.strip_prefix("notified ").map(str::to_owned));
    drop(instance);
    assert_eq!(shop.ledger().await, (1, 500));

    skip_lease(&shop, "evt_1").await;
    redeliver_until(200, &shop.app, &paid("evt_1", "pi_1")).await;
    assert_eq!(shop.ledger().await, (1, 500));
    assert_eq!(notifications(), 1);
    assert_eq!(calls().pop(), key);
}

#[tokio::test]
async fn a_restart_of_the_database_loses_and_doubles_no_payment() {
    check_restart(Service::Replies).await;
}

#[tokio::test]
async fn a_restart_of_the_database_loses_and_doubles_no_payment_whose_call_fails_meanwhile() {
    check_restart(Service::Fails).await;
}

/// Stops the database while one event is past its commit, and another is between its writes.
async fn check_restart(during_outage: Service) {
    let server = postgres::Server::own();
    let shop = WebhookShop::on(server.database().await).await;
    let committed = paid("evt_1", "pi_1");
    let halfway = paid("evt_2", "pi_2");
    let has_crashed = Cell::new(false);
    let deliver_until_crash = async |event| {
        while !has_crashed.get() {
            deliver(&shop.app, event).await;
        }
    };
    SERVICE.set(Service::Hangs);
    let restart = async {
        eventually(|| notifications() == 1).await;
        let lock = shop.pool.hold(LOCK_WALLETS).await;
        let crash = async {
            shop.bookings_wait(1).await;
            has_crashed.set(true);
            server.stop().await;
            drop(lock);
            SERVICE.set(during_outage);
            server.start().await;
        };
        join(deliver_until_crash(&halfway), crash).await;
    };
    join(deliver_until_crash(&committed), restart).await;
    assert_eq!(shop.ledger().await, (1, 500));

    SERVICE.set(Service::Replies);
    for (id, event) in [("evt_1", &committed), ("evt_2", &halfway)] {
        skip_lease(&shop, id).await;
        redeliver_until(200, &shop.app, event).await;
    }
    assert_eq!(shop.ledger().await, (2, 1000));
    assert_eq!(notifications(), 2);
}

#[tokio::test]
async fn a_call_that_hangs_holds_its_event_for_two_minutes_at_most() {
    let shop = WebhookShop::open().await;
    let event = paid("evt_1", "pi_1");
    SERVICE.set(Service::Hangs);
    let hanging = async {
        // On a busy machine, a delivery can fail before it makes the call.
        while calls().is_empty() {
            assert!(deliver(&shop.app, &event).await.is_server_error());
        }
    };
    let mut hanging = pin!(hanging);
    tokio::select! {
        () = &mut hanging => panic!("the call does not hang"),
        () = eventually(|| notifications() == 1) => {}
    }
    pause();
    advance(Duration::from_secs(121)).await;
    resume();
    timeout(Duration::from_secs(60), hanging).await.expect("the run is stopped");

    SERVICE.set(Service::Replies);
    redeliver_until(200, &shop.app, &event).await;
    assert_eq!(shop.ledger().await, (1, 500));
    assert_eq!(notifications(), 1);
}

#[tokio::test]
async fn the_caller_can_drain_a_handler_whose_sender_has_disconnected() {
    let shop = WebhookShop::open().await;
    let (app, layer) = recipe::payments(shop.database.pool(5).await, ENDPOINT, SECRET.to_owned()).await.unwrap();
    let event = paid("evt_1", "pi_1");
    SERVICE.set(Service::Hangs);
    tokio::select! {
        () = redeliver_until(200, &app, &event) => panic!("the call does not hang"),
        () = eventually(|| notifications() == 1) => {}
    }
    assert_ne!(layer.drain(Duration::ZERO).await, 0);
    SERVICE.set(Service::Replies);
    assert_eq!(layer.drain(Duration::from_secs(60)).await, 0);
    assert_eq!(shop.pool.number("select count(*) from idempotency_keys where status = 'COMPLETED'").await, 1);
}

#[tokio::test]
async fn a_booked_event_is_stuck_after_five_minutes_without_a_redelivery_which_still_finishes_it() {
    let (log, _guard) = Log::start();
    let shop = WebhookShop::open().await;
    let (app, layer) = recipe::payments(shop.database.pool(5).await, ENDPOINT, SECRET.to_owned()).await.unwrap();
    let event = paid("evt_1", "pi_1");
    SERVICE.set(Service::Fails);
    while calls().is_empty() {
        redeliver_until(500, &app, &event).await;
    }
    assert_eq!(layer.drain(Duration::from_secs(60)).await, 0);
    shop.pool.run("update idempotency_keys set lease_until = now() - interval '301 s'").await;

    // A new instance scans the store at once.
    let restarted = printed_app(shop.database.pool(5).await).await;
    eventually(|| !log.events("key_stuck", &["no-recovery"]).is_empty()).await;
    SERVICE.set(Service::Replies);
    redeliver_until(200, &restarted, &event).await;
    assert_eq!((shop.ledger().await, notifications()), ((1, 500), 1));
    let unfinished = "select count(*) from idempotency_keys where status <> 'COMPLETED'";
    until("the event is finished", async || (shop.pool.number(unfinished).await == 0).then_some(())).await;
}
