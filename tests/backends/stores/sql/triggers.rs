//! A store reports no success for a write that a trigger has suppressed, and does not retry a failing trigger forever.
use std::time::Duration;

use support::{
    calls::{DAY, answer, assert_mentions, claim, claimed, id, told},
    sql::SqlPool,
};
use tower_idempotency::{
    Store,
    store::{Claim, Fenced, Lease, Token},
};

/// Claims a key whose lease is over at once, and whose record is kept for this long.
async fn abandoned(store: &dyn Store, key: &str, unsettled: Duration) -> Token {
    let claim = Claim::new(Token::random(), claim().fingerprint, Lease { term: Duration::ZERO, unsettled });
    let _ = store.claim(&id(key), &claim).await.unwrap();
    claim.token
}

#[cfg(feature = "postgres")]
mod postgres {
    use super::*;

    async fn before(pool: &dyn SqlPool, event: &str, body: &str) {
        pool.run(&format!(
            "create function interfere() returns trigger language plpgsql as $$ begin {body}; end $$;
             create trigger interfere before {event} on idempotency_keys for each row execute function interfere()"
        ))
        .await;
    }

    #[tokio::test]
    async fn a_suppressed_update_fails_the_check_and_completes_nothing() {
        let pool = support::postgres::schema().await.pool(2).await;
        let store = pool.store();
        store.migrate().await.unwrap();
        let token = claimed(&store, "k").await;
        before(&pool, "update", "return null").await;
        assert_mentions(&told(&store.check().await.unwrap_err()), &["renew"]);
        assert_eq!(store.complete(&id("k"), token, &answer("paid"), DAY).await.unwrap(), Fenced::Lost);
    }

    #[tokio::test]
    async fn a_purge_halves_its_batch_and_fails_if_a_single_record_times_out() {
        let pool = support::postgres::schema().await.pool(2).await;
        let store = pool.store();
        store.migrate().await.unwrap();
        abandoned(&store, "k", Duration::ZERO).await;
        pool.run("create sequence tries").await;
        before(&pool, "delete", "if nextval('tries') <= 7 then raise query_canceled; end if; return old").await;
        assert!(store.purge(8).await.unwrap_err().is_unavailable());
        assert_eq!(pool.number("select last_value from tries").await, 4);
        assert_eq!(store.purge(8).await.unwrap(), 1, "the fourth try has a single record");
    }
}

#[cfg(feature = "mysql")]
mod mysql {
    use support::{
        mysql::Server,
        sockets::PATIENCE,
        sql::{Home, Kind},
    };
    use tower_idempotency::{MySqlStore, store::Claimed};

    use super::*;

    /// Fails so many writes as a deadlock does. The table that counts them has no transactions.
    async fn deadlock(pool: &dyn SqlPool, event: &str, times: u32) {
        pool.run(&format!(
            "drop trigger if exists interfere; drop table if exists tries; create table tries (n int) engine = MyISAM;
             create trigger interfere before {event} on idempotency_keys for each row begin
                 insert into tries values (1);
                 if (select count(*) from tries) <= {times} then signal sqlstate '40001' set mysql_errno = 1213; end if;
             end"
        ))
        .await;
    }

    #[tokio::test]
    async fn a_replaced_token_fails_the_check_and_acquires_nothing() {
        let home = Home::on(Kind::MySql).await;
        let store = home.store(2).await;
        let pool = home.pool(1).await;
        let old = abandoned(&store, "k", DAY).await;
        pool.run(
            "create trigger keep before update on idempotency_keys for each row set new.token = old.token;
             create trigger swap before insert on idempotency_keys for each row set new.token = repeat('t', 16)",
        )
        .await;
        assert_mentions(&told(&store.check().await.unwrap_err()), &["renew"]);
        let claimed = store.claim(&id("k"), &claim().replacing(old)).await.unwrap();
        assert!(matches!(&claimed, Claimed::Existing(record) if record.token == old), "{claimed:?}");
    }

    #[tokio::test]
    async fn a_borrowed_connection_whose_settings_cannot_be_restored_is_closed() {
        let database = Server::shared().database().await;
        let pool = database.pool(1).await;
        let store = MySqlStore::new(pool.clone()).own_connections(0);
        store.migrate().await.unwrap();
        let token = abandoned(&store, "k", DAY).await;
        let before = pool.text("select @@wait_timeout").await;
        pool.run(
            "create trigger spoil before update on idempotency_keys for each row set @tower_idempotency_pause = 'x'",
        )
        .await;
        store.replace_token(&id("k"), &claim().replacing(token)).await.unwrap_err();
        assert_eq!(pool.text("select @@wait_timeout").await, before);
    }

    #[tokio::test]
    async fn a_write_outlasts_four_deadlocks_but_not_five() {
        let home = Home::on(Kind::MySql).await;
        let store = home.store(2).await;
        let pool = home.pool(1).await;
        let token = claimed(&store, "k").await;
        for (deadlocks, expected) in [(5, None), (4, Some(Fenced::Applied))] {
            deadlock(&*pool, "update", deadlocks).await;
            assert_eq!(store.complete(&id("k"), token, &answer("paid"), DAY).await.ok(), expected);
            assert_eq!(pool.number("select count(*) from tries").await, 5);
        }
    }

    #[tokio::test]
    async fn a_purge_retries_deadlocks_for_the_statement_time() {
        let database = Server::shared().database().await;
        let pool = database.pool(2).await;
        let store = MySqlStore::new(pool.clone()).statement_time(PATIENCE);
        store.migrate().await.unwrap();
        abandoned(&store, "k", Duration::ZERO).await;

        // With a pause of 5 ms after each, these take longer than 300 ms.
        deadlock(&pool, "delete", 100).await;
        let impatient = store.clone().statement_time(Duration::from_millis(300));
        assert!(impatient.purge(10).await.unwrap_err().is_unavailable());

        deadlock(&pool, "delete", 10).await;
        assert_eq!(store.purge(10).await.unwrap(), 1);
    }
}
