//! The rows of every SQL store: corrupt rows, locked rows and expired rows.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Response, StatusCode};
use support::{
    calls::{DAY, LONG, answer, claim, claimed, completed, id, until},
    sql::{Home, Kind, SqlPool},
};
use tower_idempotency::{
    Purge, Scope, Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Filter, Inspect, Lease, RecordId, State, Token},
};

/// A lease of a record that is over at once.
const OVER: Lease = Lease { term: Duration::ZERO, unsettled: Duration::ZERO };

/// Claims keys that begin with a name.
async fn fill(store: &impl Store, name: &str, records: usize, lease: Lease) {
    let claims = (0..records).map(|at| async move {
        let id = RecordId::new(Scope::new(format!("{name}-{}", at % 2)), id(&format!("{name}-{at}")).key().clone());
        let outcome = store.claim(&id, &Claim::new(Token::random(), claim().fingerprint, lease)).await;
        assert!(matches!(outcome, Ok(Claimed::Acquired { attempt: 1 })), "{outcome:?}");
    });
    join_all(claims).await;
}

#[tokio::test]
async fn a_response_that_is_too_long_for_the_store_is_rejected_and_the_fact_can_be_kept() {
    let long = StoredResponse::of(&Response::new(Bytes::from(vec![0; (128 << 20) + 1])));
    for home in Home::each().await {
        let store = home.store(2).await;
        let token = claimed(&store, "k").await;
        assert!(store.complete(&id("k"), token, &long, DAY).await.unwrap_err().is_rejected());
        let fact = StoredResponse::not_replayable(StatusCode::OK);
        assert_eq!(store.complete(&id("k"), token, &fact, DAY).await.unwrap(), Fenced::Applied);
    }
}

#[tokio::test]
async fn a_damaged_row_is_damaged_for_itself_and_not_for_its_neighbours() {
    for home in Home::each().await {
        let (store, pool) = (home.store(4).await, home.pool(1).await);
        let damages: &[&str] = match home.kind {
            Kind::MySql => &["response_body = 'x'", "attempt = 0"],
            Kind::Postgres => &[
                "response_body = set_byte(response_body, 20, 1 + get_byte(response_body, 20) % 200)",
                "response_body = '\\x02'::bytea || substr(response_body, 2)",
                "request_hash = '\\x00'",
                "attempt = -1",
            ],
            Kind::Sqlite => &[
                "response_body = cast(substr(response_body, 1, 20) || x'ff' || substr(response_body, 22) as blob)",
                "response_body = cast(x'02' || substr(response_body, 2) as blob)",
                "request_hash = x'00'",
                "token = x'00'",
                "attempt = -1",
                "attempt = 0",
            ],
        };
        let everywhere = ["response_body = null", "response_body = substr(response_body, 1, 10)"];
        for (at, damage) in damages.iter().chain(&everywhere).enumerate() {
            let (sick, sound) = (format!("sick-{at}"), format!("sound-{at}"));
            for key in [&sick, &sound] {
                let token = claimed(&store, key).await;
                completed(&store, key, token, "x").await;
            }
            pool.run(&format!("update idempotency_keys set {damage} where idempotency_key = '{sick}'")).await;
            let (sick, sound, claims) = (id(&sick), id(&sound), [claim(), claim()]);
            assert!(store.lookup(&sick).await.unwrap_err().is_damaged(), "{damage}");
            let (sick, sound) = tokio::join!(store.claim(&sick, &claims[0]), store.claim(&sound, &claims[1]));
            assert!(sick.unwrap_err().is_damaged(), "{damage}");
            assert!(
                matches!(sound.unwrap(), Claimed::Existing(record) if record.state == State::Completed(answer("x")))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn several_instances_purge_at_once_and_remove_each_expired_record_once() {
    for home in Home::each().await {
        let store = home.store(8).await;
        fill(&store, "over", 5000, OVER).await;
        fill(&store, "live", 500, LONG).await;
        let stores = [home.store(2).await, home.store(2).await, store.clone(), store.clone()];
        let purges = stores.map(|store| async move { Purge::new(store).batch(500).run().await.unwrap() });
        let removed: usize = join_all(purges).await.into_iter().sum();
        // A batch that found its rows taken by others stops early, so that one more looks after what is left.
        let rest = Purge::new(store.clone()).run().await.unwrap();
        assert_eq!(removed + rest, 5000);
        assert_eq!(home.pool(1).await.number("select count(*) from idempotency_keys").await, 500);
        assert_eq!(store.purge(10).await.unwrap(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_in_the_background_removes_what_is_due_tells_its_failures_and_stops() {
    for home in Home::each().await {
        let (store, pool) = (home.store(4).await, home.pool(1).await);
        fill(&store, "first", 3000, OVER).await;
        let purge = Purge::new(store.clone()).every(Duration::from_millis(20)).batch(100).spawn();
        until("all removed", async || (purge.status().removed == 3000).then_some(())).await;
        pool.run("alter table idempotency_keys rename to gone").await;
        until("a failure is told", async || (purge.status().last_error.is_some()).then_some(())).await;
        pool.run("alter table gone rename to idempotency_keys").await;
        fill(&store, "second", 10, OVER).await;
        until("it goes on", async || (purge.status().removed == 3010).then_some(())).await;
        assert_eq!(purge.stop().await.removed, 3010);
    }
}

#[tokio::test]
async fn a_retention_above_250_years_means_forever() {
    for home in Home::each().await {
        let store = home.store(2).await;
        for (key, retention) in [("a", 250 * 365 * DAY), ("b", 250 * 365 * DAY + Duration::from_nanos(1))] {
            let _ = store.complete(&id(key), claimed(&store, key).await, &answer(key), retention).await.unwrap();
        }
        let records = store.list(&Filter::new(), None, 9).await.unwrap().records;
        assert_eq!(Vec::from_iter(records.iter().map(|record| record.expires_in == Duration::MAX)), [false, true]);
    }
}

#[cfg(any(feature = "mysql", feature = "postgres"))]
mod on_servers {
    use futures_util::future::join3;
    use support::sockets::PATIENCE;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_whose_row_somebody_holds_does_not_hold_its_neighbours_up() {
        for home in Home::servers().await {
            let store = &home.store(6).await;
            let held = claimed(store, "held").await;
            let mut tokens = Vec::new();
            for number in 0..20 {
                tokens.push((format!("free-{number}"), claimed(store, &format!("free-{number}")).await));
            }
            let lock = "select 1 from idempotency_keys where scope = 'tenant' and idempotency_key = 'held' for update";
            let holder = home.pool(1).await.hold(lock).await;
            let neighbours = tokens.iter().map(|(key, token)| async move {
                assert_eq!(store.renew(&id(key), *token, LONG, None).await.unwrap(), Fenced::Applied);
                completed(store, key, *token, key).await;
            });
            let (held_id, held_answer) = (id("held"), answer("held"));
            let stuck = store.complete(&held_id, held, &held_answer, DAY);
            let all = join3(stuck, store.renew(&held_id, held, LONG, None), join_all(neighbours));
            let (stuck, renewed, _) = timeout(PATIENCE, all).await.expect("the writes stop waiting for the lock");
            assert!(stuck.unwrap_err().is_unavailable() && renewed.unwrap_err().is_unavailable());
            drop(holder);
            let complete = async || store.complete(&held_id, held, &held_answer, DAY).await.ok();
            assert_eq!(until("the row is free", complete).await, Fenced::Applied);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn locked_rows_of_one_tenant_refuse_nobody_else() {
        for home in Home::servers().await {
            let store = home.store(5).await;
            let mut tokens = Vec::new();
            for number in 0..30 {
                tokens.push(claimed(&store, &format!("held-{number}")).await);
            }
            let operator = home.pool(1).await;
            if home.kind == Kind::MySql {
                // Locks no gaps, into which others insert.
                operator.run("set session transaction isolation level read committed").await;
            }
            let holder = operator.hold("delete from idempotency_keys").await;
            // Their clients retry all the time, and their runs end in every way.
            let retry = |(number, token): (usize, Token)| {
                let (store, id) = (store.clone(), id(&format!("held-{number}")));
                tokio::spawn(async move {
                    loop {
                        let outcome = match number % 4 {
                            0 => store.claim(&id, &claim()).await.map(drop),
                            1 => store.claim(&id, &claim().replacing(token)).await.map(drop),
                            2 => store.release(&id, token).await.map(drop),
                            _ => store.complete(&id, token, &answer("x"), DAY).await.map(drop),
                        };
                        if outcome.is_ok() {
                            return;
                        }
                    }
                })
            };
            let retries: Vec<_> = tokens.into_iter().enumerate().map(retry).collect();
            let start = Instant::now();
            for number in 0..100 {
                let key = format!("free-{number}");
                let token = claimed(&store, &key).await;
                completed(&store, &key, token, "x").await;
            }
            // Not a measure of speed: if each of them waited for the held ones, it would take many minutes.
            assert!(start.elapsed() < Duration::from_secs(60), "{:?}", start.elapsed());
            drop(holder);
            for retry in retries {
                let ended = tokio::time::timeout(Duration::from_secs(60), retry).await;
                ended.expect("a record that is free is found free").unwrap();
            }
        }
    }

    /// How many rows the server has read in the database.
    async fn rows_read(kind: Kind, pool: &dyn SqlPool) -> i64 {
        #[cfg(feature = "mysql")]
        if kind == Kind::MySql {
            return pool.number(support::mysql::ROWS_READ).await;
        }
        #[cfg(feature = "postgres")]
        support::postgres::end_idle_sessions(pool).await;
        pool.number("select seq_tup_read + idx_tup_fetch from pg_stat_user_tables where relname = 'idempotency_keys'")
            .await
    }

    /// None of the servers looks for a pair in an index by itself: the condition is written in the way that it understands.
    #[tokio::test(flavor = "multi_thread")]
    async fn pages_of_a_list_and_purges_read_no_more_rows_than_they_are_about() {
        for home in Home::servers().await {
            let (store, pool) = (home.store(1).await, home.pool(1).await);
            fill(&store, "live", 20_000, LONG).await;
            for filter in [Filter::new(), Filter::new().scope(Scope::new("live-1"))] {
                let mut after = None;
                for _ in 0..3 {
                    let before = rows_read(home.kind, &*pool).await;
                    let page = store.list(&filter, after.as_ref(), 100).await.unwrap();
                    let rows = rows_read(home.kind, &*pool).await - before;
                    assert!(
                        page.records.len() == 100 && (100..300).contains(&rows),
                        "{rows} rows for a page of 100 after {after:?}"
                    );
                    after = store.list(&filter, after.as_ref(), 4000).await.unwrap().next;
                }
            }
            fill(&store, "over", 10, OVER).await;
            if home.kind == Kind::Postgres {
                pool.run("analyze idempotency_keys").await;
            }
            let before = rows_read(home.kind, &*pool).await;
            assert_eq!(store.purge(1000).await.unwrap(), 10);
            let rows = rows_read(home.kind, &*pool).await - before;
            assert!((10..300).contains(&rows), "{rows} rows for a purge of 10");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_record_that_is_due_first_neither_is_purged_nor_hides_an_expired_one() {
    for home in Home::each().await {
        let store = home.store(2).await;
        fill(&store, "live", 1, Lease { term: DAY, ..OVER }).await;
        fill(&store, "over", 1, OVER).await;
        assert_eq!([store.purge(1).await.unwrap(), store.purge(1).await.unwrap()], [1, 0]);
        assert_eq!(support::calls::all_records(&store).await.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_keeps_to_its_limit_among_records_that_share_scopes_and_keys() {
    for home in Home::each().await {
        let store = home.store(2).await;
        for (scope, key) in ["a", "b", "c"].into_iter().flat_map(|scope| ["1", "2", "3"].map(|key| (scope, key))) {
            let id = RecordId::new(Scope::new(scope), id(key).key().clone());
            let _: Claimed = store.claim(&id, &Claim::new(Token::random(), claim().fingerprint, OVER)).await.unwrap();
        }
        assert_eq!(store.purge(2).await.unwrap(), 2);
        assert_eq!(home.pool(1).await.number("select count(*) from idempotency_keys").await, 7);
    }
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_that_has_seen_an_expired_record_does_not_delete_a_faster_claim_on_postgres() {
    let home = Home::on(Kind::Postgres).await;
    let store = home.store(2).await;
    let faster = Claim::new(Token::random(), claim().fingerprint, OVER);
    let _: Claimed = store.claim(&id("k"), &faster).await.unwrap();
    // The record comes to life at the end of the statement that finds it expired.
    let revive = "
        create function revive() returns trigger language plpgsql as $$ begin
            update idempotency_keys set lease_until = 'infinity', expires_at = 'infinity';
            return null;
        end $$;
        create trigger revive after update of attempt on idempotency_keys execute function revive()";
    home.pool(1).await.run(revive).await;
    let slower = store.claim(&id("k"), &claim()).await.unwrap();
    assert!(matches!(&slower, Claimed::Existing(record) if record.token == faster.token), "{slower:?}");
}
