//! Follows the primary that Redis Sentinel names.
//!
//! Asking only when a connection breaks is not enough. After a failover, the old primary can accept writes for many
//! seconds before it becomes a replica and discards them. So each sentinel is polled, and calls wait while one of them
//! is promoting a replica.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::join_all;
use redis::{ConnectionAddr, ConnectionInfo, ErrorKind, RedisError, RedisResult};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{driver::open_server, managed::ManagedRedis};
use crate::store::home::StoreThread;

/// A sentinel takes one step of a failover about this often, and two steps come before the promotion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The states of a failover in which a sentinel still names the old primary.
const PROMOTING: [&str; 4] = ["wait_start", "select_slave", "send_slaveof_noone", "wait_promotion"];

/// What one sentinel knows about the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Report {
    /// Grows with each failover.
    epoch: u64,
    address: (String, u16),
    is_promoting: bool,
}

/// The last report of each sentinel, with the number of that sentinel, in the order in which they changed.
#[derive(Debug, Default)]
struct Reports(Vec<(usize, Report)>);

/// Returns a connection to the primary whose name is the host of `primary`. The polling ends with its last clone.
pub(super) async fn follow(sentinels: Vec<ConnectionInfo>, primary: ConnectionInfo) -> RedisResult<ManagedRedis> {
    let name = host_and_port(&mut primary.addr().clone())?.0.clone();
    let mut sentinels: Vec<_> = sentinels.into_iter().map(ManagedRedis::server).collect();
    let mut reports = Reports::default();
    let mut failure = RedisError::from((ErrorKind::EmptySentinelList, "at least one sentinel is needed"));
    let first = join_all(sentinels.iter_mut().map(|sentinel| ask(sentinel, &name))).await;
    for (number, report) in first.into_iter().enumerate() {
        reports.update(number, report.map_err(|error| failure = error).ok());
    }
    if reports.0.is_empty() {
        return Err(failure);
    }
    let ((sender, reports), generation) = (watch::channel(reports), Arc::default());
    // Not on this runtime, which may block or end while others use the store.
    let thread = StoreThread::get();
    for (number, sentinel) in sentinels.into_iter().enumerate() {
        thread.0.spawn(poll(number, sentinel, name.clone(), sender.clone(), Arc::clone(&generation)));
    }
    Ok(ManagedRedis::new(move || open_primary(reports.clone(), primary.clone()), generation))
}

async fn open_primary(
    mut reports: watch::Receiver<Reports>,
    primary: ConnectionInfo,
) -> RedisResult<redis::aio::MultiplexedConnection> {
    let found =
        reports.wait_for(|reports| reports.primary().is_some()).await.ok().and_then(|reports| reports.primary());
    let mut address = primary.addr().clone();
    let (host, port) = host_and_port(&mut address)?;
    (*host, *port) = found.ok_or((ErrorKind::Client, "the runtime that polled the sentinels has ended"))?;
    open_server(primary.set_addr(address)).await
}

fn host_and_port(address: &mut ConnectionAddr) -> RedisResult<(&mut String, &mut u16)> {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => Ok((host, port)),
        _ => Err((ErrorKind::InvalidClientConfig, "the primary needs a name, as in redis://NAME").into()),
    }
}

async fn poll(
    number: usize,
    mut sentinel: ManagedRedis,
    name: String,
    reports: watch::Sender<Reports>,
    generation: Arc<AtomicU64>,
) {
    while !reports.is_closed() {
        let report = ask(&mut sentinel, &name).await.ok();
        reports.send_modify(|reports| {
            let before = reports.primary();
            reports.update(number, report);
            if reports.primary() != before {
                generation.fetch_add(1, SeqCst);
            }
        });
        sleep(POLL_INTERVAL).await;
    }
}

async fn ask(sentinel: &mut ManagedRedis, name: &str) -> RedisResult<Report> {
    // Only the second command names the new primary before all replicas follow it.
    let mut questions = redis::pipe();
    questions.cmd("SENTINEL").arg("MASTER").arg(name).cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name);
    let (fields, address): (HashMap<String, String>, _) = timeout(POLL_TIMEOUT, questions.query_async(sentinel))
        .await
        .map_err(|_| (ErrorKind::Io, "the sentinel did not reply in time"))??;
    let epoch = fields.get("config-epoch").and_then(|epoch| epoch.parse().ok()).unwrap_or(0);
    let is_promoting = fields.get("failover-state").is_some_and(|state| PROMOTING.contains(&state.as_str()));
    Ok(Report { epoch, address, is_promoting })
}

impl Reports {
    /// Notes what a sentinel said. One that does not reply keeps its epoch, but no longer makes calls wait.
    fn update(&mut self, number: usize, report: Option<Report>) {
        match (self.0.iter_mut().find(|(other, _)| *other == number), report) {
            (Some((_, last)), None) => last.is_promoting = false,
            (Some((_, last)), Some(report)) if *last == report => {}
            (_, report) => {
                self.0.retain(|(other, _)| *other != number);
                self.0.extend(report.map(|report| (number, report)));
            }
        }
    }

    /// Returns the primary of the newest epoch, unless it is being replaced.
    fn primary(&self) -> Option<(String, u16)> {
        let mut reports = self.0.iter().map(|(_, report)| report);
        let newest = reports.clone().max_by_key(|report| report.epoch)?;
        (!reports.any(|report| report.is_promoting && report.epoch == newest.epoch)).then(|| newest.address.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sentinel_that_is_behind_or_gone_neither_leads_back_nor_blocks() {
        let report = |epoch, port, is_promoting| Some(Report { epoch, address: (String::new(), port), is_promoting });
        let mut reports = Reports::default();
        for (sentinel, said, primary) in [
            (0, report(0, 1, false), Some(1)),
            (1, report(0, 1, true), None),
            (1, None, Some(1)),
            (1, report(1, 2, false), Some(2)),
            (1, None, Some(2)),
            (0, report(0, 1, true), Some(2)),
        ] {
            reports.update(sentinel, said);
            assert_eq!(reports.primary().map(|(_, port)| port), primary, "{reports:?}");
        }
    }
}
