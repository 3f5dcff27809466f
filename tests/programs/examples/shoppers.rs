//! Generated shoppers use a real shop process. No order may be paid twice, and every unpaid order must stay payable.
//!
//! A day has several scenes, in each of which all shoppers act concurrently. The seed fixes their choices, but not the
//! order in which their requests arrive. So the test adds days until every required situation has occurred. The
//! gateway's ledger is the oracle, and `TOWER_IDEMPOTENCY_SEED` chooses another seed.

mod checkout;
mod shopper;
mod tickets;

use std::{collections::BTreeMap, env};

use fastrand::Rng;
use futures_util::future::join_all;
use reqwest::RequestBuilder;
use serde_json::Value;
use support::{calls::until, rounds, sql::SqlPool};

use self::shopper::{Shopper, send};

const FEWEST_DAYS: usize = 3;
const MOST_DAYS: usize = 30;
const SCENES: usize = 6;
/// How many shoppers arrive in each scene.
const ARRIVALS: usize = 3;

/// An example with tables of its own. Each shopper is known by a number, and has one order.
///
/// A page is the JSON that the shop returns for an order. It has a `round`, and a `status` that is `open` while the order
/// can be paid and `paid` at the end.
pub(super) trait Shop {
    const HAS_CHALLENGES: bool = false;
    const SELLS_OUT: bool = false;
    /// The tables that a payment writes to. The shop is killed while a payment waits for each of them.
    const TABLES: &[&str];

    /// Creates the tables, and starts the shop.
    async fn open() -> Self;

    /// Has at least two connections to the database, which also holds `idempotency_keys`.
    fn pool(&self) -> &dyn SqlPool;

    /// Ends the shop's process with `kill -9`.
    fn kill(&mut self);

    fn start(&mut self);

    /// Creates what a new shopper needs, such as a token.
    async fn admit(&self, shopper: usize);

    /// Returns the request for the shopper's page.
    fn page(&self, shopper: usize) -> RequestBuilder;

    /// Returns the request of a click on "Pay".
    fn pay(&self, shopper: usize, page: &Value, card: &Card) -> RequestBuilder;

    /// Returns the request that passes or cancels the challenge on a page, if the page shows one.
    fn end_challenge(&self, _shopper: usize, _page: &Value, _passes: bool) -> Option<RequestBuilder> {
        None
    }

    /// Sells out what the shopper wants, or restocks it. Only a shop that `SELLS_OUT` is asked.
    async fn set_sold_out(&self, _shopper: usize, _is_sold_out: bool) {}

    /// Waits until the shop has acknowledged all events, if its gateway sends any.
    async fn deliver_events(&self) {}

    async fn expire_gateway_keys(&self);

    /// Reads the gateway's ledger and the shop's bookings, in one snapshot.
    async fn ledger(&self, shopper: usize) -> Ledger;
}

#[derive(Debug)]
pub(super) struct Card {
    /// No two clicks have the same token.
    pub(super) token: String,
    pub(super) kind: Kind,
    /// Whether the gateway's first reply for this token is lost.
    pub(super) loses_reply: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Good,
    Declined,
    Challenged,
}

/// What has happened to one order.
#[derive(Debug)]
pub(super) struct Ledger {
    /// The successful charges, including those that were refunded.
    pub(super) charges: i64,
    pub(super) refunds: i64,
    pub(super) bookings: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ingredient {
    ReloadAfterUnknownOutcome,
    NewCardAfterUnknownOutcome,
    StaleTab,
    ConcurrentTabs,
    Decline,
    LostGatewayReply,
    LostShopReply,
    KillAt(&'static str),
    Recovery,
    ExpiredKey,
    Refund,
    PassedChallenge,
    AbandonedChallenge,
    CancelledChallenge,
}

/// How often each ingredient has occurred.
#[derive(Debug, Default)]
struct Tally(BTreeMap<Ingredient, usize>);

struct Town<S> {
    shop: S,
    shoppers: Vec<Shopper>,
    random: Rng,
    tally: Tally,
}

/// Lets generated shoppers use a shop, and panics if the ledger shows a fault.
pub(super) async fn go_shopping<S: Shop>() {
    let chosen = env::var("TOWER_IDEMPOTENCY_SEED").map(|seed| vec![seed.parse().unwrap()]);
    for seed in chosen.unwrap_or_else(|_| (1..=rounds(10) as u64).collect()) {
        println!("seed {seed}");
        let (shop, random) = (S::open().await, Rng::with_seed(seed));
        Town { shop, shoppers: Vec::new(), random, tally: Tally::default() }.run().await;
    }
}

impl Tally {
    fn count_if(&mut self, has_occurred: bool, ingredient: Ingredient) {
        if has_occurred {
            *self.0.entry(ingredient).or_default() += 1;
        }
    }

    fn missing<S: Shop>(&self) -> Vec<Ingredient> {
        use Ingredient::*;

        let mut wanted = vec![ReloadAfterUnknownOutcome, NewCardAfterUnknownOutcome, StaleTab, ConcurrentTabs, Decline];
        wanted.extend([LostGatewayReply, LostShopReply, Recovery, ExpiredKey]);
        wanted.extend(S::TABLES.iter().copied().map(KillAt));
        wanted.extend(S::SELLS_OUT.then_some(Refund));
        if S::HAS_CHALLENGES {
            wanted.extend([PassedChallenge, AbandonedChallenge, CancelledChallenge]);
        }
        wanted.retain(|ingredient| !self.0.contains_key(ingredient));
        wanted
    }
}

impl<S: Shop> Town<S> {
    async fn run(mut self) {
        let mut tables = S::TABLES.iter().copied().cycle();
        for day in 1..=MOST_DAYS {
            for scene in 0..SCENES {
                self.scene(if scene % 3 == 1 { tables.next() } else { None }).await;
            }
            self.recover().await;
            self.check(|_| true).await;
            // The last payments come before the night, because an order must not stay locked until its key expires.
            let has_failed_payment = |it: &Shopper| it.order["status"] == "open" && it.order["round"] != 0;
            let is_complete = self.tally.missing::<S>().is_empty() && self.shoppers.iter().any(has_failed_payment);
            if day >= FEWEST_DAYS && is_complete {
                println!("{day} days, {} shoppers, {:?}", self.shoppers.len(), self.tally);
                for shopper in &mut self.shoppers {
                    shopper.pay_at_last(&self.shop).await;
                }
                return;
            }
            self.night().await;
        }
        panic!("these never occurred, or no order stayed open after a failure: {:?}", self.tally.missing::<S>());
    }

    /// Lets each shopper act once. With a table, the shop is killed as soon as a payment waits for that table.
    async fn scene(&mut self, table: Option<&'static str>) {
        for _ in 0..ARRIVALS {
            self.shoppers.push(Shopper::arrive(&self.shop, self.shoppers.len(), self.random.fork()).await);
        }
        let mut plans = Vec::new();
        for shopper in &mut self.shoppers {
            plans.push(shopper.plan(&self.shop, &mut self.tally).await);
        }
        let lock = match table {
            Some(table) => Some(self.shop.pool().hold(&format!("lock table {table} in exclusive mode")).await),
            None => None,
        };
        let is_active = Vec::from_iter(plans.iter().map(|requests| !requests.is_empty()));
        let spawn = |requests: Vec<_>| tokio::spawn(join_all(requests.into_iter().map(send)));
        let sent = Vec::from_iter(plans.into_iter().map(spawn));
        if let Some(table) = table {
            let waiting = format!(
                "select count(*) from pg_locks where relation = '{table}'::regclass and not granted
                and database = (select oid from pg_database where datname = current_database())"
            );
            let is_hit = until("a payment waits, or all have ended", async || {
                let is_hit = self.shop.pool().number(&waiting).await > 0;
                (is_hit || sent.iter().all(|task| task.is_finished())).then_some(is_hit)
            });
            let is_hit = is_hit.await;
            self.tally.count_if(is_hit, Ingredient::KillAt(table));
            self.shop.kill();
            drop(lock);
            self.shop.start();
            // Saves waiting for the leases of the killed process.
            self.shop.pool().run("update idempotency_keys set lease_until = now() where lease_until > now()").await;
        }
        for (shopper, replies) in self.shoppers.iter_mut().zip(sent) {
            shopper.receive(&self.shop, replies.await.unwrap(), table.is_some(), &mut self.tally).await;
        }
        // A paid order without a new request is checked at the end of the day.
        self.check(|shopper| is_active[shopper.number] || shopper.order["status"] != "paid").await;
    }

    /// Lets hours pass without a click, until the recoveries have finished all partially completed payments.
    async fn recover(&mut self) {
        const PARTIAL: &str =
            "select count(*) from idempotency_keys where status = 'STARTED' and response_body is not null";
        let is_due_or_running = format!("{PARTIAL} and lease_until not between now() - interval '1 h' and now()");
        // A recovery can lose the gateway's reply too, and then needs another pass.
        for _ in 0..4 {
            self.shop.deliver_events().await;
            if self.shop.pool().number(PARTIAL).await == 0 {
                return;
            }
            self.tally.count_if(true, Ingredient::Recovery);
            self.shop.kill();
            self.shop.pool().run("update idempotency_keys set lease_until = lease_until - interval '2 h'").await;
            // A new process begins its recovery scan at once.
            self.shop.start();
            let pool = self.shop.pool();
            until("the recoveries end", async || (pool.number(&is_due_or_running).await == 0).then_some(())).await;
        }
        panic!("a recovery keeps failing");
    }

    async fn night(&mut self) {
        let night = "update idempotency_keys
            set expires_at = expires_at - interval '25 h', purge_at = purge_at - interval '25 h'";
        self.shop.pool().run(night).await;
        self.shop.expire_gateway_keys().await;
        self.shoppers.iter_mut().for_each(Shopper::sleep);
    }

    async fn check(&mut self, is_wanted: impl Fn(&Shopper) -> bool) {
        let wanted = self.shoppers.iter_mut().filter(|shopper| is_wanted(shopper));
        let ledgers = join_all(wanted.map(|shopper| shopper.check(&self.shop))).await;
        let refunds = ledgers.iter().map(|ledger| ledger.refunds).sum::<i64>();
        if refunds > 0 {
            self.tally.0.insert(Ingredient::Refund, refunds.try_into().unwrap());
        }
    }
}
