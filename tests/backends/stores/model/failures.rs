//! The generated rounds on a SQL server that fails, with large values, full batches and a rival instance.
//!
//! A call may fail while the faults last, and must succeed when it is repeated after them. A seed repeats the calls and
//! the faults, but not their timing.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use fastrand::Rng;
use futures_util::future::{join, join_all, maybe_done, select};
use sqlx::{AssertSqlSafe, Pool, pool::PoolOptions, raw_sql};
use support::{
    calls::until,
    databases::{Hosted, Server},
    proxy::Proxy,
    rounds,
    sockets::PATIENCE,
    sql::{SqlPool, SqlStore},
};
use tokio::{task::unconstrained, time::timeout};
use tower_idempotency::store::{RecordId, Token};

use super::{
    batches::{Round, generate},
    bookings::{Bookings, Commit},
    contract::{Call, Days, Reply, Write},
    faults::{BATCH_BYTES, BATCH_CALLS, Event, Faults, Link},
    id,
    outcomes::{Outcome, is_linearizable},
    subject::Subject,
};

/// A run must have a round with all events of each line.
const REQUIRED: [&[Event]; 6] = [
    &[Event::BatchFullOfBytes, Event::ConnectionLimit, Event::LockTimeout, Event::BrokenConnection],
    &[Event::BatchFullOfCalls, Event::ConnectionLimit, Event::BrokenConnection],
    &[Event::ValueLargerThanBatch, Event::BrokenConnection],
    &[Event::LargeReceipt, Event::BrokenConnection],
    &[Event::LargeResponseInTransaction, Event::BrokenConnection],
    &[Event::DeniedLogin, Event::BrokenConnection],
];

/// On a busy machine, faults can end before a store meets them. Further cycles then follow, with longer faults.
const EXTRA_CYCLES: usize = 30;

/// Values from this content on are too large to be inlined.
const LARGE: u8 = 128;

macro_rules! on_server {
    ($test:ident: $store:ident, $database:ident) => {
        #[tokio::test]
        async fn $test() {
            let new = |pool| tower_idempotency::$store::new(pool).statement_time(PATIENCE);
            let commit = |pool: Pool<sqlx::$database>| -> Commit {
                Arc::new(move |attempt, sql, result| {
                    let pool = pool.clone();
                    Box::pin(async move {
                        let insert = raw_sql(AssertSqlSafe(sql));
                        attempt.commit("book", &pool, async |tx| insert.execute(tx).await.map(|_| result)).await.ok()
                    })
                })
            };
            play(new, tower_idempotency::$store::hide_values, commit).await;
        }
    };
}

#[cfg(feature = "mysql")]
on_server!(failures_give_no_key_two_owners_and_lose_no_confirmed_write_on_mysql: MySqlStore, MySql);
#[cfg(feature = "postgres")]
on_server!(failures_give_no_key_two_owners_and_lose_no_confirmed_write_on_postgres: PostgresStore, Postgres);

struct Deployment {
    link: Link,
    instance: Subject,
    /// Claims some of the records that `instance` is writing.
    rival: Subject,
    /// Reads the records on connections without faults.
    observer: Subject,
    bookings: Bookings,
}

async fn play<DB: Hosted, S: SqlStore + Clone>(new: fn(Pool<DB>) -> S, vary: fn(S) -> S, commit: fn(Pool<DB>) -> Commit)
where
    Pool<DB>: SqlPool,
{
    let database = Server::<DB>::shared().database().await;
    let admin = database.pool(4).await;
    let observer = Subject::sql(new(admin.clone()), admin.clone()).await.with_padding(padding);
    admin.store().named("requests").unwrap().migrate_receipts().await.unwrap();
    let user = &database.name[..24];
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let url = format!("{}://{user}@127.0.0.1:{}/{}", DB::URL_SCHEMES[0], proxy.port(), database.name);
    let link = Link { admin: Arc::new(admin.clone()), proxy, user: user.to_owned() };
    let tables = link.either("*", "all tables in schema public");
    admin.run(&format!("{}; create user {user}; grant all on {tables} to {user}", Bookings::TABLE)).await;
    link.heal().await;
    let [first, second] = [(); 2].map(|()| PoolOptions::<DB>::new().max_connections(4).connect_lazy(&url).unwrap());
    let instance = Subject::sql(new(first.clone()), first.clone()).await.with_padding(padding);
    let rival = Subject::sql(vary(new(second.clone())), second).await.with_padding(padding);
    let bookings = Bookings::new(first.store().named("requests").unwrap(), commit(first));
    Deployment { link, instance, rival, observer, bookings }.play().await;
}

impl Deployment {
    async fn play(mut self) {
        let cycles = rounds(40);
        let mut missing = Vec::from(REQUIRED);
        for cycle in 0..cycles + EXTRA_CYCLES {
            if cycle >= cycles && missing.is_empty() {
                break;
            }
            let has_full_batches = cycle % 5 == 0;
            let longest = Duration::from_secs(3 + cycle.saturating_sub(cycles) as u64 / 2);
            let keys = if has_full_batches { BATCH_CALLS + 20 } else { 20 };
            let mut ids = Vec::from_iter((0..keys).map(|key| id("tenant", key)));
            let mut random = Rng::with_seed(cycle as u64);
            let second = [Round::Renewals, Round::Takeovers, Round::Mixed, Round::Releases][cycle % 4];
            for round in [Round::Claims, second, Round::Completions] {
                random.shuffle(&mut ids);
                let mut faults =
                    if has_full_batches { Faults::all(&mut random) } else { Faults::generate(&mut random) };
                // The table is empty before the claims.
                faults.has_locks &= round != Round::Claims;
                println!("cycle {cycle}, {round:?}: {faults:?}");
                // Forked, because the calls depend on who has won earlier races.
                let events = self.play_round(&mut random.fork(), &ids, round, &faults, longest).await;
                println!("    {events:?}");
                missing.retain(|required| !required.iter().all(|event| events.contains(event)));
            }
            self.link.admin.run("delete from idempotency_keys").await;
            self.observer.expect_no_rows();
        }
        self.bookings.compare_rows(&*self.link.admin).await;
        assert!(missing.is_empty(), "no round has reached {missing:?}");
    }

    async fn play_round(
        &mut self,
        random: &mut Rng,
        ids: &[RecordId],
        round: Round,
        faults: &Faults,
        longest: Duration,
    ) -> BTreeSet<Event> {
        let calls = self.generate(random, ids, round);
        // In the contract, no commit follows a lease of zero. A store promises that only if a renewal has set it.
        self.observer.update_rows("updated_at = lease_until where lease_until < updated_at + interval '1' hour").await;
        let broken = self.link.proxy.broken();
        // Otherwise most faults would hit a login instead of a write.
        join(self.instance.open_connections(), self.rival.open_connections()).await;
        let to_lock =
            Vec::from_iter(ids.iter().filter(|id| self.observer.owner(id).is_some()).step_by(3).take(8).cloned());
        let locks = self.link.prepare(faults, &to_lock).await;
        let (outcomes, mut events) =
            timeout(PATIENCE, self.send(&calls, faults, locks, longest)).await.expect("no call hangs");
        let outcomes = Vec::from_iter(calls.into_iter().map(|(_, id, _)| id).zip(outcomes));
        if self.link.proxy.broken() > broken {
            events.insert(Event::BrokenConnection);
            self.link.end_sessions().await;
        }
        for (id, [before, after]) in ids.iter().zip(self.observer.adopt_rows(ids).await) {
            let own = Vec::from_iter(outcomes.iter().filter(|(other, _)| other == id).map(|(_, outcome)| outcome));
            assert!(is_linearizable(&before, &own, &after), "no order of {own:#?} leads from {before:?} to {after:?}");
        }
        let is_large_commit = |Outcome { call, reply, .. }: &Outcome| {
            matches!(call.write, Write::Commit { .. }) && call.content >= LARGE && *reply == Reply::Applied
        };
        events.extend(outcomes.iter().any(|(_, it)| is_large_commit(it)).then_some(Event::LargeResponseInTransaction));
        events
    }

    /// Adds the writes that are never batched, and the rival's claims, to a generated round.
    fn generate(&self, random: &mut Rng, ids: &[RecordId], round: Round) -> Vec<(&Subject, RecordId, Call)> {
        let mut calls = Vec::new();
        for (at, (id, mut call)) in generate(random, &self.observer, ids, round).into_iter().enumerate() {
            if let Write::Claim { replaces, lease } = &mut call.write {
                // A claim that expires at once has no owner, and one that replaces its own token is not idempotent.
                lease.unsettled += 1;
                replaces.take_if(|token| *token == call.token);
            }
            if at == ids.len() - 1 && ids.len() > BATCH_CALLS {
                call.content = u8::MAX;
            }
            if at < 16 && random.bool() {
                call.write = match call.write {
                    Write::Complete { retention } => Write::Commit { retention },
                    Write::Claim { replaces: Some(replaces), lease } => Write::ReplaceToken { replaces, lease },
                    write => write,
                };
            }
            if at < 40 && random.bool() {
                let write = Write::Claim { replaces: self.observer.owner(&id), lease: Days { term: 1, unsettled: 1 } };
                calls.push((&self.rival, id.clone(), Call { write, token: Token::random(), content: random.u8(..) }));
            }
            calls.push((&self.instance, id, call));
        }
        calls
    }

    /// Ends the faults once all calls have returned, or have met them. Then repeats the calls that have failed.
    async fn send(
        &self,
        calls: &[(&Subject, RecordId, Call)],
        faults: &Faults,
        locks: impl Sized,
        longest: Duration,
    ) -> (Vec<Outcome>, BTreeSet<Event>) {
        // Tokio would otherwise yield after 128 calls, and the first batch would start without the others.
        let tries = unconstrained(join_all(calls.iter().map(|(subject, id, call)| subject.try_send(id, *call))));
        let mut tries = pin!(maybe_done(join(tries, self.bookings.send_more())));
        let mut events = BTreeSet::new();
        let with_faults = async {
            // One fault can keep the stores from meeting another.
            let _ = timeout(longest, select(pin!(self.link.disturb(faults)), &mut tries)).await;
            events = self.link.errors();
        };
        let messages = self.link.proxy.messages(with_faults).await;
        drop(locks);
        join(self.link.heal(), &mut tries).await;
        let (tries, ()) = tries.take_output().unwrap();
        let outcomes = calls.iter().zip(tries).map(async |(&(subject, ref id, call), tried)| match tried {
            Ok(reply) => Outcome { call, reply, has_failed: false },
            Err(error) => {
                assert!(error.is_unavailable(), "a fault must be retryable: {error:?}");
                let reply = until("the store recovers", async || subject.try_send(id, call).await.ok()).await;
                Outcome { call, reply, has_failed: true }
            }
        });
        events.extend(self.link.sizes(&messages));
        (join_all(outcomes).await, events)
    }
}

fn padding(content: u8) -> usize {
    match content {
        ..LARGE => 0,
        LARGE..u8::MAX => 9 << 10,
        u8::MAX => BATCH_BYTES,
    }
}
