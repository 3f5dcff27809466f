//! A store's latency changes no verdict of the conformance kit: a correct store passes, and a broken store fails.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use support::{
    calls::DAY,
    hooks::{Hooked, Hooks, Written},
    map_store::MapStore,
};
use tokio::time::{sleep, timeout};
use tower_idempotency::{
    MemoryStore, Store, StoredResponse,
    store::{Cursor, Fenced, Filter, Inspect, Page, Phase, RecordId, State, StoreError, Token},
    testing::{
        self, Application, ApplicationTransaction, CASES,
        Fault::{self, DelayAfter, DelayBefore},
        Faulty,
        Operation::{self, *},
    },
};

use super::{bank::Overriding, kit, receipts_kit};

const OPERATIONS: [Operation; 6] = [Claim, Renew, Complete, Release, Lookup, Purge];
const LONGEST: Duration = Duration::from_secs(5);

/// Returns delays on both sides of the kit's shortest waits and lifetimes, for the request and for the reply.
fn delays() -> impl Iterator<Item = Fault> {
    let delays = [50, 350, 599, 601].map(Duration::from_millis);
    delays.into_iter().chain([LONGEST]).flat_map(|delay| [DelayBefore(delay), DelayAfter(delay)])
}

fn slow<S>(store: S, delay: Fault) -> Faulty<S> {
    let store = Faulty::new(store);
    for operation in OPERATIONS {
        store.fail_all(operation, delay);
    }
    store
}

pub(super) async fn passes(case: impl Future<Output = ()> + Send + 'static) -> bool {
    timeout(DAY, tokio::spawn(case)).await.expect("a case ends, whatever the store does").is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_passes_every_case() {
    let mut failed = Vec::new();
    for delay in delays() {
        for case in CASES {
            if !passes(async move { case.run(&slow(MapStore::new(None), delay)).await }).await {
                failed.push((delay, case));
            }
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_whose_latency_varies_passes_every_case() {
    let mut random = fastrand::Rng::with_seed(1);
    for most_millis in [500, 1500, 5000] {
        for case in CASES {
            let store = Faulty::new(MapStore::new(None));
            for operation in OPERATIONS.repeat(1000) {
                let delay = Duration::from_millis(random.u64(..most_millis));
                store.fail_next(operation, if random.bool() { DelayBefore(delay) } else { DelayAfter(delay) });
            }
            case.run(&store).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_flaw_is_noticed() {
    let mut unnoticed = Vec::new();
    for delay in delays() {
        // The kit cannot see that a read has added one second, if each call takes five.
        let is_hidden =
            |flaw| flaw == "reading prolongs" && matches!(delay, DelayBefore(LONGEST) | DelayAfter(LONGEST));
        for (flaw, name) in kit::FLAWS.iter().filter(|(flaw, _)| !is_hidden(*flaw)) {
            let case = CASES.iter().find(|case| case.name() == *name).expect(name);
            if passes(async move { case.run(&slow(MapStore::new(Some(flaw)), delay)).await }).await {
                unnoticed.push((delay, flaw));
            }
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
}

/// An application whose transactions are fast, and whose store is slow.
struct SlowBank {
    bank: Overriding,
    store: Faulty<Arc<dyn Store>>,
}

impl SlowBank {
    fn new(flaw: Option<&'static str>, delay: Fault) -> Self {
        let bank = Overriding::new(flaw);
        Self { store: slow(bank.shared_store(), delay), bank }
    }
}

#[async_trait]
impl Application for SlowBank {
    fn store(&self) -> &dyn Store {
        &self.store
    }

    async fn begin(&self) -> Box<dyn ApplicationTransaction> {
        self.bank.begin().await
    }
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_passes_every_case_about_receipts() {
    for delay in delays() {
        for (_, case, _) in receipts_kit::FLAWS {
            case(&SlowBank::new(None, delay)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_flaw_of_receipts_is_noticed() {
    let mut unnoticed = Vec::new();
    for delay in delays() {
        for (_, case, flaws) in receipts_kit::FLAWS {
            for flaw in *flaws {
                if passes(async move { case(&SlowBank::new(Some(flaw), delay)).await }).await {
                    unnoticed.push((delay, flaw));
                }
            }
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
}

#[tokio::test(start_paused = true)]
async fn one_stalled_renewal_does_not_pass_for_a_database_with_one_writer() {
    let bank = SlowBank::new(Some("new token holds the connection"), DelayBefore(Duration::ZERO));
    // The case times the first renewal, and sends the second one during its transaction.
    bank.store.fail_next(Renew, DelayBefore(Duration::ZERO));
    bank.store.fail_next(Renew, DelayBefore(Duration::from_secs(10)));
    assert!(!passes(async move { testing::a_new_token_that_waits_delays_no_other_record(&bank).await }).await);
}

/// A store whose `erase` gives the record a new retention.
#[derive(Debug)]
struct Prolonging(MemoryStore);

#[async_trait]
impl Hooks for Prolonging {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Written {
        if !self.0.lookup(id).await?.is_some_and(|record| matches!(record.state, State::Completed(_))) {
            return Ok(Fenced::Lost);
        }
        let mut claim = support::calls::claim();
        claim.token = token;
        let _ = self.0.forget(id, token).await?;
        let _ = self.0.claim(id, &claim).await?;
        self.0.complete(id, token, replacement, DAY).await
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_erasure_that_keeps_the_expiry_passes() {
    for delay in delays() {
        testing::an_erased_record_ends_with_its_retention(&slow(MemoryStore::new(), delay)).await;
        let broken = slow(Hooked(Prolonging(MemoryStore::new())), delay);
        assert!(
            !passes(async move { testing::an_erased_record_ends_with_its_retention(&broken).await }).await,
            "{delay:?}"
        );
    }
}

/// A correct store that reads one record for each page, and replies late.
#[derive(Debug)]
struct SlowPages(MemoryStore);

#[async_trait]
impl Hooks for SlowPages {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, _: usize) -> Result<Page, StoreError> {
        let position: usize = after.map_or(0, |after| after.as_str().parse().unwrap());
        let mut records = support::calls::all_records(&self.0).await;
        records.retain(|record| filter.admits(record));
        records.sort_by(|one, other| one.key.as_str().cmp(other.key.as_str()));
        let mut page = Page::default();
        page.next = (position + 1 < records.len()).then(|| Cursor::new((position + 1).to_string()));
        page.records.extend(records.into_iter().nth(position));
        sleep(Duration::from_secs(1)).await;
        Ok(page)
    }
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_passes_the_case_about_the_oldest_record() {
    testing::counts_tell_how_many_there_are_and_which_is_the_oldest(&Hooked(SlowPages(MemoryStore::new()))).await;
}

/// A store whose listing is slow, and shows the right record as the oldest only the first time.
#[derive(Debug)]
struct RightByChance(MemoryStore, AtomicBool);

#[async_trait]
impl Hooks for RightByChance {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        let mut page = Inspect::list(&self.0, filter, after, limit).await?;
        if self.1.swap(true, SeqCst) {
            let younger = page.records.iter_mut().find(|record| record.key.as_str() == "c").unwrap();
            younger.phase = Phase::Abandoned { since: DAY };
        }
        sleep(Duration::from_secs(1)).await;
        Ok(page)
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_that_is_too_slow_to_show_the_oldest_record_passes_no_store() {
    let store = Hooked(RightByChance(MemoryStore::new(), AtomicBool::new(false)));
    let case = async move { testing::counts_tell_how_many_there_are_and_which_is_the_oldest(&store).await };
    assert!(!passes(case).await);
}

#[tokio::test(start_paused = true)]
async fn a_correct_store_passes_the_case_about_the_times_in_a_listing() {
    let store = slow(MemoryStore::new(), DelayBefore(Duration::from_secs(20)));
    testing::a_list_tells_what_became_of_each_record(&store).await;
}
