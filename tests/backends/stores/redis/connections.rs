//! A store that opens its own connections replaces those that break, stop responding or lose their user.

use std::time::Duration;

use futures_util::future::join_all;
use redis::cluster::ClusterClient;
use support::{
    calls::{LONG, answer, claim, claimed, completed, id, kept, told, until},
    concurrency,
    log::Log,
    proxy::Proxy,
    redis_server::{Cluster, Server},
    sockets::Runs,
};
use tokio::{sync::watch, time::timeout};
use tower_idempotency::{IdempotencyLayer, ManagedRedis, RedisStore, Store, store::Fenced};

async fn behind_proxy(server: &Server) -> (RedisStore<ManagedRedis>, Proxy) {
    let proxy = Proxy::before(server.address()).await;
    (RedisStore::connect(("127.0.0.1", proxy.port())).await.unwrap(), proxy)
}

/// Expects that runs which began before the connections went silent keep their keys, without a failed call.
async fn silence_fails_no_call(store: &impl Store, proxy: &Proxy) {
    let keys: Vec<_> = (0..30).map(|number| format!("k-{number}")).collect();
    let tokens = join_all(keys.iter().map(|key| claimed(store, key))).await;
    proxy.silence_open();
    join_all(keys.iter().zip(tokens).map(async |(key, token)| {
        assert_eq!(store.renew(&id(key), token, LONG, None).await.unwrap(), Fenced::Applied);
        completed(store, key, token, "{}").await;
        assert_eq!(kept(store, key).await, Some(answer("{}")));
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_connection_is_replaced_and_fails_no_call() {
    let server = Server::start(&[]);
    let (store, proxy) = behind_proxy(&server).await;
    silence_fails_no_call(&store, &proxy).await;
    let _replica = server.replica();
    let (store, proxy) = behind_proxy(&server).await;
    let waiting = store.clone().prefix("waiting:").wait_for_replicas(1, LONG.term, store.new_connection());
    silence_fails_no_call(&waiting, &proxy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_connection_to_one_node_of_a_cluster_fails_no_call() {
    let cluster = Cluster::start(false);
    let proxy = Proxy::before(cluster.primaries[0].address()).await;
    cluster.primaries[0].command::<()>(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]);
    let knows = |node: &Server| node.command::<String>(&["CLUSTER", "NODES"]).contains(&format!(":{}@", proxy.port()));
    until("all nodes name the proxy", async || cluster.primaries.iter().all(knows).then_some(())).await;
    silence_fails_no_call(&cluster.store().await, &proxy).await;
    assert!(proxy.opened() > 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn silence_is_noticed_although_every_caller_gives_up_early() {
    let server = Server::start(&[]);
    let (store, proxy) = behind_proxy(&server).await;
    proxy.silence_open();
    until("a reply", async || timeout(Duration::from_millis(100), store.lookup(&id("k"))).await.ok()?.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_that_is_only_slow_arrives() {
    let server = Server::start(&[]);
    let (store, proxy) = behind_proxy(&server).await;
    let body = "x".repeat(2 << 20);
    completed(&store, "k", claimed(&store, "k").await, &body).await;
    // For each 64 KiB, so new connections work long before the reply is complete.
    proxy.delay(Duration::from_millis(30));
    assert_eq!(kept(&store, "k").await, Some(answer(&body)));
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_connections_a_restart_and_a_demoted_primary_are_left_behind() {
    let server = Server::start(&[]);
    let (store, proxy) = behind_proxy(&server).await;
    let end = async || server.command::<()>(&["CLIENT", "KILL", "TYPE", "normal"]);
    concurrency::a_connection_that_ended_while_it_was_idle_fails_no_call(&store, end).await;
    server.kill();
    assert!(store.claim(&id("down"), &claim()).await.unwrap_err().is_unavailable());
    server.start_again();
    claimed(&store, "back").await;
    let successor = Server::start(&[]);
    server.command::<()>(&["REPLICAOF", "127.0.0.1", &successor.port.to_string()]);
    proxy.lead_to(successor.address());
    claimed(&store, "moved").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_user_and_password_are_used_when_the_old_ones_are_gone() {
    let server = Server::start(&[]);
    let user = |name: &str| {
        server.command::<()>(&["ACL", "SETUSER", name, "on", &format!(">sesame-{name}"), "~*", "+@all"]);
        redis::Client::open(format!("redis://{name}:sesame-{name}@{}", server.address())).unwrap()
    };
    let (secret, current) = watch::channel(user("old"));
    let open = move || {
        let client = current.borrow().clone();
        async move { client.get_multiplexed_async_connection().await }
    };
    let store = until("it connects", async || RedisStore::connect_with(open.clone()).await.ok()).await;
    let token = claimed(&store, "k").await;
    server.command::<()>(&["ACL", "DELUSER", "old"]);
    let error = store.claim(&id("new"), &claim()).await.unwrap_err();
    assert!(error.is_unavailable() && !format!("{} {error:?} {store:?}", told(&error)).contains("sesame"));
    secret.send_replace(user("new"));
    completed(&store, "k", token, "{}").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_connection_that_cannot_log_in_again_is_replaced_although_it_is_never_silent() {
    let cluster = Cluster::start(false);
    let user = |name: &str| {
        for node in &cluster.primaries {
            node.command::<()>(&["ACL", "SETUSER", name, "on", ">sesame", "~*", "+@all"]);
        }
        // Without retries, each call fails at once.
        let client = ClusterClient::builder(cluster.urls()).username(name).password("sesame").retries(0);
        client.build().unwrap()
    };
    let (secret, current) = watch::channel(user("old"));
    let logins = Runs::default();
    let counted = logins.clone();
    let open = move || {
        let client = current.borrow().clone();
        counted.count();
        async move { client.get_async_connection().await }
    };
    let store = until("it connects", async || RedisStore::connect_with(open.clone()).await.ok()).await;
    claimed(&store, "k").await;
    let before = logins.total();
    cluster.primaries.iter().for_each(|node| node.command::<()>(&["ACL", "DELUSER", "old"]));
    // The first failures are broken connections, and the later ones are rejected logins.
    for _ in 0..10 {
        assert!(store.lookup(&id("k")).await.unwrap_err().is_unavailable());
    }
    // The replacement that the first failure has started must not get the new user.
    logins.reach(before + 1).await;
    secret.send_replace(user("new"));
    until("the new user is used", async || store.lookup(&id("k")).await.ok()?).await;
}

#[tokio::test]
async fn erasing_and_forgetting_are_resent_once_if_their_connection_breaks() {
    let server = Server::start(&[]);
    let (store, proxy) = behind_proxy(&server).await;
    let token = claimed(&store, "k").await;
    completed(&store, "k", token, "Anna").await;

    proxy.lose_answers_to(Some(b"erased"));
    assert!(store.erase(&id("k"), token, &answer("erased")).await.unwrap_err().is_unavailable());
    assert_eq!(proxy.broken(), 2);
    assert_eq!(kept(&store, "k").await, Some(answer("erased")));
    proxy.cut_messages_in_half(1);
    assert_eq!(store.forget(&id("k"), token).await.unwrap(), Fenced::Applied);
    assert_eq!(kept(&store, "k").await, None);
}

#[tokio::test]
async fn a_failed_call_of_redis_is_logged_with_its_cause() {
    let ((log, _guard), server) = (Log::start(), Server::start(&[]));
    let layer = IdempotencyLayer::new(RedisStore::connect(server.url()).await.unwrap());
    server.command::<()>(&["ACL", "SETUSER", "default", "resetkeys"]);
    layer.status(&id("k")).await.unwrap_err();
    assert_eq!(log.events("store_call_failed", &["WARN", "\"lookup\"", "NOPERM"]).len(), 1, "{}", log.text());
    server.kill();
    layer.status(&id("k")).await.unwrap_err();
    assert_eq!(log.events("store_call_failed", &["WARN", "\"lookup\"", "cause=connection"]).len(), 1, "{}", log.text());
}
