//! A claim is rejected if the database can never accept it, and only then.

use futures_util::future::join_all;
use support::{
    calls::{claim, claimed, id, told},
    sql::{Home, Kind, SqlPool},
};
use tower_idempotency::{
    Scope, Store,
    store::{Claimed, Filter, Inspect, RecordId},
};

/// Claims a key of this scope among others, which have to succeed, and then alone.
async fn only_this_scope_is_rejected(store: &impl Store, scope: &str) {
    let refused = RecordId::new(Scope::new(scope), id("k").key().clone());
    let ids = (0..20).map(|at| if at == 10 { refused.clone() } else { id(&at.to_string()) });
    for (at, outcome) in join_all(ids.map(async |id| store.claim(&id, &claim()).await)).await.into_iter().enumerate() {
        match outcome {
            Err(error) => assert!(at == 10 && error.is_rejected(), "{at}: {}", told(&error)),
            Ok(claimed) => assert!(at != 10 && matches!(claimed, Claimed::Acquired { .. }), "{at}: {claimed:?}"),
        }
    }
    assert!(store.claim(&refused, &claim()).await.unwrap_err().is_rejected());
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn a_scope_that_latin1_cannot_hold_is_rejected_and_the_others_are_listed() {
    use sqlx::PgPool;
    use support::postgres::Server;
    use tower_idempotency::PostgresStore;

    let database = Server::shared().database().await;
    let (admin, name) = (database.pool(1).await, format!("{}_latin1", database.name));
    admin.run(&format!("create database {name} encoding 'LATIN1' locale 'C' template template0")).await;
    let pool = PgPool::connect_lazy_with((*admin.connect_options()).clone().database(&name));
    for store in [PostgresStore::new(pool.clone()), PostgresStore::new(pool.clone()).without_prepared_statements()] {
        store.migrate().await.unwrap();
        pool.run("delete from idempotency_keys").await;
        only_this_scope_is_rejected(&store, "Łukasz").await;
        assert_eq!(store.list(&Filter::new(), None, 100).await.unwrap().records.len(), 19);
    }
    admin.run(&format!("drop database {name} with (force)")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scope_that_a_constraint_forbids_is_rejected() {
    for home in Home::each().await {
        let pool = home.pool(2).await;
        let (store, rule) = (pool.store(), "check (scope <> 'forbidden'), primary key (scope, idempotency_key)");
        let ddl = match home.kind {
            Kind::Sqlite => store.ddl().replace("unique (scope,", "check (scope <> 'forbidden'), unique (scope,"),
            _ => store.ddl().replace("primary key (scope, idempotency_key)", rule),
        };
        pool.run(&ddl).await;
        store.migrate().await.unwrap();
        only_this_scope_is_rejected(&store, "forbidden").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_operator_can_repair_is_an_outage() {
    for home in Home::each().await {
        let (pool, store) = (home.pool(1).await, home.store(2).await);
        claimed(&store, "before").await;
        let fail_with = |code| {
            format!(
                "create or replace function fail() returns trigger language plpgsql as
                     $$ begin raise 'not now' using errcode = '{code}'; end $$;
                 drop trigger if exists fail on idempotency_keys;
                 create trigger fail before insert on idempotency_keys for each row execute function fail()"
            )
        };
        let faults = match home.kind {
            // Transaction numbers that run out, a missing partition, a new column without a default, a sequence at its
            // end, a full disk, a read-only server and a lost right.
            Kind::Postgres => ["54000", "23514", "23502", "2200H", "53100", "25006", "42501"].map(fail_with).to_vec(),
            Kind::MySql => vec![
                "create trigger fail before insert on idempotency_keys for each row signal sqlstate '45000'".to_owned(),
            ],
            Kind::Sqlite => vec![
                "create trigger fail before insert on idempotency_keys begin select raise(abort, 'not now'); end"
                    .to_owned(),
            ],
        };
        for fault in faults.into_iter().chain(["drop table idempotency_keys".to_owned()]) {
            pool.run(&fault).await;
            let error = store.claim(&id("k"), &claim()).await.unwrap_err();
            assert!(error.is_unavailable(), "{fault}: {}", told(&error));
        }
    }
}

/// The layer then stores only that the request was completed, whereas it would retry an outage in vain.
#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_response_that_is_too_long_for_an_index_is_rejected() {
    use support::calls::{DAY, answer, completed};

    let pool = support::postgres::schema().await.pool(2).await;
    let store = pool.store();
    pool.run(&format!("{} create index on idempotency_keys (response_body)", store.ddl())).await;
    let token = claimed(&store, "k").await;
    let mut random = fastrand::Rng::with_seed(1);
    let incompressible = answer(&String::from_iter((0..4000).map(|_| random.alphanumeric())));
    assert!(store.complete(&id("k"), token, &incompressible, DAY).await.unwrap_err().is_rejected());
    completed(&store, "k", token, "short").await;
}
