//! What `check` finds out about a user and a connection.

use tower_idempotency::{RedisStore, RedisWarning};

use crate::support::{
    calls::{LONG, told},
    redis_server::{Cluster, Server},
};

/// The rights that the documentation lists.
fn documented_rights() -> Vec<String> {
    let source = std::fs::read_to_string(crate::support::root().join("docs/stores.md")).unwrap();
    let line = source.lines().find(|line| line.starts_with("ACL SETUSER")).unwrap();
    line.split(' ').filter(|word| word.starts_with(['+', '~'])).map(str::to_owned).collect()
}

#[tokio::test]
async fn the_documented_rights_are_enough_and_a_check_names_each_missing_one() {
    let server = or_skip!(Server::start(&["--appendonly", "yes"]));
    let grant = |right: &str| server.command::<()>(&["ACL", "SETUSER", "shop", "on", ">one", right]);
    let rights = documented_rights();
    rights.iter().for_each(|right| grant(right));
    let store = RedisStore::connect(format!("redis://shop:one@{}", server.address())).await.unwrap();
    for command in rights.iter().filter_map(|right| right.strip_prefix('+')).filter(|command| *command != "info") {
        grant(&format!("-{command}"));
        let error = told(&store.check().await.expect_err(command));
        assert!(error.contains(&format!("lacks +{command} ")), "{error}");
        grant(&format!("+{command}"));
    }
    assert!(told(&store.clone().prefix("other:").check().await.unwrap_err()).contains("~other:*"));
    let waiting = store.clone().wait_for_replicas(1, LONG.term, store.new_connection());
    assert!(told(&waiting.check().await.unwrap_err()).contains("lacks +wait"));
    assert_eq!(store.check().await.unwrap(), []);
    assert_eq!(server.command::<u32>(&["DBSIZE"]), 0);
    futures_util::future::join_all(tower_idempotency::testing::CASES.iter().map(|case| case.run(&store))).await;
}

#[tokio::test]
async fn a_right_that_any_one_node_of_a_cluster_lacks_is_found() {
    let cluster = or_skip!(Cluster::start(false));
    let mut rights = documented_rights();
    rights.extend(["+cluster|slots", "+asking", "+readonly", "+ping", "+scan", "+strlen"].map(str::to_owned));
    for node in &cluster.primaries {
        rights.iter().for_each(|right| node.command::<()>(&["ACL", "SETUSER", "shop", "on", ">one", right]));
    }
    let nodes = cluster.primaries.iter().map(|node| format!("redis://shop:one@{}", node.address()));
    let store = RedisStore::connect_cluster(redis::cluster::ClusterClient::new(nodes).unwrap()).await.unwrap();
    tower_idempotency::testing::a_list_tells_what_became_of_each_record(&store).await;
    for node in &cluster.primaries {
        node.command::<()>(&["ACL", "SETUSER", "shop", "-getrange", "-info"]);
        let error = told(&store.check().await.unwrap_err());
        assert!(error.contains("lacks +getrange"), "{error}");
        node.command::<()>(&["ACL", "SETUSER", "shop", "+getrange"]);
    }
    assert_eq!(store.check().await.unwrap(), [RedisWarning::InfoRefused]);
}

#[tokio::test]
async fn a_refused_info_a_full_server_and_a_bare_connection_are_warnings() {
    let server = or_skip!(Server::start(&["--maxmemory", "1", "--rename-command", "INFO", "other"]));
    let config = redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let client = redis::Client::open(server.url()).unwrap();
    let store = RedisStore::new(client.get_multiplexed_async_connection_with_config(&config).await.unwrap());
    let expected = [RedisWarning::InfoRefused, RedisWarning::OutOfMemory, RedisWarning::NeverReconnects];
    assert_eq!(store.check().await.unwrap(), expected);
}
