//! The kinds of fault, how a seed selects them, and how each is injected.

use std::{collections::HashSet, future::ready, mem, sync::Arc, time::Duration};

use fastrand::Rng;
use sqlx::{Connection, SqliteConnection};
use support::{calls::until, proxy::Proxy};
use tokio::time::sleep;

use crate::faults::{
    campaign::INSTANCES,
    deployment::Deployment,
    instance::{Instance, Shared, with},
};

/// What breaks, and for how long.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// `kill -9` of an instance, which is started again.
    Kill(usize),
    /// SIGTERM to an instance, which is started again when it has ended.
    Terminate(usize),
    /// SIGSTOP to an instance, SIGCONT after its lease has ended.
    Pause(usize, Duration),
    /// The connections between an instance and the store end.
    Cut(usize),
    /// The next messages to the store arrive by half.
    CutInHalf(usize, usize),
    /// The store obeys, and its next answers get lost.
    LoseAnswers(usize, usize),
    /// Messages between an instance and the store take so long, for a second.
    Delay(usize, Duration),
    /// Nothing passes between an instance and the store, without an error; then the connections end, or go on.
    Stall(usize, Duration, bool),
    /// The store is killed, and started again after a while.
    CrashStore(Duration),
    /// Somebody else locks the file.
    LockFile(Duration),
}

impl Fault {
    /// Draws the next fault among those that the store knows.
    pub(crate) fn draw(random: &mut Rng, deployment: &Deployment) -> Self {
        let instance = random.usize(..INSTANCES);
        let mut millis = |from: u64, to: u64| Duration::from_millis(random.u64(from..to));
        let (pause, away, lock) = (millis(600, 1500), millis(0, 400), millis(50, 800));
        let (delay, stall) = (millis(5, 80), millis(100, 1500));
        let has_network = deployment.network(instance).is_some();
        match random.u8(..if has_network { 16 } else { 9 }) {
            0..3 => Self::Kill(instance),
            3..5 => Self::Terminate(instance),
            5..7 => Self::Pause(instance, pause),
            _ if !has_network => Self::LockFile(lock),
            7 if deployment.may_restart() => Self::CrashStore(away),
            7..10 => Self::Cut(instance),
            10 => Self::CutInHalf(instance, random.usize(1..4)),
            11 | 12 => Self::LoseAnswers(instance, random.usize(1..6)),
            13 => Self::Delay(instance, delay),
            _ => Self::Stall(instance, stall, random.bool()),
        }
    }

    /// Returns a kill of each instance and one fault of every other kind that the store knows, in random order.
    pub(crate) fn of_each_kind(random: &mut Rng, deployment: &Deployment) -> Vec<Self> {
        let mut faults = Vec::from_iter((0..INSTANCES).map(Self::Kill));
        let mut kinds: HashSet<_> = faults.iter().map(mem::discriminant).collect();
        // So many draws miss no kind, because even the rarest is one in sixteen.
        let drawn = (0..1000).map(|_| Self::draw(random, deployment));
        faults.extend(drawn.filter(|fault| kinds.insert(mem::discriminant(fault))));
        random.shuffle(&mut faults);
        faults
    }

    /// Returns the instance that it hits, or `None` if it hits the store.
    pub(crate) fn instance(self) -> Option<usize> {
        match self {
            Self::Kill(number)
            | Self::Terminate(number)
            | Self::Pause(number, _)
            | Self::Cut(number)
            | Self::CutInHalf(number, _)
            | Self::LoseAnswers(number, _)
            | Self::Delay(number, _)
            | Self::Stall(number, ..) => Some(number),
            Self::CrashStore(_) | Self::LockFile(_) => None,
        }
    }

    /// Breaks something, and mends it after its time.
    pub(crate) async fn apply(self, deployment: Arc<Deployment>, instances: Vec<Shared>) {
        let network = |number| deployment.network(number).expect("drawn only where there is one");
        match self {
            Self::Kill(number) => with(&instances[number], Instance::kill).await,
            Self::Terminate(number) => drop(with(&instances[number], Instance::restart).await),
            Self::Pause(number, time) => with(&instances[number], move |instance| instance.pause(time)).await,
            Self::CrashStore(away) => deployment.crash(away).await,
            Self::LockFile(time) => {
                let mut connection = SqliteConnection::connect(&deployment.ledger_url()).await.unwrap();
                // It is busy, so the lock may not be had.
                if sqlx::raw_sql("begin exclusive").execute(&mut connection).await.is_ok() {
                    sleep(time).await;
                }
                connection.close().await.unwrap();
            }
            Self::Cut(number) => network(number).cut(),
            Self::CutInHalf(number, messages) => {
                break_a_connection(network(number), |proxy| proxy.cut_messages_in_half(messages)).await;
            }
            Self::LoseAnswers(number, answers) => {
                break_a_connection(network(number), |proxy| proxy.lose_answers(answers)).await;
            }
            Self::Delay(number, delay) => {
                network(number).delay(delay);
                sleep(Duration::from_secs(1)).await;
                network(number).delay(Duration::ZERO);
            }
            Self::Stall(number, time, then_cut) => {
                network(number).silence(true);
                sleep(time).await;
                if then_cut {
                    network(number).cut();
                }
                network(number).silence(false);
            }
        }
    }
}

/// Sets a fault of the proxy, and waits until a message has met it.
async fn break_a_connection(proxy: &Proxy, set_fault: impl FnOnce(&Proxy)) {
    let before = proxy.broken();
    set_fault(proxy);
    until("the proxy breaks a connection", || ready((proxy.broken() > before).then_some(()))).await;
}
