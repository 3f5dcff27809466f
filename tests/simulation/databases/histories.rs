//! One client retries a generated handler while its transactions meet troubles. Then those stop, and the key has to
//! finish. The store works and nothing crashes, so the ledger is stricter than in the simulation.
//!
//! `TOWER_IDEMPOTENCY_SEED=7 scripts/test simulation::databases` repeats one history on each database.

use std::sync::Arc;

use sqlx::Pool;
use tokio::time::timeout;
use tower_idempotency::store::TransactionalStore;

use super::{
    dialect::{Dialect, receipt_troubles, run_troubles, tables},
    world::{Database, FAILED_SAVEPOINT},
};
use crate::{
    simulation::{
        client::{Answer, Front, Instance, Setup},
        ledger::Ledger,
        program::Shape,
        report::{Report, seeds},
    },
    support::{
        mysql, postgres, rounds,
        sql::Kind,
        sqlite::{Folder, PATIENCE},
    },
};

/// How often a key is delivered while there are troubles, unless it gets a final response sooner.
const TROUBLED_DELIVERIES: usize = 4;

async fn history<DB: Dialect>(database: Arc<Database<DB>>, setup: &Arc<Setup>, ledger: &Ledger) {
    let instance = Instance::start(Arc::clone(setup), database.clone());
    let deliver = async || {
        let first_run = ledger.lock().runs.len();
        let answer = match tokio::spawn(instance.clone().call()).await {
            Ok(answer) => answer,
            Err(error) => {
                // The panics that a program has on purpose carry no message.
                ledger.lock().require(error.into_panic().is::<()>(), "only the handler panics");
                Answer::TryAgain
            }
        };
        database.read_rows().await;
        ledger.lock().reliable_answer(answer, first_run, setup.front != Front::Once);
        answer
    };
    for _ in 0..TROUBLED_DELIVERIES {
        if deliver().await != Answer::TryAgain {
            break;
        }
    }
    ledger.lock().is_healed = true;
    ledger.note("the troubles stop".to_owned());
    // The second delivery shows whether the response to the first was stored.
    let mut answers = Vec::new();
    for _ in 0..2 {
        answers.push(deliver().await);
    }
    for answer in answers {
        ledger.lock().close(answer, setup.program.has_mistake);
    }
}

async fn judge<DB: Dialect>(pool: Pool<DB>) {
    DB::migrate_receipts(&pool).await;
    DB::send(&mut pool.acquire().await.unwrap(), &tables(DB::KIND)).await.unwrap();
    let store: Arc<dyn TransactionalStore> = DB::store(pool.clone());
    let mut report = Report::default();
    for seed in seeds(rounds(1500)) {
        let shape = Shape { has_clock: false, writes_last: DB::KIND == Kind::Sqlite };
        let (setup, ledger) = (Arc::new(Setup::generate(seed, shape)), Ledger::new(seed));
        let database = Database::new(pool.clone(), Arc::clone(&store), ledger.clone(), setup.key.clone());
        let has_ended = timeout(2 * PATIENCE, history(Arc::new(database), &setup, &ledger)).await.is_ok();
        ledger.lock().require(has_ended, "every run ends");
        report.add(seed, &setup, &ledger);
        if !has_ended {
            // Its locks would block the other histories.
            break;
        }
    }
    let troubles = run_troubles(DB::KIND).iter().map(|trouble| trouble.in_run());
    let troubles = troubles.chain(receipt_troubles(DB::KIND).iter().map(|trouble| trouble.in_receipt()));
    report.conclude(troubles.chain((DB::KIND == Kind::Postgres).then(|| FAILED_SAVEPOINT.to_owned())));
}

#[tokio::test]
async fn what_the_client_is_told_is_what_happened_on_postgres() {
    let database = postgres::Server::shared().database().await;
    judge(database.pool(16).await).await;
}

#[tokio::test]
async fn what_the_client_is_told_is_what_happened_on_mysql() {
    let database = mysql::Server::shared().database().await;
    judge(database.pool(16).await).await;
}

#[tokio::test]
async fn what_the_client_is_told_is_what_happened_on_sqlite() {
    let folder = Folder::new();
    judge(folder.pool().await).await;
}
