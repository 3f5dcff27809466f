//! One client retries a generated handler while errors are injected into its transactions. Then the errors stop, and
//! the key has to finish. The store works and nothing crashes, so the oracle is stricter than in the main simulation.
//!
//! `TOWER_IDEMPOTENCY_SEED=7` repeats one history on each database.

use std::{mem, ops::Range, pin::pin, sync::Arc, time::Duration};

use sqlx::Pool;
use support::{is_thorough, sql::Kind};
use tokio::time::{advance, pause, resume, sleep, timeout};
use tower_idempotency::{KeyStatus, store::TransactionalStore};

use super::{
    dialect::{Dialect, age, receipt_troubles, run_troubles, tables},
    world::{Database, FAILED_SAVEPOINT, LARGE_COMMIT, PATIENCE},
};
use crate::{
    client::{Answer, Instance},
    ledger::Ledger,
    program::Shape,
    recovery::Recovery,
    report::{Report, deadline, seeds},
    setup::Setup,
    shop_ledger::HOUR,
    warnings,
    world::{LARGE_RESPONSE, LARGE_RESULT, LARGE_TRANSACTION, World},
};

/// How often a key is delivered while there are troubles, unless it gets a final response sooner.
const TROUBLED_DELIVERIES: usize = 4;

/// The stores inline values of up to 8 KiB in their SQL, and send larger ones by another protocol.
const LARGE_BYTES: usize = 9 << 10;

/// Skips the five seconds for which a sale that takes another path waits for the step that it has left out. If the store
/// is only slow, that call may fail instead, which the ledger allows for such a sale.
async fn hurried<F: Future>(ledger: &Ledger, future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        if let Ok(output) = timeout(Duration::from_millis(100), &mut future).await {
            return output;
        }
        if mem::take(&mut ledger.lock().is_calling) {
            pause();
            advance(Duration::from_secs(5)).await;
            resume();
        }
    }
}

async fn history<DB: Dialect>(
    pool: &Pool<DB>,
    store: &Arc<dyn TransactionalStore>,
    setup: &Arc<Setup>,
    ledger: &Ledger,
) {
    let world = |ledger, key| Arc::new(Database::new(pool.clone(), Arc::clone(store), ledger, key)) as Arc<dyn World>;
    let database = world(ledger.clone(), setup.key.clone());
    let instance = Instance::start(Arc::clone(setup), database.clone());
    let deliver = async || {
        let first_run = ledger.lock().runs.len();
        let answer = match hurried(ledger, tokio::spawn(instance.clone().call())).await {
            Ok(answer) => answer,
            Err(error) => {
                // The panics that a program has on purpose carry no message.
                ledger.lock().require(error.into_panic().is::<()>(), "only the handler panics");
                Answer::TryAgain
            }
        };
        database.read_rows().await;
        ledger.lock().reliable_answer(answer, first_run, setup);
        answer
    };
    let mut answer = Answer::TryAgain;
    for _ in 0..if setup.recovery.is_some() { 1 } else { TROUBLED_DELIVERIES } {
        answer = deliver().await;
        if answer != Answer::TryAgain {
            break;
        }
    }
    let (is_late, gives_up) = (ledger.roll("client", 2) == 1, ledger.roll("client", 3) == 1);
    ledger.lock().is_healed = true;
    ledger.note("the troubles stop".to_owned());
    if setup.program.sale().is_some() {
        if is_late {
            ledger.let_time_pass(25 * HOUR);
            DB::send(&mut pool.acquire().await.unwrap(), &age(DB::KIND, &setup.key)).await.unwrap();
        }
        let is_open = answer == Answer::TryAgain && ledger.lock().runs[0].has_step;
        while setup.recovery.is_some() && is_open && !ledger.lock().has_recovery {
            sleep(Duration::from_millis(10)).await;
        }
        // A recovery may have met a trouble just before they stopped.
        while setup.program.is_resumable && setup.recovery.is_some() && is_recoverable(&instance, setup, ledger).await {
            sleep(Duration::from_millis(10)).await;
        }
        hurried(ledger, instance.layer.drain(PATIENCE)).await;
        hurried(ledger, instance.close_sale(gives_up, world)).await;
        return;
    }
    // The second delivery shows whether the response to the first was stored.
    let mut answers = Vec::new();
    for _ in 0..2 {
        answers.push(deliver().await);
    }
    for answer in answers {
        ledger.lock().close(answer, setup, false);
    }
}

async fn is_recoverable(instance: &Instance, setup: &Setup, ledger: &Ledger) -> bool {
    let status = instance.layer.status(&setup.id()).await;
    let ledger = ledger.lock();
    ledger.is_recoverable(&setup.key)
        && !ledger.shop.has_stored_error
        && !ledger.shop.is_late()
        && !matches!(status, Ok(KeyStatus::Completed(_)))
}

async fn judge<DB: Dialect>(pool: Pool<DB>, is_resumable: bool) {
    DB::migrate_receipts(&pool).await;
    DB::send(&mut pool.acquire().await.unwrap(), &tables(DB::KIND)).await.unwrap();
    let store: Arc<dyn TransactionalStore> = DB::store(pool.clone());
    let _listening = warnings::listen();
    if is_resumable {
        let large = [LARGE_RESULT, LARGE_RESPONSE, LARGE_COMMIT].map(str::to_owned);
        // The long run repeats the seeds of the short one, because the others lack a rare event.
        return report(&pool, &store, if is_thorough() { 0..400 } else { 0..200 }, true).await.conclude(large);
    }
    let troubles = run_troubles(DB::KIND).iter().map(|trouble| trouble.in_run());
    let troubles = troubles.chain(receipt_troubles(DB::KIND).iter().map(|trouble| trouble.in_receipt()));
    let troubles = troubles.chain([LARGE_RESULT, LARGE_RESPONSE, LARGE_TRANSACTION].map(str::to_owned));
    let report = report(&pool, &store, if is_thorough() { 200..1000 } else { 0..200 }, false).await;
    report.conclude(troubles.chain((DB::KIND == Kind::Postgres).then(|| FAILED_SAVEPOINT.to_owned())));
}

async fn report<DB: Dialect>(
    pool: &Pool<DB>,
    store: &Arc<dyn TransactionalStore>,
    all: Range<u64>,
    is_resumable: bool,
) -> Report {
    let mut report = Report::default();
    for seed in seeds(all) {
        let _deadline = deadline(seed, 3 * PATIENCE);
        let shape = Shape { has_clock: false, writes_last: DB::KIND == Kind::Sqlite, is_resumable };
        let (mut setup, ledger) = (Setup::generate(seed, shape), Ledger::new(seed));
        ledger.lock().is_resumable = is_resumable;
        setup.payload_bytes = if seed % 3 == 0 { LARGE_BYTES } else { 0 };
        ledger.lock().payload_bytes = setup.payload_bytes;
        setup.key += if is_resumable { "r" } else { "" };
        // A recovery takes real time, so few sales have one.
        let recovery = [Recovery::Finish, Recovery::Undo].get(seed as usize % 8).copied();
        let recovery = recovery.filter(|_| setup.program.sale().is_some());
        let setup = Arc::new(setup.recovering(recovery));
        warnings::report_to(&ledger, &setup.id());
        let has_ended = timeout(2 * PATIENCE, history(pool, store, &setup, &ledger)).await.is_ok();
        ledger.lock().require(has_ended, "every run ends");
        report.add(seed, &setup, &ledger);
        if !has_ended {
            // Its locks would block the other histories.
            break;
        }
    }
    report
}

// A history mostly waits, so both kinds of handlers run side by side, each in a database of its own.

#[cfg(feature = "postgres")]
#[tokio::test]
async fn what_the_client_is_told_is_what_happened_on_postgres() {
    let database = support::postgres::Server::shared().database().await;
    judge(database.pool(16).await, false).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn what_the_client_is_told_is_what_happened_on_mysql() {
    let database = support::mysql::Server::shared().database().await;
    judge(database.pool(16).await, false).await;
}

#[cfg(feature = "integrations")]
#[tokio::test]
async fn what_the_client_is_told_is_what_happened_on_sqlite() {
    let folder = support::sqlite::Folder::new();
    judge(folder.pool().await, false).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn what_a_resumable_handler_tells_is_what_happened_on_postgres() {
    let database = support::postgres::Server::shared().database().await;
    judge(database.pool(16).await, true).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn what_a_resumable_handler_tells_is_what_happened_on_mysql() {
    let database = support::mysql::Server::shared().database().await;
    judge(database.pool(16).await, true).await;
}

#[cfg(feature = "integrations")]
#[tokio::test]
async fn what_a_resumable_handler_tells_is_what_happened_on_sqlite() {
    let folder = support::sqlite::Folder::new();
    judge(folder.pool().await, true).await;
}
