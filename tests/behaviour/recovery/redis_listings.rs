//! While the servers of Redis change, a listing and `erase_scope` are complete or fail, and the recovery scan continues.

use std::{
    collections::HashSet,
    sync::{atomic::Ordering::SeqCst, mpsc},
    thread,
};

use futures_util::future::join_all;
use redis::{
    Arg, Cmd, Pipeline, RedisFuture, Value,
    aio::{ConnectionLike, ConnectionManager},
    cluster::ClusterClient,
};
use support::{
    calls::{claimed, completed, kept, until},
    log::Log,
    proxy::Proxy,
    redis_server::{Cluster, Server},
};
use tower::Layer;
use tower_idempotency::{
    RedisStore,
    store::{Cursor, Filter, Inspect, StoreError},
};

use super::{app::*, paged::Paged};

const RESPONSES: usize = 300;
const PAYMENTS: usize = 60;
const PAGE: usize = 20;
const SOON: Duration = Duration::from_millis(100);

type Listed = Arc<dyn Inspect>;

/// Stores responses in the scope `tenant`, and interrupted payments in the scope `shop`.
async fn fill(store: impl Store) {
    let store = Arc::new(store);
    let complete = async |key: String| completed(&store, &key, claimed(&store, &key).await, "Anna").await;
    join_all((0..RESPONSES).map(|key| complete(format!("response-{key}")))).await;
    let (serving, _) = refunding(layer(store).without_search(), "payments");
    join_all((0..PAYMENTS).map(async |key| assert_eq!(pay(&serving, &key.to_string()).await.0, 504))).await;
}

/// Counts the distinct records from a cursor on.
async fn count(store: &impl Inspect, mut after: Option<Cursor>) -> Result<usize, StoreError> {
    let mut keys = HashSet::new();
    loop {
        let page = store.list(&Filter::new(), after.as_ref(), PAGE).await?;
        keys.extend(page.records.into_iter().map(|record| record.key));
        after = page.next;
        if after.is_none() {
            return Ok(keys.len());
        }
    }
}

async fn assert_erases_all(store: &Listed) {
    let erased = layer(store.clone()).erase_scope(&"tenant".into()).await.unwrap();
    assert_eq!((erased.completed, erased.left()), (RESPONSES as u64, 0));
    for key in 0..RESPONSES {
        assert!(!kept(store, &format!("response-{key}")).await.unwrap().is_replayable());
    }
}

/// Starts a recovery scan, and returns what keeps it running, with the count of its refunds.
fn start_scan(store: impl Store) -> (impl Sized, Runs) {
    let (scanning, refunds) = refunding(layer(store).recover_after(SOON), "payments");
    (scanning.layer(()), refunds)
}

async fn until_all_are_refunded(refunds: &Runs) {
    until_refunded(refunds, PAYMENTS).await;
}

async fn until_refunded(refunds: &Runs, payments: usize) {
    until("the payments are refunded", async || (refunds.total() >= payments).then_some(())).await;
    assert_eq!(refunds.total(), payments, "a payment was refunded twice");
}

/// Limits the number of pages instead of the time, because the scan sleeps 50 times as long as each page has taken.
async fn until_pages_lead_to_all_refunds<S>(scanning: &Paged<S>, refunds: &Runs) {
    // The scan needs the rest of its first pass, and a second one. The others allow for pages that are not full.
    const MOST_PAGES: usize = 4 * (RESPONSES + PAYMENTS) / PAGE;
    let listed = || HashSet::<String>::from_iter(scanning.listed.lock().unwrap().clone()).len();
    let is_done = || listed() >= PAYMENTS;
    while !is_done() {
        let pages = scanning.pages.load(SeqCst);
        assert!(pages < MOST_PAGES, "only {} payments are listed after {pages} pages", listed());
        until("the scan reads a page", async || (is_done() || scanning.pages.load(SeqCst) > pages).then_some(())).await;
    }
    until_all_are_refunded(refunds).await;
}

/// Changes the servers after the first page of a listing, of `erase_scope` and of a recovery scan. The first two have
/// to fail, and to succeed when they are repeated.
async fn change_between_pages(store: Listed, change: impl FnOnce()) {
    let cursor = store.list(&Filter::new(), None, PAGE).await.unwrap().next;
    let erasing = Arc::new(Paged::new(store.clone(), PAGE));
    let scanning = Arc::new(Paged::new(store.clone(), PAGE));
    // An asynchronous replica could miss the writes of a recovery that ran during the change, which would then repeat.
    let held = (erasing.pause.lock().await, scanning.pause.lock().await);
    let operator = layer(erasing.clone());
    let erased = tokio::spawn(async move { operator.erase_scope(&"tenant".into()).await });
    let (_scan, refunds) = start_scan(scanning.clone());
    let has_begun = || erasing.pages.load(SeqCst) > 0 && scanning.pages.load(SeqCst) > 0;
    until("each has read a page", async || has_begun().then_some(())).await;

    tokio::task::block_in_place(change);
    drop(held);
    let listed = count(&store, cursor).await;
    assert!(listed.as_ref().is_err_and(StoreError::is_rejected), "{listed:?}");
    let erased = erased.await.unwrap();
    assert!(erased.is_err(), "{erased:?}");
    until_pages_lead_to_all_refunds(&scanning, &refunds).await;
    assert_eq!(count(&store, None).await.unwrap(), RESPONSES + PAYMENTS);
    assert_erases_all(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_was_connected_before_a_resharding_lists_erases_and_recovers_on_the_new_shard() {
    let mut cluster = Cluster::start(false);
    // Each store has a connection of its own, because any redirected call corrects the driver's routes.
    let listing = cluster.store().await;
    let given = RedisStore::cluster(cluster.connect_patiently().await);
    let erasing = Arc::new(cluster.store().await);
    let scanning = cluster.store().await;
    cluster.add_primary();
    cluster.reshard(0..2000, 0, 3);
    fill(cluster.store().await).await;
    assert!(cluster.primaries[3].command::<usize>(&["DBSIZE"]) > PAGE);

    assert_eq!(count(&listing, None).await.unwrap(), RESPONSES + PAYMENTS);
    assert_eq!(count(&given, None).await.unwrap(), RESPONSES + PAYMENTS);
    assert_erases_all(&(erasing as Listed)).await;
    let (_scan, refunds) = start_scan(scanning);
    until_all_are_refunded(&refunds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_in_a_cluster_between_two_pages_omits_nothing_silently() {
    let mut cluster = Cluster::start(true);
    fill(cluster.store().await).await;
    change_between_pages(Arc::new(cluster.store().await), || (0..3).for_each(|shard| cluster.fail_over(shard))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resharding_between_two_pages_omits_nothing_silently() {
    let cluster = Cluster::start(false);
    fill(cluster.store().await).await;
    let reshard = || assert!(cluster.reshard(11_000..12_000, 2, 0) > 0);
    change_between_pages(Arc::new(cluster.store().await), reshard).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_of_a_single_server_between_two_pages_omits_nothing_silently() {
    let primary = Server::start(&[]);
    let proxy = Proxy::before(primary.address()).await;
    let store = RedisStore::connect(("127.0.0.1", proxy.port())).await.unwrap();
    fill(store.clone()).await;
    let replica = primary.replica();
    let promote = || {
        replica.command::<()>(&["REPLICAOF", "NO", "ONE"]);
        proxy.lead_to(replica.address());
        proxy.cut();
    };
    change_between_pages(Arc::new(store), promote).await;
}

/// On its own thread, because the store's search for a name in another slot never yields to a timeout.
#[test]
fn a_listing_is_complete_with_a_hash_tag_with_reads_from_replicas_and_without_info() {
    let (done, ended) = mpsc::channel();
    thread::spawn(move || {
        list_with_a_hash_tag_and_from_replicas();
        done.send(())
    });
    ended.recv_timeout(2 * PATIENCE).expect("the listings end");
}

#[tokio::main]
async fn list_with_a_hash_tag_and_from_replicas() {
    let cluster = Cluster::start(true);
    let client = ClusterClient::builder(cluster.urls())
        .read_routing_strategy(redis::cluster_read_routing::RandomReplicaStrategy)
        .build();
    let from_replicas = RedisStore::connect_cluster(client.unwrap()).await.unwrap();
    let tagged = cluster.store().await.prefix("{a}:");
    fill(tagged.clone()).await;
    fill(cluster.store().await).await;
    let is_complete = async || (count(&from_replicas, None).await.unwrap() == RESPONSES + PAYMENTS).then_some(());
    until("the replicas have all records", is_complete).await;
    cluster.primaries.iter().for_each(|node| node.command::<()>(&["ACL", "SETUSER", "default", "-info"]));
    assert_eq!(count(&tagged, None).await.unwrap(), RESPONSES + PAYMENTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn while_the_migration_of_a_hash_tag_hangs_a_listing_fails_and_the_scan_recovers_on_both_nodes() {
    let cluster = Cluster::start(false);
    // The hash tag puts all records into slot 3300, which the first primary has.
    let store = cluster.store().await.prefix("{b}:");
    fill(store.clone()).await;
    let [from, to] = [&cluster.primaries[0], &cluster.primaries[1]];
    let [from_id, to_id] = [from, to].map(|node| node.command::<String>(&["CLUSTER", "MYID"]));
    to.command::<()>(&["CLUSTER", "SETSLOT", "3300", "IMPORTING", &from_id]);
    from.command::<()>(&["CLUSTER", "SETSLOT", "3300", "MIGRATING", &to_id]);
    from.command::<()>(&["MIGRATE", "127.0.0.1", &to.port.to_string(), "{b}:shop:0", "0", "60000"]);
    count(&store, None).await.unwrap_err();
    let (_scan, refunds) = start_scan(store);
    until_all_are_refunded(&refunds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scan_recovers_on_the_other_shards_while_one_is_down() {
    let cluster = Cluster::start(false);
    for node in &cluster.primaries {
        node.command::<()>(&["CONFIG", "SET", "cluster-require-full-coverage", "no"]);
    }
    let store = cluster.store().await;
    fill(store.clone()).await;
    let lost = cluster.primaries[0].command::<Vec<String>>(&["KEYS", "idempotency:shop:*"]).len();
    cluster.primaries[0].kill();
    let (_scan, refunds) = start_scan(store);
    until_refunded(&refunds, PAYMENTS - lost).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_access_only_records_reaches_a_new_shard_without_a_denied_command() {
    let mut cluster = Cluster::start(false);
    let store = cluster.store().await;
    cluster.add_primary();
    cluster.reshard(0..2000, 0, 3);
    fill(cluster.store().await).await;
    for node in &cluster.primaries {
        node.command::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~idempotency:*:*"]);
    }
    assert_eq!(count(&store, None).await.unwrap(), RESPONSES + PAYMENTS);
    assert!(cluster.primaries.iter().all(|node| node.command::<Vec<Value>>(&["ACL", "LOG"]).is_empty()));
}

/// A connection to a server that accepts only the cursor 0 and the cursors that it has returned.
#[derive(Clone)]
struct Strict {
    connection: ConnectionManager,
    cursors: Arc<Mutex<HashSet<Vec<u8>>>>,
    /// Whether it closes the connection instead of replying with an error.
    disconnects: bool,
    rejections: Runs,
}

impl ConnectionLike for Strict {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async move {
            let [Arg::Simple(b"SCAN"), Arg::Simple(cursor), ..] = Vec::from_iter(command.args_iter())[..] else {
                return self.connection.req_packed_command(command).await;
            };
            if cursor != b"0" && !self.cursors.lock().unwrap().contains(cursor) {
                self.rejections.count();
                return match self.disconnects {
                    true => Err(std::io::Error::from(std::io::ErrorKind::ConnectionReset).into()),
                    false => redis::parse_redis_value(b"-ERR invalid cursor\r\n"),
                };
            }
            let reply = self.connection.req_packed_command(command).await?;
            let (next, _): (Vec<u8>, Value) = redis::from_redis_value_ref(&reply)?;
            self.cursors.lock().unwrap().insert(next);
            Ok(reply)
        })
    }

    fn req_packed_commands<'a>(&'a mut self, all: &'a Pipeline, _: usize, _: usize) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async move {
            let mut replies = Vec::new();
            for command in all.cmd_iter() {
                replies.push(self.req_packed_command(command).await?);
            }
            Ok(replies)
        })
    }

    fn get_db(&self) -> i64 {
        0
    }
}

#[tokio::test]
async fn the_scan_recovers_everything_on_a_server_that_rejects_cursors_that_it_has_not_returned() {
    for disconnects in [false, true] {
        let (log, _guard) = Log::start();
        let server = Server::start(&[]);
        let connection = server.connect_patiently().await;
        let strict = Strict { connection, cursors: Arc::default(), disconnects, rejections: Runs::default() };
        fill(RedisStore::new(strict.clone())).await;
        let scanning = Arc::new(Paged::new(RedisStore::new(strict.clone()), PAGE));
        let (_scan, refunds) = start_scan(scanning.clone());
        until_pages_lead_to_all_refunds(&scanning, &refunds).await;
        assert!(strict.rejections.total() > 0);
        assert_eq!(log.events("store_call_failed", &[]).is_empty(), !disconnects);
    }
}

#[tokio::test]
async fn a_service_that_may_only_read_other_scopes_recovers_its_own() {
    let server = Server::start(&[]);
    let store = RedisStore::new(server.connect_patiently().await);
    fill(store.clone()).await;
    let (others, _) = refunding(layer(store.clone()).scope(|_| Some("other".into())).without_search(), "payments");
    join_all((0..300).map(async |key| pay(&others, &key.to_string()).await)).await;
    server.command::<()>(&["ACL", "SETUSER", "default", "resetkeys", "~idempotency:shop:*", "%R~idempotency:*"]);
    let (log, _guard) = Log::start();
    let (_scan, refunds) = start_scan(store);
    until_all_are_refunded(&refunds).await;
    assert_eq!(log.events("store_call_failed", &[]), Vec::<String>::new());
}
