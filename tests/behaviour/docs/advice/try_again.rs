//! Trying again after a credit hold was returned, as `examples/recipes/try_again.rs` does.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use axum::response::{IntoResponse, Response};
use support::{charges::post_to, prelude::*};
use tokio::task::yield_now;
use tower_idempotency::testing::crash::{self, Trial, is_final};
use uuid::Uuid;

#[rustfmt::skip]
#[path = "../../../../examples/recipes/try_again.rs"]
mod recipe;

/// The gateway's holds. A hold's ID is its position.
static HOLDS: Mutex<Vec<Hold>> = Mutex::new(Vec::new());

/// What the services do for each account. An account's name is also its prompt.
static PLANS: Mutex<BTreeMap<String, Plan>> = Mutex::new(BTreeMap::new());

struct Hold {
    key: String,
    account: String,
    /// Each different call that has ended the hold.
    endings: BTreeMap<String, &'static str>,
}

#[derive(Default)]
struct Plan {
    /// How many calls the provider still refuses.
    refusals: usize,
    is_out_of_credit: bool,
    /// The function whose next call takes effect, and then times out.
    times_out: Option<&'static str>,
}

#[derive(Debug, thiserror::Error)]
#[error("the call has timed out")]
pub(super) struct Error;

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        StatusCode::BAD_GATEWAY.into_response()
    }
}

fn holds() -> MutexGuard<'static, Vec<Hold>> {
    HOLDS.lock().unwrap()
}

/// Sends a call's reply over the network, unless the account's plan loses it.
async fn reply<T>(account: &str, function: &str, result: T) -> Result<T, Error> {
    yield_now().await;
    let lost = PLANS.lock().unwrap().get_mut(account).unwrap().times_out.take_if(|name| *name == function);
    if lost.is_some() { Err(Error) } else { Ok(result) }
}

async fn hold_credit(key: String, account: &str) -> Result<Option<i64>, Error> {
    yield_now().await;
    if PLANS.lock().unwrap()[account].is_out_of_credit {
        return reply(account, "hold", None).await;
    }
    let id = {
        let mut holds = holds();
        if !holds.iter().any(|hold| hold.key == key) {
            holds.push(Hold { key: key.clone(), account: account.into(), endings: BTreeMap::new() });
        }
        holds.iter().position(|hold| hold.key == key).unwrap()
    };
    reply(account, "hold", Some(id.try_into().unwrap())).await
}

async fn end_hold(key: String, hold: i64, ending: &'static str) -> Result<(), Error> {
    yield_now().await;
    let account = {
        let hold = &mut holds()[usize::try_from(hold).unwrap()];
        hold.endings.insert(key, ending);
        hold.account.clone()
    };
    reply(&account, ending, ()).await
}

async fn charge_hold(key: String, hold: i64) -> Result<(), Error> {
    end_hold(key, hold, "charge").await
}

async fn return_hold(key: String, hold: i64) -> Result<(), Error> {
    end_hold(key, hold, "return").await
}

async fn generate(_key: String, prompt: &str) -> Result<Option<String>, Error> {
    let answer = {
        let mut plans = PLANS.lock().unwrap();
        let plan = plans.get_mut(prompt).unwrap();
        let is_refused = plan.refusals > 0;
        plan.refusals = plan.refusals.saturating_sub(1);
        if is_refused { None } else { Some("answer".to_owned()) }
    };
    reply(prompt, "generate", answer).await
}

#[derive(Clone)]
struct Account {
    name: String,
    app: Router,
}

impl Account {
    fn new(store: impl Store, plan: Plan) -> Self {
        let name = Uuid::new_v4().to_string();
        PLANS.lock().unwrap().insert(name.clone(), plan);
        let scope = Scope::new(name.clone());
        let layer = recipe::layer(IdempotencyLayer::new(store).scope(move |_| Some(scope.clone())));
        Self { name, app: Router::new().route("/pay", post(recipe::complete)).route_layer(layer) }
    }

    fn send(&self) -> impl Future<Output = Answer> + use<> {
        post_to(&self.app, &[], &self.name)
    }

    /// Returns how each of the account's holds has ended. The text of an open hold is empty.
    fn endings(&self) -> Vec<String> {
        let holds = holds();
        let own = holds.iter().filter(|hold| hold.account == self.name);
        own.map(|hold| Vec::from_iter(hold.endings.values().copied()).join(" and ")).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn each_retry_after_a_refusal_gets_a_new_hold_and_only_the_last_is_charged() {
    let account = Account::new(MemoryStore::new(), Plan { refusals: 2, ..Plan::default() });
    for returned in 1..=2 {
        assert_eq!(account.send().await.status, 503);
        assert_eq!(account.endings(), vec!["return"; returned]);
    }
    let (first, _) = twice(|| account.send()).await;
    assert_eq!(first.text(), "answer");
    assert_eq!(account.endings(), ["return", "return", "charge"]);
}

#[tokio::test(start_paused = true)]
async fn a_provider_that_keeps_refusing_ends_the_request_with_every_hold_returned() {
    let account = Account::new(MemoryStore::new(), Plan { refusals: usize::MAX, ..Plan::default() });
    let mut retries = 0;
    while account.send().await.status == 503 {
        retries += 1;
        assert!(retries < 1000, "the request never ends");
    }
    let last = account.send().await;
    assert_eq!((last.status.as_u16(), last.is_replay()), (424, true));
    assert_eq!(account.endings(), vec!["return"; retries + 1]);
}

#[tokio::test(start_paused = true)]
async fn a_lack_of_credit_is_final_for_the_handler_and_for_the_recovery() {
    for (times_out, first_status, late_status) in [(None, 402, 402), (Some("hold"), 502, 410)] {
        let account = Account::new(MemoryStore::new(), Plan { is_out_of_credit: true, times_out, refusals: 0 });
        assert_eq!(account.send().await.status, first_status);
        sleep(Duration::from_secs(600)).await;
        let late = account.send().await;
        assert_eq!((late.status.as_u16(), late.is_replay()), (late_status, true));
    }
}

#[test]
fn a_crash_at_any_point_leaves_one_charge_and_no_open_hold() {
    let report = crash::test(|process| {
        let account = Account::new(process.watch(MemoryStore::new()), Plan { refusals: 2, ..Plan::default() });
        let client = account.clone();
        let check = move || {
            let mut endings = account.endings();
            assert_eq!(endings.pop().unwrap(), "charge");
            assert!(endings.iter().all(|ending| ending == "return"), "{endings:?}");
        };
        Trial::new(move || client.send().map(|answer| is_final(answer.status)), check)
    });
    assert!(report.is_safe(), "{report}");
}

#[tokio::test(start_paused = true)]
async fn if_nobody_retries_the_recovery_charges_a_finished_answer_and_returns_any_other_hold() {
    for (refusals, times_out, ending, late_status) in [
        (2, None, "return", 410),
        (2, Some("return"), "return", 410),
        (1, Some("hold"), "return", 410),
        (1, Some("generate"), "return", 410),
        (1, Some("charge"), "charge", 200),
    ] {
        let account = Account::new(MemoryStore::new(), Plan { refusals, ..Plan::default() });
        assert_eq!(account.send().await.status, 503);
        PLANS.lock().unwrap().get_mut(&account.name).unwrap().times_out = times_out;
        assert!(account.send().await.status.is_server_error());

        sleep(Duration::from_secs(600)).await;
        assert_eq!(account.endings(), ["return", ending], "{times_out:?}");
        let late = account.send().await;
        assert_eq!((late.status.as_u16(), late.is_replay()), (late_status, true), "{times_out:?}");
    }
}
