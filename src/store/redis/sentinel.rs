//! Keeps a connection pointed at the primary that Redis Sentinel reports.
//!
//! It is not enough to ask the sentinels when a connection breaks. After a failover, the old primary can accept writes
//! for many seconds, and then discards them when it becomes a replica. The store would forget those requests, and their
//! retries would run again. So it polls each sentinel all the time:
//!
//! ```text
//! one polling task for each sentinel --reports--> Votes --elected primary--> open_primary --> ManagedRedis
//! ```
//!
//! [`votes`] elects the primary from the reports. It elects none while a replica is being promoted, and calls then
//! wait. Each change of the result increases a counter, the *generation*. The [`ManagedRedis`] watches that counter,
//! stops using its connection, and calls [`open_primary`] for a new one.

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

use votes::{Address, PollResult, Report, Votes};

/// The pause between two polls of a sentinel.
///
/// A sentinel advances a failover by one state about this often, and two states come before the promotion. So a poll
/// should see the failover before there are two primaries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The states of a failover in which a sentinel still names the old primary.
const PROMOTING_STATES: [&str; 4] = ["wait_start", "select_slave", "send_slaveof_noone", "wait_promotion"];

/// How long connecting waits for the sentinels to agree. It is below the connect timeout, so the error names the cause.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(4);

const NO_AGREEMENT: &str = "a failover is under way, or the sentinels name different primaries";

/// The error if the elected primary is unreachable, and so are all sentinels that have named it.
const ONLY_REMEMBERED: &str = "the newest primary and the sentinels that reported it are unreachable; \
    if they are permanently gone, send SENTINEL REMOVE and SENTINEL MONITOR to the other sentinels";

/// The sentinels' votes, which the polling tasks share with the connections to the primary.
#[derive(Clone, Default)]
struct Election {
    votes: watch::Sender<Votes>,
    /// Increases whenever the elected primary changes, which makes the [`ManagedRedis`] reconnect.
    generation: Arc<AtomicU64>,
}

impl Election {
    /// Changes the votes, and increases the generation if the primary changes as a result.
    ///
    /// Both happen under the channel's lock, so whoever sees the new primary also sees the new generation.
    fn modify(&self, modify: impl FnOnce(&mut Votes)) {
        self.votes.send_modify(|votes| {
            let old_primary = votes.primary().cloned();
            modify(votes);
            if votes.primary() != old_primary.as_ref() {
                self.generation.fetch_add(1, SeqCst);
            }
        });
    }
}

/// Returns a connection to whichever server the sentinels report as the primary.
///
/// The host of `primary` is the name under which the sentinels monitor that server. Fails unless at least one sentinel
/// knows the name. Polling stops when the last clone of the connection is dropped.
pub(super) async fn follow(sentinels: Vec<ConnectionInfo>, primary: ConnectionInfo) -> RedisResult<ManagedRedis> {
    let mut named_address = primary.addr().clone();
    let (name, _port) = host_and_port_mut(&mut named_address)?;
    let name = name.clone();

    let mut sentinels: Vec<_> = sentinels.into_iter().map(ManagedRedis::for_server).collect();
    let mut first_reports = join_all(sentinels.iter_mut().map(|sentinel| fetch_report(sentinel, &name))).await;
    if first_reports.iter().all(Result::is_err) {
        return match first_reports.pop() {
            Some(Err(last_error)) => Err(last_error),
            _ => Err((ErrorKind::EmptySentinelList, "at least one sentinel is needed").into()),
        };
    }

    let election = Election::default();
    election.modify(|votes| votes.update(first_reports.into_iter().map(poll_result).enumerate()));
    // The tasks stop once the channel has no receiver. So this one is created before them, and lives in `open`, which
    // the returned connection owns.
    let votes = election.votes.subscribe();

    // Poll on the crate's dedicated thread, because the caller's runtime may block or shut down while other runtimes
    // still use the store.
    let StoreThread(runtime) = StoreThread::get_or_start();
    for (index, sentinel) in sentinels.into_iter().enumerate() {
        runtime.spawn(keep_polling(index, sentinel, name.clone(), election.clone()));
    }

    let generation = Arc::clone(&election.generation);
    let open = move || open_primary(votes.clone(), election.clone(), primary.clone());
    Ok(ManagedRedis::new(open, generation))
}

/// Enters the reports of the sentinel with this index into the election, until no connection needs them.
async fn keep_polling(index: usize, mut sentinel: ManagedRedis, name: String, election: Election) {
    while !election.votes.is_closed() {
        let result = poll_result(fetch_report(&mut sentinel, &name).await);
        election.modify(|votes| votes.update([(index, result)]));
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks a sentinel what it knows about the primary with this name.
async fn fetch_report(sentinel: &mut ManagedRedis, name: &str) -> RedisResult<Report> {
    let mut pipeline = redis::pipe();
    pipeline.cmd("SENTINEL").arg("MASTER").arg(name);
    // Only this second command names the new primary before all replicas follow it.
    pipeline.cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name);

    let Ok(replies) = timeout(POLL_TIMEOUT, pipeline.query_async(sentinel)).await else {
        return Err((ErrorKind::Io, "the sentinel did not reply in time").into());
    };
    let (fields, address): (HashMap<String, String>, Address) = replies?;
    let field = |name: &str| fields.get(name).map_or("", String::as_str);

    // A sentinel *vouches* for its server if all three of these conditions hold.
    let is_primary = field("role-reported") == "master";
    // Further flags mark a server that is down, disconnected or being replaced.
    let is_healthy = field("flags") == "master";
    // Until it has the run ID, the sentinel only assumes the role.
    let has_met_server = !field("runid").is_empty();

    Ok(Report {
        epoch: field("config-epoch").parse().unwrap_or(0),
        address,
        is_promoting: PROMOTING_STATES.contains(&field("failover-state")),
        vouches: is_primary && is_healthy && has_met_server,
        role_age_millis: if is_primary { field("role-reported-time").parse().ok() } else { None },
    })
}

fn poll_result(fetched: RedisResult<Report>) -> PollResult {
    match fetched {
        Ok(report) => PollResult::Report(report),
        Err(error) if error.to_string().contains("No such master") => PollResult::NotMonitored,
        Err(_) => PollResult::Unreachable,
    }
}

/// Waits until the sentinels have elected a primary, and connects to it with the credentials and options of `template`.
async fn open_primary(
    mut votes: watch::Receiver<Votes>,
    election: Election,
    template: ConnectionInfo,
) -> RedisResult<MultiplexedConnection> {
    let Some(primary) = wait_for_primary(&mut votes).await else {
        return Err((ErrorKind::Io, NO_AGREEMENT).into());
    };

    let mut address = template.addr().clone();
    let (host, port) = host_and_port_mut(&mut address)?;
    (*host, *port) = primary.clone();
    let info = template.set_addr(address);

    if !votes.borrow().is_only_remembered(&primary) {
        return open_server(info).await;
    }

    // The election remembers the reports of sentinels that have stopped replying, and only such sentinels have named
    // this primary. If they are gone for good, the store is stuck, so an error has to say how to overrule them.
    let mut connection = match timeout(AGREEMENT_TIMEOUT, open_server(info)).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return Err((ErrorKind::Io, ONLY_REMEMBERED, error.to_string()).into()),
        Err(_elapsed) => return Err((ErrorKind::Io, ONLY_REMEMBERED).into()),
    };
    // The remaining sentinels never heard of that failover, and may have undone it by making this server a replica
    // again. Its votes are then dropped. If that changes the primary, the generation increases, and the caller discards
    // this connection unused.
    if is_replica(&mut connection).await {
        election.modify(|votes| votes.record_replica(&primary));
    }
    Ok(connection)
}

/// Returns the elected primary, or `None` if the sentinels do not agree on one in time.
async fn wait_for_primary(votes: &mut watch::Receiver<Votes>) -> Option<Address> {
    let agreement = votes.wait_for(|votes| votes.primary().is_some());
    match timeout(AGREEMENT_TIMEOUT, agreement).await {
        Ok(Ok(votes)) => votes.primary().cloned(),
        _ => None,
    }
}

/// Returns whether a server says that it is a replica.
async fn is_replica(connection: &mut MultiplexedConnection) -> bool {
    // Unlike `ROLE`, `HELLO` needs no privilege.
    let reply: RedisResult<HashMap<String, Value>> = redis::cmd("HELLO").query_async(connection).await;
    reply.is_ok_and(|fields| fields.get("role") == Some(&Value::BulkString(b"replica".into())))
}

/// Returns the host and the port of an address. Fails for a Unix socket, which has no host to hold the primary's name.
fn host_and_port_mut(address: &mut ConnectionAddr) -> RedisResult<(&mut String, &mut u16)> {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => Ok((host, port)),
        _ => Err((ErrorKind::InvalidClientConfig, "the primary needs a name, as in redis://NAME").into()),
    }
}
