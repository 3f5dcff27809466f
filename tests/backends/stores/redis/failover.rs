//! Sentinel and clusters move the records to other servers while clients charge.

use std::time::Duration;

use support::{
    calls::{claim, id, told, until},
    concurrency::{Clients, forgotten},
    redis_server::{Cluster, Server},
};
use tower_idempotency::{ManagedRedis, RedisStore, Store};

fn waiting(store: &RedisStore<ManagedRedis>) -> RedisStore<ManagedRedis> {
    store.clone().wait_for_replicas(1, Duration::from_millis(300), store.new_connection())
}

async fn until_promoted(sentinel: &Server, replica: &Server) {
    let primary = || sentinel.command::<(String, u16)>(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "shop"]);
    until("the replica is promoted", async || (primary().1 == replica.port).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_planned_failover_nothing_goes_to_an_old_primary_that_still_accepts_writes() {
    // The sentinel cannot demote it.
    let primary = Server::start(&["--rename-command", "SLAVEOF", "a", "--rename-command", "REPLICAOF", "b"]);
    let replica = primary.replica();
    let (sentinel, unaware) = (primary.sentinel(), Server::start(&["--sentinel"]));
    let error = RedisStore::connect_sentinel([unaware.url()], "redis://shop").await.unwrap_err();
    assert!(told(&error).contains("No such master"), "{}", told(&error));
    let store = RedisStore::connect_sentinel([unaware.url(), sentinel.url()], "redis://shop").await.unwrap();
    store.check().await.unwrap();
    let clients = Clients::start(&waiting(&store));
    clients.until_charged(100).await;
    sentinel.command::<()>(&["SENTINEL", "FAILOVER", "shop"]);
    until_promoted(&sentinel, &replica).await;
    let _second = replica.replica();
    clients.until_charged(100).await;
    assert_eq!(forgotten(&store, &clients.stop().await).await, 0);

    // The sentinels are needed only for the next failover.
    sentinel.kill();
    let _ = store.claim(&id("later"), &claim()).await.unwrap();
    let has_it = |server: &Server| server.command::<bool>(&["EXISTS", "idempotency:tenant:later"]);
    assert_eq!((has_it(&primary), has_it(&replica)), (false, true));
    assert!(primary.command::<String>(&["INFO", "replication"]).contains("role:master"));
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinel_replaces_a_dead_primary_and_nothing_that_was_acknowledged_is_lost() {
    let primary = Server::start(&[]);
    let (replica, sentinel) = (primary.replica(), primary.sentinel());
    let store = waiting(&RedisStore::connect_sentinel([sentinel.url()], "redis://shop").await.unwrap());
    let clients = Clients::start(&store);
    clients.until_charged(100).await;
    primary.kill();
    sentinel.command::<()>(&["SENTINEL", "SET", "shop", "down-after-milliseconds", "2000"]);
    until_promoted(&sentinel, &replica).await;
    // On a busy machine, the sentinel could otherwise go on to promote the next replica while that is still empty.
    sentinel.command::<()>(&["SENTINEL", "SET", "shop", "down-after-milliseconds", "600000"]);
    let _second = replica.replica();
    clients.until_charged(100).await;
    assert_eq!(forgotten(&store, &clients.stop().await).await, 0, "{}", replica.log());
    drop(store);
    let is_alone = || sentinel.command::<String>(&["INFO", "clients"]).contains("connected_clients:1\r");
    until("the polling ends", async || is_alone().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_loses_nothing_while_a_busy_slot_moves_and_its_new_primary_hangs() {
    let cluster = Cluster::start(true);
    // The hash tag puts all records into slot 3300, which the first primary has.
    let (store, slot) = (waiting(&cluster.store().await.prefix("{b}:")), "3300");
    let clients = Clients::start(&store);
    clients.until_charged(100).await;
    let (from, to) = (&cluster.primaries[0], &cluster.primaries[1]);
    let [from_id, to_id] = [from, to].map(|node| node.command::<String>(&["CLUSTER", "MYID"]));
    to.command::<()>(&["CLUSTER", "SETSLOT", slot, "IMPORTING", &from_id]);
    from.command::<()>(&["CLUSTER", "SETSLOT", slot, "MIGRATING", &to_id]);
    clients.until_charged(50).await;
    let names: Vec<String> = from.command(&["KEYS", "*"]);
    let mut migrate = redis::cmd("MIGRATE");
    migrate.arg(("127.0.0.1", to.port, "", 0, 60_000, "KEYS")).arg(names).exec(&mut from.connection()).unwrap();
    for node in [to, from, &cluster.primaries[2]] {
        node.command::<()>(&["CLUSTER", "SETSLOT", slot, "NODE", &to_id]);
    }
    let successor = &cluster.replicas[1];
    let has_heard = || successor.command::<String>(&["CLUSTER", "NODES"]).contains(" 3300 ");
    until("the replica knows the slot", async || has_heard().then_some(())).await;
    clients.until_charged(50).await;

    cluster.set_node_timeout(Duration::from_secs(2));
    to.pause();
    successor.wait_for_info("replication", "role:master");
    // Its connections stay open and silent, so only a new connection finds the successor.
    until("the successor is found", async || store.lookup(&id("k")).await.ok()).await;
    to.resume();
    clients.until_charged(50).await;
    assert_eq!(forgotten(&store, &clients.stop().await).await, 0);
}
