//! Runs the Redis recipes and the CLI against real servers.

mod recipes;

#[allow(dead_code, reason = "the tests of the crate use the rest")]
#[path = "../../support"]
mod support {
    pub(crate) mod calls;
    pub(crate) mod proxy;
    pub(crate) mod redis_server;
    pub(crate) mod servers;
}

use std::{
    env, fs,
    mem::ManuallyDrop,
    net::TcpStream,
    os::{fd::FromRawFd, unix::fs::PermissionsExt},
    process::Command,
};

use bb8_redis::{RedisConnectionManager, bb8};
use recipes::{with_bb8, with_deadpool};
use support::{
    calls::{LONG, answer, claimed, completed, kept},
    proxy::Proxy,
    redis_server::Server,
    servers::{free_port, wait_until},
};
use tower_idempotency::RedisStore;

/// Returns whether each connection of this process to a server has `TCP_NODELAY`.
fn nodelay_of_connections_to(server: &Server) -> Vec<bool> {
    let descriptors = fs::read_dir("/dev/fd").unwrap().filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok());
    // SAFETY: The socket is never closed, and is only asked for its settings, which fails for any other descriptor.
    let sockets = descriptors.map(|descriptor| ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(descriptor) }));
    sockets.filter(|it| it.peer_addr().ok() == Some(server.address())).map(|it| it.nodelay().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connections_that_the_store_configures_have_tcp_nodelay() {
    let primary = Server::start(&[]);
    let _replica = primary.replica();
    let sentinel = primary.sentinel();
    let direct = RedisStore::connect(primary.url()).await.unwrap();
    let followed = RedisStore::connect_sentinel([sentinel.url()], "redis://shop").await.unwrap();
    let stores = [direct, followed].map(|it| it.clone().wait_for_replicas(1, LONG.term, it.new_connection()));
    claimed(&stores[0], "direct").await;
    claimed(&stores[1], "followed").await;
    let settings = nodelay_of_connections_to(&primary);
    assert!(settings.len() >= 4 && !settings.contains(&false), "{settings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recipes_survive_broken_and_silent_connections_while_their_pools_are_exhausted() {
    let server = Server::start(&[]);
    let proxy = Proxy::before(server.address()).await;
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    let deadpool = deadpool_redis::Config::from_url(&url).builder().unwrap().max_size(1).build().unwrap();
    let bb8 = bb8::Pool::builder().max_size(1).build(RedisConnectionManager::new(url).unwrap()).await.unwrap();
    let _held = (deadpool.get().await.unwrap(), bb8.get_owned().await.unwrap());
    for (key, store) in [("deadpool", with_deadpool(deadpool).await.unwrap()), ("bb8", with_bb8(bb8).await.unwrap())] {
        proxy.cut();
        let token = claimed(&store, key).await;
        proxy.silence_open();
        completed(&store, key, token, "{}").await;
        assert_eq!(kept(&store, key).await, Some(answer("{}")));
    }
}

#[test]
fn the_program_reaches_a_cluster_over_tls_and_says_when_an_address_lacks_it() {
    let file = env::temp_dir().join(format!("{}.pem", uuid::Uuid::new_v4()));
    let pem = file.to_str().unwrap();
    let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout -";
    fs::write(pem, Command::new("openssl").args(request.split(' ')).output().unwrap().stdout).unwrap();
    // The server may run as another user.
    fs::set_permissions(pem, PermissionsExt::from_mode(0o644)).unwrap();
    let (port, bus) = (free_port(), free_port());
    let settings = format!(
        "--tls-port {port} --tls-cert-file {pem} --tls-key-file {pem} --tls-ca-cert-file {pem} --tls-auth-clients no \
         --tls-cluster yes --cluster-enabled yes --cluster-port {bus} --cluster-announce-ip 127.0.0.1"
    );
    let node = Server::start(&settings.split(' ').collect::<Vec<_>>());
    node.command::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    wait_until("the cluster is up", || node.command::<String>(&["CLUSTER", "INFO"]).contains("cluster_state:ok"));
    for (scheme, command, succeeds, term) in [
        ("rediss+cluster", "migrate", true, "checked"),
        ("valkeys+cluster", "list", true, "records"),
        ("rediss", "migrate", false, "cluster"),
        ("redis", "list", false, "rediss"),
        ("redis+cluster", "list", false, "rediss"),
    ] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_idempotency"));
        program.env("SSL_CERT_FILE", pem).env("IDEMPOTENCY_STORE", format!("{scheme}://127.0.0.1:{port}"));
        let output = program.arg(command).output().unwrap();
        assert_eq!(output.status.success(), succeeds, "{scheme}: {output:?}");
        assert!(format!("{output:?}").contains(term), "{scheme}: {output:?}");
    }
    fs::remove_file(pem).unwrap();
}
