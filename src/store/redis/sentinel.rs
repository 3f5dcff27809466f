//! Follows the primary that Redis Sentinel reports.
//!
//! It is not enough to query the sentinels when a connection breaks. After a failover, the old primary can accept
//! writes for many seconds before it becomes a replica and discards them. So the store polls each sentinel, and calls
//! wait while any sentinel is promoting a replica.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::join_all;
use redis::{ConnectionAddr, ConnectionInfo, ErrorKind, RedisResult, Value, aio::MultiplexedConnection};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{driver::open_server, managed::ManagedRedis};
use crate::store::home::StoreThread;

mod votes;

use votes::{Reply, Report, Votes};

/// A sentinel advances a failover by one state about this often, and two states come before the promotion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The states of a failover in which a sentinel still names the old primary.
const PROMOTING: [&str; 4] = ["wait_start", "select_slave", "send_slaveof_noone", "wait_promotion"];

/// How long connecting waits for the sentinels to agree. It is below the connect timeout, so the error names the cause.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(4);

const NO_AGREEMENT: &str = "a failover is under way, or the sentinels name different primaries";

const ONLY_REMEMBERED: &str = "the newest primary and the sentinels that reported it are unreachable; \
    if they are permanently gone, send SENTINEL REMOVE and SENTINEL MONITOR to the other sentinels";

/// The votes, and the generation of the connections to their primary.
#[derive(Clone, Default)]
struct Tally {
    votes: watch::Sender<Votes>,
    generation: Arc<AtomicU64>,
}

/// Returns a connection to the primary whose name is the host of `primary`. Polling stops when its last clone is
/// dropped.
pub(super) async fn follow(sentinels: Vec<ConnectionInfo>, primary: ConnectionInfo) -> RedisResult<ManagedRedis> {
    let name = host_and_port(&mut primary.addr().clone())?.0.clone();
    let mut sentinels: Vec<_> = sentinels.into_iter().map(ManagedRedis::server).collect();
    let first = join_all(sentinels.iter_mut().map(|sentinel| ask(sentinel, &name))).await;
    if first.iter().all(Result::is_err) {
        let failure = first.into_iter().rev().find_map(Result::err);
        return Err(failure.unwrap_or_else(|| (ErrorKind::EmptySentinelList, "at least one sentinel is needed").into()));
    }
    let tally = Tally::default();
    tally.change(|votes| votes.update(first.into_iter().map(reply).enumerate()));
    let votes = tally.votes.subscribe();
    let generation = Arc::clone(&tally.generation);
    // Poll on the store thread, because this runtime may block or shut down while other runtimes use the store.
    let thread = StoreThread::get();
    for (number, sentinel) in sentinels.into_iter().enumerate() {
        thread.0.spawn(poll(number, sentinel, name.clone(), tally.clone()));
    }
    Ok(ManagedRedis::new(move || open_primary(votes.clone(), tally.clone(), primary.clone()), generation))
}

impl Tally {
    /// Changes the votes, and invalidates the connections if the primary changes as a result.
    fn change(&self, change: impl FnOnce(&mut Votes)) {
        self.votes.send_modify(|votes| {
            let before = votes.primary().cloned();
            change(votes);
            if votes.primary() != before.as_ref() {
                self.generation.fetch_add(1, SeqCst);
            }
        });
    }
}

async fn open_primary(
    mut votes: watch::Receiver<Votes>,
    tally: Tally,
    primary: ConnectionInfo,
) -> RedisResult<MultiplexedConnection> {
    let agreed = timeout(AGREEMENT_TIMEOUT, votes.wait_for(|votes| votes.primary().is_some())).await;
    let found = agreed.ok().and_then(|votes| votes.ok()?.primary().cloned()).ok_or((ErrorKind::Io, NO_AGREEMENT))?;
    let mut address = primary.addr().clone();
    let (host, port) = host_and_port(&mut address)?;
    (*host, *port) = found.clone();
    let opening = open_server(primary.set_addr(address));
    if !votes.borrow().rests_on_memory(&found) {
        return opening.await;
    }
    let opened = timeout(AGREEMENT_TIMEOUT, opening).await.map_err(|_| (ErrorKind::Io, ONLY_REMEMBERED))?;
    let mut server = opened.map_err(|error| (ErrorKind::Io, ONLY_REMEMBERED, error.to_string()))?;
    // Reachable sentinels undo a failover that they never heard of, so check the role. Unlike `ROLE`, `HELLO` needs no
    // privilege.
    let hello: RedisResult<HashMap<String, Value>> = redis::cmd("HELLO").query_async(&mut server).await;
    if hello.is_ok_and(|hello| hello.get("role") == Some(&Value::BulkString(b"replica".into()))) {
        tally.change(|votes| votes.demote(&found));
    }
    Ok(server)
}

fn host_and_port(address: &mut ConnectionAddr) -> RedisResult<(&mut String, &mut u16)> {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => Ok((host, port)),
        _ => Err((ErrorKind::InvalidClientConfig, "the primary needs a name, as in redis://NAME").into()),
    }
}

async fn poll(number: usize, mut sentinel: ManagedRedis, name: String, tally: Tally) {
    while !tally.votes.is_closed() {
        let reply = reply(ask(&mut sentinel, &name).await);
        tally.change(|votes| votes.update([(number, reply)]));
        sleep(POLL_INTERVAL).await;
    }
}

fn reply(asked: RedisResult<Report>) -> Reply {
    match asked {
        Ok(report) => Reply::Report(report),
        Err(error) if error.to_string().contains("No such master") => Reply::Removed,
        Err(_) => Reply::Silence,
    }
}

async fn ask(sentinel: &mut ManagedRedis, name: &str) -> RedisResult<Report> {
    // Only the second command names the new primary before all replicas follow it.
    let mut questions = redis::pipe();
    questions.cmd("SENTINEL").arg("MASTER").arg(name).cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name);
    let (fields, address): (HashMap<String, String>, _) = timeout(POLL_TIMEOUT, questions.query_async(sentinel))
        .await
        .map_err(|_| (ErrorKind::Io, "the sentinel did not reply in time"))??;
    let field = |name: &str| fields.get(name).map_or("", String::as_str);
    let is_primary = field("role-reported") == "master";
    Ok(Report {
        epoch: field("config-epoch").parse().unwrap_or(0),
        address,
        is_promoting: PROMOTING.contains(&field("failover-state")),
        // Until it has the run ID, the sentinel only assumes the role.
        vouches: is_primary && field("flags") == "master" && !field("runid").is_empty(),
        age: field("role-reported-time").parse().ok().filter(|_| is_primary),
    })
}
