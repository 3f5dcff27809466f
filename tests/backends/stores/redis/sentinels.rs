//! Sentinels disagree about the primary, because some are dead, out of date, or configured to monitor another server.
//!
//! The servers are separate primaries, so sentinels that monitor different servers cannot discover each other.

use std::cell::{Cell, RefCell};

use support::{
    calls::{claim, id, told, until},
    redis_server::Server,
    servers::wait_until,
};
use tower_idempotency::{ManagedRedis, RedisStore, Store};
use uuid::Uuid;

/// Starts a sentinel that names this primary in this epoch, also after a restart. It has no quorum for a failover.
pub(super) fn sentinel(primary: &Server, epoch: u32) -> Server {
    let settings = format!("--sentinel monitor shop 127.0.0.1 {} 9 --sentinel config-epoch shop {epoch}", primary.port);
    let sentinel = Server::start(&Vec::from_iter(settings.split(' ')));
    wait_until_it_has_met_its_primary(&sentinel);
    sentinel
}

fn wait_until_it_has_met_its_primary(sentinel: &Server) {
    wait_until("the sentinel has met its primary", || {
        let fields: Vec<String> = sentinel.command(&["SENTINEL", "MASTER", "shop"]);
        let has = |name: &str, value: &str| fields.windows(2).any(|pair| pair == [name, value]);
        has("flags", "master") && !has("runid", "")
    });
}

/// Does what an operator does after promoting a server by hand. The epoch starts again at 0.
fn monitor_anew(sentinel: &Server, primary: &Server) {
    let mut commands = redis::pipe();
    commands.cmd("SENTINEL").arg(("REMOVE", "shop"));
    commands.cmd("SENTINEL").arg(("MONITOR", "shop", "127.0.0.1", primary.port, 9));
    commands.exec(&mut sentinel.connection()).unwrap();
}

async fn connect(sentinels: &[&Server]) -> RedisStore<ManagedRedis> {
    RedisStore::connect_sentinel(sentinels.iter().map(|sentinel| sentinel.url()), "redis://shop").await.unwrap()
}

/// Returns whether a new claim succeeds, on this server.
async fn writes_to(store: &RedisStore<ManagedRedis>, server: &Server) -> bool {
    let key = Uuid::new_v4().to_string();
    store.claim(&id(&key), &claim()).await.is_ok() && server.command(&["EXISTS", &format!("idempotency:tenant:{key}")])
}

async fn until_it_writes_to(store: &RedisStore<ManagedRedis>, server: &Server) {
    until("the store follows", async || writes_to(store, server).await.then_some(())).await;
}

/// Waits until the only store of the test has asked this sentinel five times more.
async fn until_asked(sentinel: &Server) {
    // Each question is two commands. Those of this function are the only others, apart from a rare one of a sentinel.
    let (own, connection) = (Cell::new(0), RefCell::new(sentinel.connection()));
    let others = || {
        let stats: String = redis::cmd("INFO").arg("stats").query(&mut *connection.borrow_mut()).unwrap();
        let count = stats.lines().find_map(|line| line.strip_prefix("total_commands_processed:"));
        count.unwrap().parse::<u64>().unwrap() - own.replace(own.get() + 1)
    };
    let before = others();
    until("the store asks", async || (others() >= before + 10).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sentinel_from_before_a_manual_promotion_outvotes_nobody_whether_it_is_dead_or_back() {
    let (old, new) = (Server::start(&[]), Server::start(&[]));
    let (survivor, lost) = (sentinel(&old, 3), sentinel(&old, 3));
    let store = connect(&[&survivor, &lost]).await;
    assert!(writes_to(&store, &old).await);
    lost.kill();
    old.kill();
    monitor_anew(&survivor, &new);
    until_it_writes_to(&store, &new).await;

    old.start_again();
    lost.start_again();
    until_asked(&lost).await;
    assert!(writes_to(&store, &new).await);
    assert_eq!(old.command::<u32>(&["DBSIZE"]), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sentinel_that_is_behind_leads_back_only_when_an_operator_says_so() {
    let (old, new) = (Server::start(&[]), Server::start(&[]));
    let (behind, leader) = (sentinel(&old, 0), sentinel(&new, 1));
    old.kill();
    let store = connect(&[&behind, &leader]).await;
    leader.kill();
    old.start_again();
    until_asked(&behind).await;
    assert!(writes_to(&store, &new).await);

    new.kill();
    let refusal = async || store.claim(&id("k"), &claim()).await.map_err(|error| told(&error)).unwrap_err();
    until("the error names the cure", async || refusal().await.contains("SENTINEL REMOVE").then_some(())).await;
    assert_eq!(old.command::<u32>(&["DBSIZE"]), 0);
    // Neither its epoch nor its address changes.
    monitor_anew(&behind, &old);
    until_it_writes_to(&store, &old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_whose_leader_died_is_forgotten_once_its_primary_is_a_replica_again() {
    let (old, new) = (Server::start(&[]), Server::start(&[]));
    let (behind, leader) = (sentinel(&old, 0), sentinel(&new, 1));
    old.kill();
    let store = connect(&[&behind, &leader]).await;
    leader.kill();
    old.start_again();
    new.command::<()>(&["REPLICAOF", "127.0.0.1", &old.port.to_string()]);
    until_it_writes_to(&store, &old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_store_does_not_choose_between_two_primaries_that_each_have_a_sentinel() {
    let (old, new) = (Server::start(&[]), Server::start(&[]));
    let (stale, survivor) = (sentinel(&old, 3), sentinel(&new, 0));
    let error = RedisStore::connect_sentinel([stale.url(), survivor.url()], "redis://shop").await.unwrap_err();
    assert!(told(&error).contains("different primaries"), "{}", told(&error));
    monitor_anew(&stale, &new);
    assert!(writes_to(&connect(&[&stale, &survivor]).await, &new).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sentinel_that_only_assumes_the_role_of_its_server_does_not_dispute_the_primary() {
    let primary = Server::start(&[]);
    // It replies to pings, but never tells its sentinel its role.
    let unknown = Server::start(&["--rename-command", "INFO", "other"]);
    let assuming = Server::start(&["--sentinel", "monitor", "shop", "127.0.0.1", &unknown.port.to_string(), "9"]);
    wait_until("the sentinel has connected", || {
        let fields: Vec<String> = assuming.command(&["SENTINEL", "MASTER", "shop"]);
        fields.windows(2).any(|pair| pair == ["flags", "master"])
    });
    let informed = sentinel(&primary, 0);
    assert!(writes_to(&connect(&[&assuming, &informed]).await, &primary).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_that_the_old_primary_accepts_after_its_replacement_is_not_acknowledged() {
    let old = Server::start(&[]);
    let new = Server::start(&[]);
    let sentinel = sentinel(&old, 0);
    let store = connect(&[&sentinel]).await;
    old.command::<()>(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    let id = id("late");
    let claim = claim();
    let (outcome, ()) = tokio::join!(biased; store.claim(&id, &claim), async {
        // The store resends the claim once, as a script, and then waits for the reply however long it takes.
        let is_resent = || old.command::<String>(&["CLIENT", "LIST"]).contains("cmd=eval ");
        until("the claim is resent", async || is_resent().then_some(())).await;
        monitor_anew(&sentinel, &new);
        until_it_writes_to(&store, &new).await;
        old.command::<()>(&["CLIENT", "UNPAUSE"]);
    });
    assert!(outcome.unwrap_err().is_unavailable());

    // The sentinel is reachable and names this server, so there is nothing to reconfigure.
    new.kill();
    let error = told(&store.lookup(&id).await.unwrap_err());
    assert!(!error.contains("SENTINEL REMOVE"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sentinel_that_monitors_the_same_server_again_after_a_pause_outvotes_a_dead_one() {
    let old = Server::start(&[]);
    let new = Server::start(&[]);
    let behind = sentinel(&old, 0);
    let leader = sentinel(&new, 1);
    old.kill();
    let store = connect(&[&behind, &leader]).await;
    leader.kill();
    old.start_again();
    behind.command::<()>(&["SENTINEL", "REMOVE", "shop"]);
    until_asked(&behind).await;
    behind.command::<()>(&["SENTINEL", "MONITOR", "shop", "127.0.0.1", &old.port.to_string(), "9"]);
    wait_until_it_has_met_its_primary(&behind);
    until_asked(&behind).await;
    assert!(writes_to(&store, &old).await);
}
