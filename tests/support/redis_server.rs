//! Real Redis or Valkey servers for tests, started from an installed program and stopped with the test.
//!
//! Tests that only store records share one server. A test that breaks a server starts its own.

use std::{
    collections::HashMap,
    ffi::OsString,
    net::SocketAddr,
    ops::Range,
    sync::{Mutex, OnceLock, PoisonError},
    time::Duration,
};

use redis::{
    Client, Connection, FromRedisValue,
    aio::{ConnectionManager, ConnectionManagerConfig},
    cluster::ClusterClient,
    cluster_async::ClusterConnection,
};
use tower_idempotency::{ManagedRedis, RedisStore};
use uuid::Uuid;

use super::servers::{Program, Supervisor, free_port, in_path, installed, wait_until};

/// How long an answer may take where nothing is broken.
const PATIENCE: Duration = Duration::from_secs(60);

const SCRIPT: &str = r#"
program=$1
shift
settings=$*
start() {
    rm -f "$dir/redis.log"
    # A sentinel needs a file that it can write.
    as sh -c ': >"$0"' "$dir/redis.conf"
    # shellcheck disable=SC2086
    as "$program" "$dir/redis.conf" --bind 127.0.0.1 --port "$port" --dir "$dir" --daemonize yes --pidfile "$dir/redis.pid" \
        --logfile "$dir/redis.log" --save '' --repl-diskless-sync-delay 0 $settings >>"$dir/start.log" 2>&1 </dev/null &&
        wait_for "$dir/redis.log" 'Ready to accept connections\|Sentinel ID is' 'Failed listening|exiting'
}
create() { start; }
stop() { kill_by "$dir/redis.pid"; }
pause() { kill -STOP "$(cat "$dir/redis.pid")"; }
resume() { kill -CONT "$(cat "$dir/redis.pid")"; }
"#;

/// A server of one test.
pub struct Server {
    supervisor: Mutex<Supervisor>,
    pub port: u16,
    password: Option<String>,
}

impl Server {
    /// Starts a server with these words of configuration; none of them may contain a space.
    #[track_caller]
    pub fn start(settings: &[&str]) -> Self {
        let program = ["redis-server", "valkey-server"].into_iter().find_map(in_path);
        let program = installed(program, "Redis server program", "redis-server");
        let arguments = [program.into()].into_iter().chain(settings.iter().map(OsString::from)).collect();
        let (supervisor, port) = Program { name: "redis", script: SCRIPT, arguments }.start();
        let password = settings.windows(2).find(|pair| pair[0] == "--requirepass").map(|pair| pair[1].to_owned());
        Self { supervisor: Mutex::new(supervisor), port, password }
    }

    /// Returns the server of all tests of this process that break nothing. Each store takes a [`prefix`] of its own there.
    #[track_caller]
    pub fn shared() -> &'static Self {
        static SHARED: OnceLock<Server> = OnceLock::new();
        SHARED.get_or_init(|| Self::start(&[]))
    }

    /// Starts a server that copies this one, and waits until it has what this one has.
    pub fn replica(&self) -> Self {
        self.replica_by(self.port)
    }

    /// The same, by way of a port that leads to this one.
    pub fn replica_by(&self, port: u16) -> Self {
        let replica = Self::start(&["--replicaof", "127.0.0.1", &port.to_string()]);
        replica.wait_for_info("replication", "master_link_status:up");
        self.wait_for_info("replication", "state=online");
        replica
    }

    /// Starts a sentinel that monitors this server as `shop`, and waits until it could promote a replica.
    pub fn sentinel(&self) -> Self {
        let sentinel = Self::start(&["--sentinel"]);
        sentinel.command::<()>(&["SENTINEL", "MONITOR", "shop", "127.0.0.1", &self.port.to_string(), "1"]);
        wait_until("the sentinel knows a replica", || {
            let replicas: Vec<HashMap<String, String>> = sentinel.command(&["SENTINEL", "REPLICAS", "shop"]);
            replicas.iter().any(|replica| replica["master-link-status"] == "ok")
        });
        sentinel
    }

    pub fn address(&self) -> SocketAddr {
        ([127, 0, 0, 1], self.port).into()
    }

    pub fn url(&self) -> String {
        let password = self.password.as_ref().map(|password| format!(":{password}@")).unwrap_or_default();
        format!("redis://{password}127.0.0.1:{}", self.port)
    }

    /// A connection such as an application makes.
    pub async fn connect(&self) -> ConnectionManager {
        connect(&self.url()).await
    }

    /// A connection for a test without outages.
    pub async fn connect_patiently(&self) -> ConnectionManager {
        connect_patiently(&self.url()).await
    }

    /// Sends a command on a connection of its own.
    #[track_caller]
    pub fn command<T: FromRedisValue>(&self, words: &[&str]) -> T {
        let mut connection = self.connection();
        let mut command = redis::cmd(words[0]);
        command.arg(&words[1..]);
        command.query(&mut connection).unwrap()
    }

    #[track_caller]
    pub fn connection(&self) -> Connection {
        Client::open(self.url()).unwrap().get_connection().unwrap()
    }

    #[track_caller]
    pub fn wait_for_info(&self, section: &str, text: &str) {
        wait_until(text, || self.command::<String>(&["INFO", section]).contains(text));
    }

    pub fn log(&self) -> String {
        let (_, file): (String, String) = self.command(&["CONFIG", "GET", "logfile"]);
        std::fs::read_to_string(file).unwrap()
    }

    /// Kills the server, which gets no time for anything.
    pub fn kill(&self) {
        self.order("stop");
    }

    /// Starts the killed server on the port that it had.
    pub fn start_again(&self) {
        self.order("start");
    }

    /// Stops the process without an end to its connections.
    pub fn pause(&self) {
        self.order("pause");
    }

    pub fn resume(&self) {
        self.order("resume");
    }

    fn order(&self, command: &str) {
        self.supervisor.lock().unwrap_or_else(PoisonError::into_inner).order(command);
    }
}

/// Returns a prefix that no other store has.
pub fn prefix() -> String {
    format!("{}:", Uuid::new_v4().simple())
}

/// Connects as an application does that wants to hear soon of a server that is back.
pub async fn connect(url: &str) -> ConnectionManager {
    connect_within(url, Duration::from_secs(2)).await
}

/// Connects for a test without outages, which a busy machine must not fail.
pub async fn connect_patiently(url: &str) -> ConnectionManager {
    connect_within(url, PATIENCE).await
}

async fn connect_within(url: &str, response_timeout: Duration) -> ConnectionManager {
    let config = ConnectionManagerConfig::new()
        .set_min_delay(Duration::from_millis(10))
        .set_max_delay(Duration::from_millis(100))
        .set_response_timeout(Some(response_timeout));
    ConnectionManager::new_with_config(Client::open(url).unwrap(), config).await.unwrap()
}

/// Three primaries that share the slots, and a replica for each if that is wanted.
pub struct Cluster {
    pub primaries: Vec<Server>,
    pub replicas: Vec<Server>,
}

/// Starts a node, and returns it with the port of its cluster bus.
#[track_caller]
fn node() -> (Server, String) {
    let bus = free_port().to_string();
    let settings = ["--cluster-enabled", "yes", "--cluster-node-timeout", "1000", "--cluster-port", &bus];
    (Server::start(&settings), bus)
}

fn meet(node: &Server, other: &Server, bus: &str) {
    let id: String = other.command(&["CLUSTER", "MYID"]);
    // Repeated, because a handshake expires with the node timeout.
    wait_until("the nodes have met", || {
        let has_met = node.command::<String>(&["CLUSTER", "NODES"]).contains(&id);
        if !has_met {
            node.command::<()>(&["CLUSTER", "MEET", "127.0.0.1", &other.port.to_string(), bus]);
        }
        has_met
    });
}

impl Cluster {
    #[track_caller]
    pub fn start(with_replicas: bool) -> Self {
        let primaries = (0..3).map(|_| node()).collect::<Vec<_>>();
        let replicas = (0..if with_replicas { 3 } else { 0 }).map(|_| node()).collect::<Vec<_>>();
        for ((primary, _), slots) in primaries.iter().zip([["0", "5460"], ["5461", "10922"], ["10923", "16383"]]) {
            primary.command::<()>(&["CLUSTER", "ADDSLOTSRANGE", slots[0], slots[1]]);
        }
        for (number, (node, _)) in primaries.iter().chain(&replicas).enumerate() {
            node.command::<()>(&["CLUSTER", "SET-CONFIG-EPOCH", &(number + 1).to_string()]);
        }
        for (other, bus) in primaries.iter().chain(&replicas) {
            primaries.iter().chain(&replicas).for_each(|(node, _)| meet(node, other, bus));
        }
        let cluster = Self {
            primaries: primaries.into_iter().map(|(node, _)| node).collect(),
            replicas: replicas.into_iter().map(|(node, _)| node).collect(),
        };
        for (primary, replica) in cluster.primaries.iter().zip(&cluster.replicas) {
            let id: String = primary.command(&["CLUSTER", "MYID"]);
            replica.command::<()>(&["CLUSTER", "REPLICATE", &id]);
        }
        for (primary, replica) in cluster.primaries.iter().zip(&cluster.replicas) {
            replica.wait_for_info("replication", "master_link_status:up");
            primary.wait_for_info("replication", "state=online");
        }
        cluster.wait("cluster_state:ok");
        // The short timeout spreads news quickly, but would take a slow node for a dead one.
        cluster.set_node_timeout(Duration::from_secs(15));
        cluster
    }

    /// Adds a primary without slots.
    pub fn add_primary(&mut self) {
        let (new, bus) = node();
        new.command::<()>(&["CONFIG", "SET", "cluster-node-timeout", "15000"]);
        for node in &self.primaries {
            let (_, own_bus): (String, String) = node.command(&["CONFIG", "GET", "cluster-port"]);
            meet(node, &new, &bus);
            meet(&new, node, &own_bus);
        }
        self.primaries.push(new);
        self.wait("cluster_state:ok");
    }

    /// Migrates slots with their keys from one primary to another, and returns how many keys have moved.
    pub fn reshard(&self, slots: Range<u16>, from: usize, to: usize) -> usize {
        let (from, to) = (&self.primaries[from], &self.primaries[to]);
        let [from_id, to_id] = [from, to].map(|node| node.command::<String>(&["CLUSTER", "MYID"]));
        let set = |node: &Server, state: &str, id: &str| {
            let mut all = redis::pipe();
            slots.clone().for_each(|slot| _ = all.cmd("CLUSTER").arg(("SETSLOT", slot, state, id)));
            all.exec(&mut node.connection()).unwrap();
        };
        set(to, "IMPORTING", &from_id);
        set(from, "MIGRATING", &to_id);
        let mut names: Vec<String> = from.command(&["KEYS", "*"]);
        names.retain(|name| slots.contains(&from.command(&["CLUSTER", "KEYSLOT", name])));
        for name in &names {
            from.command::<()>(&["MIGRATE", "127.0.0.1", &to.port.to_string(), name, "0", "60000"]);
        }
        [to].into_iter().chain(&self.primaries).for_each(|node| set(node, "NODE", &to_id));
        names.len()
    }

    /// Lets a primary and its replica swap their roles, and waits until all nodes know of it.
    pub fn fail_over(&mut self, shard: usize) {
        std::mem::swap(&mut self.primaries[shard], &mut self.replicas[shard]);
        let successor = &self.primaries[shard];
        let has_own_address = format!(":{}@", successor.port);
        let is_promoted = |line: &str| line.contains(&has_own_address) && line.contains("master");
        let knows = |node: &Server| node.command::<String>(&["CLUSTER", "NODES"]).lines().any(is_promoted);
        // Repeated, because a failover gives up after five seconds. It is an error after one has succeeded.
        wait_until("the replica is promoted", || {
            let _ = redis::cmd("CLUSTER").arg("FAILOVER").exec(&mut successor.connection());
            (0..50).any(|_| {
                std::thread::sleep(Duration::from_millis(100));
                knows(successor)
            })
        });
        wait_until("all nodes know the successor", || self.primaries.iter().chain(&self.replicas).all(knows));
    }

    /// Sets after how long a silent node counts as failed.
    pub fn set_node_timeout(&self, timeout: Duration) {
        for node in self.primaries.iter().chain(&self.replicas) {
            node.command::<()>(&["CONFIG", "SET", "cluster-node-timeout", &timeout.as_millis().to_string()]);
        }
    }

    fn wait(&self, text: &str) {
        for node in self.primaries.iter().chain(&self.replicas) {
            wait_until(text, || node.command::<String>(&["CLUSTER", "INFO"]).contains(text));
        }
    }

    pub fn urls(&self) -> Vec<String> {
        self.primaries.iter().map(Server::url).collect()
    }

    /// A store as the documentation recommends it.
    pub async fn store(&self) -> RedisStore<ManagedRedis> {
        RedisStore::connect_cluster(ClusterClient::new(self.urls()).unwrap()).await.unwrap()
    }

    pub async fn connect(&self) -> ClusterConnection {
        self.connect_within(Duration::from_secs(2)).await
    }

    /// A connection for a test without outages, which a busy machine must not fail.
    pub async fn connect_patiently(&self) -> ClusterConnection {
        self.connect_within(PATIENCE).await
    }

    async fn connect_within(&self, response_timeout: Duration) -> ClusterConnection {
        let client = ClusterClient::builder(self.urls())
            .connection_timeout(response_timeout)
            .response_timeout(response_timeout)
            .build();
        client.unwrap().get_async_connection().await.unwrap()
    }
}
