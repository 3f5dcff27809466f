//! Shared tests for the database stores: many concurrent claims, closed idle connections, and a server crash.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{task::JoinHandle, time::sleep};
use tower_idempotency::{
    Store,
    store::{Claimed, Fenced, State, StoreError, Token},
};

use crate::calls::{DAY, LONG, answer, claim, claimed, completed, id, told, until};
#[cfg(any(feature = "mysql", feature = "postgres"))]
use crate::{
    databases::{Hosted, Server},
    sql::Stored,
};

/// Lets 64 tasks claim one key through two stores, again and again.
pub async fn of_64_claims_one_is_acquired<S: Store + Clone>(stores: [S; 2], rounds: usize) {
    for round in 0..rounds {
        let key = id(&format!("round {round}"));
        let claims = (0..64).map(|at| {
            let (store, key) = (stores[at % 2].clone(), key.clone());
            tokio::spawn(async move { store.claim(&key, &claim()).await.unwrap() })
        });
        let outcomes = join_all(claims).await;
        let acquired = outcomes.into_iter().filter(|it| matches!(it, Ok(Claimed::Acquired { .. }))).count();
        assert_eq!(acquired, 1, "round {round}");
    }
}

/// Claims adjacent new keys through all stores, some of them through several, and ends the runs in every way.
pub async fn calls_of_every_kind_succeed(stores: &[impl Store], rounds: usize) {
    let keys = stores.len().max(50);
    for round in 0..rounds {
        let work = (0..4 * keys).map(|at| async move {
            let store = &stores[at % stores.len()];
            // In another order in each store.
            let key = id(&format!("{round:02}-{:03}", (at / 4 * (1 + at % 4 * 6)) % keys));
            let (claim, response) = (claim(), answer("x"));
            let Claimed::Acquired { .. } = store.claim(&key, &claim).await? else { return Ok(()) };
            // One that is not there locks the gap that others insert into.
            let absent = id(&format!("{round:02}-{at:03}-absent"));
            let (renewed, lost) = tokio::join!(
                store.renew(&key, claim.token, LONG, None),
                store.complete(&absent, claim.token, &response, DAY)
            );
            assert_eq!((renewed?, lost?), (Fenced::Applied, Fenced::Lost));
            if at % 3 == 0 {
                assert_eq!(store.release(&key, claim.token).await?, Fenced::Applied);
                assert_eq!(store.renew(&key, claim.token, LONG, None).await?, Fenced::Lost);
            } else {
                assert_eq!(store.complete(&key, claim.token, &response, DAY).await?, Fenced::Applied);
                assert_eq!(store.release(&key, claim.token).await?, Fenced::Lost);
            }
            Ok::<_, StoreError>(())
        });
        for outcome in join_all(work).await {
            outcome.unwrap_or_else(|error| panic!("{}", told(&error)));
        }
    }
}

/// Calls a store whose idle connections the server ends before each call, as it does when it is restarted.
pub async fn a_connection_that_ended_while_it_was_idle_fails_no_call(store: &impl Store, end: impl AsyncFn()) {
    let _checked = claimed(store, "first").await;
    end().await;
    let token = claimed(store, "k").await;
    end().await;
    assert_eq!(store.renew(&id("k"), token, LONG, None).await.unwrap(), Fenced::Applied);
    end().await;
    completed(store, "k", token, "{}").await;
}

/// Clients that claim and complete new keys until they are told to stop. Each claim that is acquired is a charge.
pub struct Clients {
    charged: Arc<Mutex<BTreeMap<String, Charged>>>,
    /// How many charges the test has last waited for, in all.
    wanted: Arc<AtomicUsize>,
    over: Arc<AtomicBool>,
    running: Vec<JoinHandle<()>>,
}

/// For how many more charges than a test has waited for the clients keep their full speed, so that the fault which
/// follows meets the full load. After those they pause between charges, because a failover takes seconds.
const OVERRUN: usize = 500;

const PAUSE: Duration = Duration::from_millis(20);

/// What a client did with one key that it claimed.
#[derive(Debug, Clone)]
pub struct Charged {
    token: Token,
    /// Whether the store said that it keeps the answer.
    acknowledged: bool,
}

impl Clients {
    pub fn start<S: Store + Clone>(store: &S) -> Self {
        let charged = Arc::<Mutex<BTreeMap<String, Charged>>>::default();
        let (wanted, over) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let running = (0..16).map(|client| {
            let (store, charged, wanted, over) = (store.clone(), charged.clone(), wanted.clone(), over.clone());
            tokio::spawn(async move {
                for at in 0.. {
                    if over.load(Ordering::SeqCst) {
                        return;
                    }
                    if charged.lock().unwrap().len() > wanted.load(Ordering::SeqCst) + OVERRUN {
                        sleep(PAUSE).await;
                    }
                    let (key, claim) = (format!("k-{client}-{at}"), claim());
                    match store.claim(&id(&key), &claim).await {
                        Ok(Claimed::Acquired { .. }) => {}
                        // Sent once more by the store, after its connection broke.
                        Ok(Claimed::Existing(record)) if record.token == claim.token => {}
                        Ok(Claimed::Existing(record)) => panic!("{record:?}"),
                        Err(error) => {
                            assert!(error.is_unavailable(), "{}", told(&error));
                            sleep(PAUSE).await;
                            continue;
                        }
                    }
                    let token = claim.token;
                    charged.lock().unwrap().insert(key.clone(), Charged { token, acknowledged: false });
                    if store.complete(&id(&key), token, &answer(&key), DAY).await.is_ok() {
                        charged.lock().unwrap().insert(key.clone(), Charged { token, acknowledged: true });
                    }
                }
            })
        });
        let running = running.collect();
        Self { charged, wanted, over, running }
    }

    pub async fn until_charged(&self, more: usize) {
        let wanted = self.charged.lock().unwrap().len() + more;
        self.wanted.store(wanted, Ordering::SeqCst);
        until("work goes on", async || (self.charged.lock().unwrap().len() >= wanted).then_some(())).await;
    }

    pub async fn stop(self) -> BTreeMap<String, Charged> {
        self.over.store(true, Ordering::SeqCst);
        for client in self.running {
            client.await.unwrap();
        }
        let charged = self.charged.lock().unwrap();
        charged.clone()
    }
}

/// Kills a server twice while clients charge, and expects that it forgets nothing that it acknowledged.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub async fn what_was_acknowledged_survives_a_kill<DB: Hosted + Stored>(server: &Server<DB>) {
    let database = server.database().await;
    let options = sqlx::pool::PoolOptions::<DB>::new().max_connections(8).acquire_timeout(Duration::from_secs(2));
    let store = DB::store(options.connect_lazy(database.url()).unwrap());
    until("the store is migrated", async || store.migrate().await.ok()).await;
    let clients = Clients::start(&store);
    for _ in 0..2 {
        clients.until_charged(200).await;
        server.stop().await;
        server.start().await;
    }
    clients.until_charged(100).await;
    assert_eq!(forgotten(&store, &clients.stop().await).await, 0);
}

/// How many charges would be made again by a retry, because the store has forgotten what it acknowledged.
pub async fn forgotten(store: &impl Store, charged: &BTreeMap<String, Charged>) -> usize {
    let mut forgotten = 0;
    for (key, charge) in charged {
        let record = until("the store answers", async || store.lookup(&id(key)).await.ok()).await;
        if let Some(record) = record {
            assert_eq!(record.token, charge.token);
            forgotten += usize::from(charge.acknowledged && record.state != State::Completed(answer(key)));
        } else {
            forgotten += 1;
        }
    }
    forgotten
}
