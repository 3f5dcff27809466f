//! On each store, a takeover applies only to the token that it names.
//!
//! Each claim here has a lease of zero, so the record stays abandoned, and only its token can reject the next claim.

use std::time::Duration;

use support::{
    calls::{LONG, claim, id},
    fresh::{Fresh, KINDS},
};
use tower_idempotency::{
    Store,
    store::{Claim, Claimed, Lease, Token},
};

fn ended_claim() -> Claim {
    Claim::new(Token::random(), claim().fingerprint, Lease { term: Duration::ZERO, ..LONG })
}

#[tokio::test]
async fn an_abandoned_record_is_taken_over_only_by_a_claim_that_names_its_token() {
    for kind in KINDS {
        let store = Fresh::of(kind);
        let id = id("k");
        let first = ended_claim();
        let second = ended_claim().replacing(first.token);
        let _ = store.claim(&id, &first).await.unwrap();
        let _ = store.claim(&id, &second).await.unwrap();

        for (name, claim) in [
            ("no token", ended_claim()),
            ("an unknown token", ended_claim().replacing(Token::random())),
            ("the replaced token", ended_claim().replacing(first.token)),
            // MySQL rejects the others after a read, but sends its takeover for a record with the claim's own token.
            ("the replaced token, in a repeated claim", second.clone()),
        ] {
            let outcome = store.claim(&id, &claim).await.unwrap();
            assert!(matches!(outcome, Claimed::Existing(_)), "{kind}, {name}: {outcome:?}");
            let record = store.lookup(&id).await.unwrap().unwrap();
            assert_eq!((record.token, record.attempt), (second.token, 2), "{kind}, {name}");
        }

        let third = ended_claim().replacing(second.token);
        let _ = store.claim(&id, &third).await.unwrap();
        let record = store.lookup(&id).await.unwrap().unwrap();
        assert_eq!((record.token, record.attempt), (third.token, 3), "{kind}");
    }
}

/// The other stores read and write a record under one lock, so nothing can come between the two.
#[cfg(any(feature = "mysql", feature = "postgres"))]
#[tokio::test]
async fn of_two_takeovers_that_have_both_seen_the_old_token_only_one_applies() {
    use support::{
        calls::until,
        sql::{Home, Kind},
    };

    for home in Home::servers().await {
        // A shared lock lets each claim read the record, and blocks only its write.
        let (lock, count_waiting) = match home.kind {
            Kind::MySql => (
                "select 1 from idempotency_keys lock in share mode",
                "select count(*) from information_schema.processlist where db = database() and id <> connection_id() \
                 and (info like '%delete from%' or info like '%attempt + 1%')",
            ),
            _ => (
                "select 1 from idempotency_keys for share",
                "select count(*) from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'",
            ),
        };
        let stores = [home.store(2).await, home.store(2).await];
        let operator = home.pool(2).await;
        let id = id("k");
        let first = ended_claim();
        let _ = stores[0].claim(&id, &first).await.unwrap();
        let claims = [ended_claim().replacing(first.token), ended_claim().replacing(first.token)];

        let held = operator.hold(lock).await;
        // A store waits only briefly for a lock, so each claim is repeated until it has a result.
        let take_over =
            async |at: usize| until("a result", async || stores[at].claim(&id, &claims[at]).await.ok()).await;
        let (one, other, ()) = tokio::join!(take_over(0), take_over(1), async {
            until("both claims wait", async || (operator.number(count_waiting).await == 2).then_some(())).await;
            drop(held);
        });

        let record = stores[0].lookup(&id).await.unwrap().unwrap();
        assert_eq!(record.attempt, 2, "{one:?} {other:?}");
        let winner = claims.iter().position(|claim| claim.token == record.token).unwrap();
        let loser = [one, other][1 - winner].clone();
        // PostgreSQL may return the record as it was before the wait.
        assert!(matches!(loser, Claimed::Existing(_)), "{loser:?}");
    }
}
