//! The runbook's commands for a gateway outage, run verbatim, reconcile 2,000 stuck keys and leave a correct ledger.

use std::{
    collections::{BTreeMap, HashMap},
    env, fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    http::{Request, StatusCode},
    routing::post,
};
use futures_util::{StreamExt, stream};
use serde_json::Value;
use support::{calls::until, postgres, read, redis_server, sqlite::Folder};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, OnAbandoned, PostgresStore, RedisStore, StepError, Store};

use crate::cli::{
    program::{id, outcomes},
    runbook::RUNBOOK,
};

const ORDERS: usize = 2000;

/// The second call of these orders loses its reply too.
const UNLUCKY: [usize; 2] = [3, 1003];

/// What the runbook tells the operator's script to add to a listed line.
const CHARGED: &str = r#""action": "settle-step", "result": "ch_7""#;
const DECLINED: &str = r#""action": "settle-step", "result": null"#;
const NOT_CHARGED: &str = r#""action": "retract-step""#;
const NO_STEP: &str = r#""action": "resume""#;

/// A gateway that does not deduplicate, and the shop's ledger.
#[derive(Default)]
struct Ledger {
    /// For the key of each step, its order and how often it was called.
    calls: HashMap<String, (usize, usize)>,
    charged: BTreeMap<usize, usize>,
    /// The charge of each order, or none if it was declined.
    booked: BTreeMap<usize, Option<usize>>,
}

type Shared = Arc<Mutex<Ledger>>;

/// The gateway has stored an error for the key of such an order.
fn is_failed(order: usize) -> bool {
    order % 10 == 1
}

impl Ledger {
    /// Each first call times out, and those of even orders take effect.
    fn charge(&mut self, order: usize, key: String) -> Result<Option<usize>, StatusCode> {
        let (_, calls) = self.calls.entry(key).or_insert((order, 0));
        *calls += 1;
        if order.is_multiple_of(2) || *calls > 1 && !is_failed(order) {
            *self.charged.entry(order).or_default() += 1;
        }
        let is_lost = *calls == 1 || is_failed(order) || *calls == 2 && UNLUCKY.contains(&order);
        if is_lost { Err(StatusCode::GATEWAY_TIMEOUT) } else { Ok(Some(order)) }
    }

    /// Does what the runbook asks of the operator's script.
    fn look_up(&self, line: &str) -> String {
        let listed: Value = serde_json::from_str(line).unwrap();
        let finding = match listed["unfinished"][0]["key"].as_str().map(|key| self.calls[key].0) {
            Some(order) if self.charged.contains_key(&order) => CHARGED.replace("\"ch_7\"", &order.to_string()),
            Some(order) if is_failed(order) => DECLINED.to_owned(),
            Some(_) => NOT_CHARGED.to_owned(),
            None => NO_STEP.to_owned(),
        };
        format!("{}, {finding}}}\n", line.strip_suffix('}').unwrap())
    }
}

async fn fulfil(ledger: Shared, attempt: Attempt, order: usize) -> Result<StatusCode, StepError<StatusCode>> {
    let charge = attempt.step("charge", async |key| ledger.lock().unwrap().charge(order, key)).await?;
    ledger.lock().unwrap().booked.insert(order, charge);
    Ok(if charge.is_some() { StatusCode::CREATED } else { StatusCode::PAYMENT_REQUIRED })
}

struct Operator {
    url: String,
    folder: Folder,
    ledger: Shared,
}

impl Operator {
    /// Runs a line of the runbook, and returns its exit code, its standard output and its standard error.
    fn run(&self, command: &str) -> (i32, String, String) {
        if let Some((from, to)) = command.strip_prefix("./look-up < ").and_then(|files| files.split_once(" > ")) {
            let (listed, ledger) =
                (fs::read_to_string(self.folder.path().join(from)).unwrap(), self.ledger.lock().unwrap());
            let findings: String = listed.lines().map(|line| ledger.look_up(line)).collect();
            fs::write(self.folder.path().join(to), findings).unwrap();
            return Default::default();
        }
        let programs = Path::new(env!("CARGO_BIN_EXE_idempotency")).parent().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", command]).current_dir(self.folder.path()).env("IDEMPOTENCY_STORE", &self.url);
        shell.env("PATH", format!("{}:{}", programs.display(), env::var("PATH").unwrap()));
        let ran = tokio::task::block_in_place(|| shell.output().unwrap());
        let [out, error] = [ran.stdout, ran.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (ran.status.code().unwrap(), out, error)
    }
}

async fn rescue(url: &str, store: impl Store + Clone) {
    let runbook = read(RUNBOOK);
    for finding in [CHARGED, DECLINED, NOT_CHARGED, NO_STEP] {
        assert!(runbook.contains(&format!("`{finding}`")), "{finding}");
    }
    let block = runbook.split("```").find(|block| block.contains("./look-up <")).unwrap();
    let commands = Vec::from_iter(block.lines().skip(1));
    let [list, look_up, dry_run, apply, check] = commands[..] else { panic!("{commands:?}") };
    let ledger = Shared::default();
    let operator = Operator { url: url.to_owned(), folder: Folder::new(), ledger: ledger.clone() };
    let service = |searches: bool| {
        let layer = IdempotencyLayer::new(store.clone()).resumable().scope(|_| Some("shop".into()));
        let layer = layer.on_abandoned(OnAbandoned::Refuse).store_timeout(Duration::from_secs(60));
        let (layer, ledger) = (if searches { layer } else { layer.without_search() }, ledger.clone());
        layer
            .recover_after(Duration::from_secs(1))
            .recover_from("order", |attempt, order| fulfil(ledger, attempt, order))
    };
    let own = ledger.clone();
    let handler = async |attempt: Attempt, order: String| {
        let order = attempt.decide("order", async || Ok(order.parse().unwrap())).await?;
        fulfil(own, attempt, order).await
    };
    let app = Router::new().route("/", post(handler)).route_layer(service(false));
    let pay = async |order: usize| {
        let request = Request::post("/").header("idempotency-key", format!("cart-{order}"));
        let response = app.clone().oneshot(request.body(Body::from(order.to_string())).unwrap()).await.unwrap();
        assert_eq!(response.status(), 504);
    };
    stream::iter(0..ORDERS).for_each_concurrent(100, pay).await;

    for command in [list, look_up] {
        assert_eq!(operator.run(command).0, 0, "{command}");
    }
    let (code, out, summary) = operator.run(dry_run);
    assert!(code == 0 && outcomes(&summary) == [2000, 0, 0, 0, 0], "{summary}");
    assert_eq!(out, "charge: 800 to retract\ncharge: 1000 to settle as a number\ncharge: 200 to settle as null\n");
    for counts in [[2000, 0, 0, 0, 0], [0, 2000, 0, 0, 0]] {
        let (code, out, summary) = operator.run(apply);
        assert!(code == 0 && out.lines().count() == ORDERS && outcomes(&summary) == counts, "{summary}");
    }
    let recovering = service(true);
    // Its first use starts the recovery scan.
    let _ = recovering.status(&id("shop", "cart-0")).await.unwrap();
    // Each is progress that the test can wait for, however slow the machine is.
    for done in (1..=20).map(|part| part * ORDERS / 20 - UNLUCKY.len()) {
        until("orders are booked", async || (ledger.lock().unwrap().booked.len() >= done).then_some(())).await;
    }
    until("the calls are repeated", async || (ledger.lock().unwrap().charged.len() == ORDERS / 10 * 9).then_some(()))
        .await;

    // The old findings say that the unlucky orders were not charged.
    let (code, _, summary) = operator.run(apply);
    assert!(code == 3 && outcomes(&summary) == [0, 1998, 2, 0, 0], "{summary}");
    // Each command is safe to repeat.
    let start_again = async || {
        for command in [list, list, look_up, look_up, dry_run, apply, apply] {
            assert!([0, 3].contains(&operator.run(command).0), "{command}");
        }
        (ledger.lock().unwrap().booked.len() == ORDERS && operator.run(check).1.is_empty()).then_some(())
    };
    until("no key is listed", start_again).await;
    let paid = (0..ORDERS).filter(|order| !is_failed(*order));
    let booked = (0..ORDERS).map(|order| (order, (!is_failed(order)).then_some(order)));
    let ledger = ledger.lock().unwrap();
    assert_eq!((&ledger.charged, &ledger.booked), (&paid.map(|order| (order, 1)).collect(), &booked.collect()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runbook_rescues_2000_keys_on_postgresql() {
    let database = postgres::Server::shared().database().await;
    let store = PostgresStore::new(database.pool(4).await);
    store.migrate().await.unwrap();
    store.migrate_receipts().await.unwrap();
    rescue(database.url(), store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runbook_rescues_2000_keys_on_redis() {
    let server = redis_server::Server::start(&[]);
    rescue(&server.url(), RedisStore::new(server.connect_patiently().await)).await;
}
