//! Generated rounds of concurrent calls on distinct records, which the stores send in batches.
//!
//! The runtime has one thread, so all calls of a round are queued before their batch is sent.

use std::collections::BTreeSet;

use fastrand::Rng;
use futures_util::future::{FutureExt, LocalBoxFuture};
use support::{proxy::Proxy, rounds, sockets::PATIENCE};
use tower_idempotency::store::{RecordId, Token};

use super::{
    contract::{Call, Days, Write},
    id,
    subject::Subject,
};

const SCOPES: [&str; 3] = ["anna", "bert", ""];
const KEYS: usize = 3;

/// Which writes a round has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Round {
    Claims,
    Takeovers,
    Renewals,
    Completions,
    Releases,
    Mixed,
}

const ROUNDS: [Round; 6] =
    [Round::Claims, Round::Takeovers, Round::Renewals, Round::Completions, Round::Releases, Round::Mixed];

pub(super) fn generate(random: &mut Rng, subject: &Subject, ids: &[RecordId], round: Round) -> Vec<(RecordId, Call)> {
    // MySQL has a special statement for completions that have the same retention and different tokens.
    let shared_retention = random.bool().then(|| random.u32(0..3));
    let shared_token = (random.u8(0..3) == 0).then(Token::random);
    let calls = ids.iter().map(|id| {
        let new = shared_token.unwrap_or_else(Token::random);
        let held = subject.owner(id).filter(|_| random.u8(0..4) > 0).unwrap_or(new);
        let lease = Days { term: random.u32(0..3), unsettled: random.u32(0..4) };
        let kind = if round == Round::Mixed { ROUNDS[random.usize(..5)] } else { round };
        let (write, token) = match kind {
            Round::Claims => (Write::Claim { replaces: None, lease }, if random.bool() { held } else { new }),
            Round::Takeovers => (Write::Claim { replaces: Some(held), lease }, new),
            Round::Renewals => (Write::Renew { lease, has_steps: random.bool() }, held),
            Round::Completions => (Write::Complete { retention: shared_retention.unwrap_or(random.u32(0..9)) }, held),
            Round::Releases | Round::Mixed => (Write::Release, held),
        };
        (id.clone(), Call { write, token, content: random.u8(..) })
    });
    calls.collect()
}

/// Returns the kinds of round that have formed a batch. `has_batch` awaits a round, and says whether it had one.
async fn play(mut subject: Subject, has_batch: impl AsyncFn(LocalBoxFuture<'_, ()>) -> bool) -> BTreeSet<Round> {
    let mut random = Rng::with_seed(1);
    let mut ids = Vec::from_iter(SCOPES.iter().flat_map(|scope| (0..KEYS).map(|key| id(scope, key))));
    let mut batched = BTreeSet::new();
    for _ in 0..rounds(200) {
        let [second, third] = [(); 2].map(|()| random.choice(ROUNDS).unwrap());
        for round in [Round::Claims, second, third, Round::Completions] {
            random.shuffle(&mut ids);
            let some = &ids[..random.usize(5..=ids.len())];
            let calls = generate(&mut random, &subject, some, round);
            if has_batch(subject.send_together(&calls).boxed_local()).await {
                batched.insert(round);
            }
            subject.compare_records().await;
        }
        // Otherwise all records would soon be completed for good.
        let forget =
            |id: &RecordId| Some((id.clone(), Call { write: Write::Forget, token: subject.owner(id)?, content: 0 }));
        let calls = Vec::from_iter(ids[1..].iter().filter_map(forget));
        subject.send_in_turn(&calls).await;
    }
    batched
}

/// Asserts that each kind of round has sent several keys to the server in one message.
async fn play_through(proxy: &Proxy, subject: Subject) {
    let has_several_keys = |message: &Vec<u8>| {
        let text = String::from_utf8_lossy(message);
        let keys = (0..KEYS).map(|key| id("", key).key().as_str().to_owned());
        keys.filter(|key| text.contains(key) || text.contains(&hex::encode(key))).count() > 1
    };
    let batched = play(subject, async |round| proxy.round_trips(round).await.iter().any(has_several_keys)).await;
    assert_eq!(batched, ROUNDS.into());
}

#[tokio::test]
async fn concurrent_calls_have_the_results_of_single_calls_in_memory() {
    for subject in Subject::in_memory() {
        play(subject, async |round| round.map(|()| false).await).await;
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn batched_calls_have_the_results_of_single_calls_on_sqlite() {
    let folder = support::sqlite::Folder::new();
    let commits = support::sockets::Runs::default();
    let counted = commits.clone();
    let options = sqlx::sqlite::SqlitePoolOptions::new().after_connect(move |connection, _| {
        let counted = counted.clone();
        Box::pin(async { connection.lock_handle().await.map(|mut it| it.set_commit_hook(move || counted.count() > 0)) })
    });
    let pool = options.connect_lazy_with(tower_idempotency::SqliteStore::options(folder.file()));
    let subject = Subject::sql(support::sqlite::patient(pool.clone()), pool).await;
    let batched = play(subject, async |round| {
        let before = commits.total();
        round.await;
        commits.total() == before + 1
    });
    assert_eq!(batched.await, ROUNDS.into());
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn batched_calls_have_the_results_of_single_calls_on_postgres() {
    let database = support::postgres::schema().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let pool = database.pool(1).await;
    let proxied = sqlx::PgPool::connect_lazy_with((*pool.connect_options()).clone().port(proxy.port()));
    let store = tower_idempotency::PostgresStore::new(proxied).statement_time(PATIENCE);
    play_through(&proxy, Subject::sql(store, pool).await).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn batched_calls_have_the_results_of_single_calls_on_mysql() {
    let database = support::mysql::Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let pool = database.pool(1).await;
    let proxied = sqlx::MySqlPool::connect_lazy_with((*pool.connect_options()).clone().port(proxy.port()));
    let store = tower_idempotency::MySqlStore::new(proxied).statement_time(PATIENCE);
    play_through(&proxy, Subject::sql(store, pool).await).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn batched_calls_have_the_results_of_single_calls_on_redis() {
    use support::redis_server::{Server, connect_patiently};

    use super::contract::Family::KeyValue;

    let server = Server::start(&[]);
    let _replica = server.replica();
    let proxy = Proxy::before(server.address()).await;
    let connection = connect_patiently(&format!("redis://127.0.0.1:{}", proxy.port())).await;
    // The connection pipelines the calls. Only a store that waits for replicas forms batches of its own.
    let store = tower_idempotency::RedisStore::new(connection.clone());
    play_through(&proxy, Subject::new(store.clone().prefix("pipelined:"), KeyValue)).await;
    play_through(&proxy, Subject::new(store.wait_for_replicas(1, PATIENCE, connection), KeyValue)).await;
}
