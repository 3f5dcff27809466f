//! The ticket shop's ledger: creates and reads its tables and records, as an operator would.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::{MySqlPool, PgPool};
use support::{
    calls::until,
    sql::{Kind, SqlPool},
};
use tower_idempotency::store::Filter;

use super::{
    Order,
    buyers::{key, user},
};
use crate::{
    cli::program::Program,
    faults::{campaign::duration, deployment::Deployment},
};

/// The seats and the buyers of a public show.
const SEATS: i64 = 2;
const BUYERS: i64 = 4;

/// The shows with one seat, for orders whose fate is planned. They have negative IDs.
const PRIVATE_SHOWS: i64 = 1000;

/// `payments` has no unique index, so a second booking shows.
const SCHEMA: &str = "create table shows (id bigint primary key, seats int not null, capacity int not null); \
    create table payments (charge text not null, show_id bigint not null)";

const MISCOUNTED: &str = "select id from shows \
    left join (select show_id, count(*) as sold from payments group by show_id) sales on show_id = id \
    where seats < 0 or seats + coalesce(sold, 0) <> capacity";

pub(super) struct Ledger {
    /// How often each charge is booked for each show.
    payments: BTreeMap<(String, i64), usize>,
    /// The shows whose free and sold seats are not their capacity.
    pub(super) miscounted: Vec<String>,
    pub(super) sold_out: BTreeSet<i64>,
    /// The scopes and keys of the records that have no response.
    open: BTreeSet<(String, String)>,
    /// The unfinished steps of each key that `idempotency list --half-done` shows.
    half_done: BTreeMap<String, Vec<String>>,
}

/// Creates the tables and all shows.
pub(super) async fn open(deployment: &Deployment) {
    let pool = connect(deployment).await;
    pool.run(SCHEMA).await;
    if pool.kind() == Kind::MySql {
        pool.run("create user shop; grant all on * to shop").await;
    }
    let row = |id| format!("({id}, {0}, {0})", if id < 0 { 1 } else { SEATS });
    for rows in Vec::from_iter((-PRIVATE_SHOWS..public_shows()).map(row)).chunks(10_000) {
        pool.run(&format!("insert into shows values {}", rows.join(", "))).await;
    }
}

/// Returns the show of the order with this number.
pub(super) fn public_show(number: usize) -> i64 {
    number as i64 / BUYERS % public_shows()
}

pub(super) fn private_show(taken: i64) -> i64 {
    assert!(taken < PRIVATE_SHOWS, "there are too few private shows");
    -1 - taken
}

/// Takes the seat of a private show off sale.
pub(super) async fn withdraw(deployment: &Deployment, show: i64) {
    let withdraw = format!("update shows set seats = 0, capacity = 0 where id = {show} and seats = 1");
    connect(deployment).await.run(&withdraw).await;
}

/// More than the crowd can buy.
fn public_shows() -> i64 {
    1000 + 50 * duration().as_secs().cast_signed()
}

async fn connect(deployment: &Deployment) -> Box<dyn SqlPool> {
    let url = deployment.ledger_url();
    if url.starts_with("postgres") {
        Box::new(PgPool::connect(&url).await.unwrap())
    } else {
        Box::new(MySqlPool::connect(&url).await.unwrap())
    }
}

impl Ledger {
    pub(super) async fn read(deployment: &Deployment) -> Self {
        let pool = connect(deployment).await;
        // The records first, so the tables have all the work of those that are completed.
        let (open, half_done) = (open_records(&*pool).await, half_done(deployment).await);
        let mut payments = BTreeMap::new();
        for payment in pool.column("select concat(charge, ' ', show_id) from payments", 0).await {
            let (charge, show) = payment.split_once(' ').unwrap();
            *payments.entry((charge.to_owned(), show.parse().unwrap())).or_default() += 1;
        }
        let sold_out = pool.column("select id from shows where seats = 0", 0).await;
        let sold_out = sold_out.iter().map(|show| show.parse().unwrap()).collect();
        Self { payments, miscounted: pool.column(MISCOUNTED, 0).await, sold_out, open, half_done }
    }

    pub(super) fn payments(&self) -> usize {
        self.payments.values().sum()
    }

    pub(super) fn bookings(&self, order: &Order) -> usize {
        order.charges.iter().filter_map(|charge| self.payments.get(&(charge.clone(), order.client.show))).sum()
    }

    pub(super) fn is_open(&self, number: usize) -> bool {
        self.open.contains(&(user(number), key(number)))
    }

    /// Returns the unfinished steps of an order, if it is reported as half done.
    pub(super) fn half_done(&self, number: usize) -> Option<&[String]> {
        self.half_done.get(&key(number)).map(Vec::as_slice)
    }
}

async fn open_records(pool: &dyn SqlPool) -> BTreeSet<(String, String)> {
    let (store, filter) = (pool.store(), Filter::new().in_flight().abandoned());
    let (mut open, mut after) = (BTreeSet::new(), None);
    loop {
        // A call of the store has a time limit, which a busy machine can exceed.
        let page =
            until("the store lists its records", async || store.list(&filter, after.as_ref(), 1000).await.ok()).await;
        for record in page.records {
            open.insert((record.scope.unwrap().as_str().to_owned(), record.key.as_str().to_owned()));
        }
        after = page.next;
        if after.is_none() {
            return open;
        }
    }
}

async fn half_done(deployment: &Deployment) -> BTreeMap<String, Vec<String>> {
    let list = || Program::on(&deployment.ledger_url()).run(&["list", "--half-done", "--json"]);
    let ran =
        until("the program lists the half-done records", async || Some(list()).filter(|ran| ran.code == Some(0))).await;
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let parse = |line| {
        let record: serde_json::Value = serde_json::from_str(line).unwrap();
        let unfinished = record["steps"].as_array().unwrap().iter().filter(|step| step["is_finished"] == false);
        (text(&record["key"]), unfinished.map(|step| text(&step["name"])).collect())
    };
    ran.out.lines().map(parse).collect()
}
