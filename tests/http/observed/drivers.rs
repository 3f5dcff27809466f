//! The drivers of the stores log no key, scope or response either.

use std::sync::Arc;

use http::Extensions;
use tower_idempotency::{
    IdempotencyKey, MySqlStore, PostgresStore, Scope, Store,
    store::{Claimed, Committed, Fenced, Filter, RecordId, State, Token},
};

use super::{Log, SECRET};
use crate::support::{
    calls::{DAY, LONG, answer, claim},
    fresh::Fresh,
    mysql, postgres,
    sql::{SqlPool, SqlStore},
};

#[tokio::test]
async fn no_store_logs_a_key_scope_or_response() {
    for kind in ["memory", "wrapped", "mysql", "postgres", "redis", "sqlite"] {
        let Some(store) = Fresh::of(kind) else { continue };
        let (log, _guard) = Log::start();
        make_each_call(&store).await;
        assert_no_secret(&log);
    }
}

#[tokio::test]
async fn statements_that_are_sent_as_text_log_no_values_on_connections_of_the_application() {
    let mysql = or_skip!(mysql::Server::shared()).database().await;
    let postgres = or_skip!(postgres::Server::shared()).database().await;
    let (mysql, postgres) = (mysql.pool(2).await, postgres.pool(2).await);
    let stores: [(&dyn SqlPool, Arc<dyn SqlStore>); 2] = [
        (&mysql, Arc::new(MySqlStore::new(mysql.clone()).own_connections(0))),
        (&postgres, Arc::new(PostgresStore::new(postgres.clone()).own_connections(0).without_prepared_statements())),
    ];
    for (pool, store) in stores {
        store.migrate().await.unwrap();
        let (log, _guard) = Log::start();
        make_each_call(&store).await;
        let ((id, token), mut prepared) = (claimed(&store).await, Extensions::new());
        let mut transaction = store.prepare(&id, token, &mut prepared);
        pool.write(&prepared, "select 'by the handler'").await.unwrap();
        assert_eq!(transaction.commit(&answer(SECRET), DAY).await.unwrap(), Committed::Applied);
        assert_eq!(store.list(&Filter::new().scope(Scope::new(SECRET)), None, 9).await.unwrap().records.len(), 2);
        assert!(log.text().contains("by the handler"), "the application's statements are still logged");
        assert_no_secret(&log);
    }
}

async fn claimed(store: &impl Store) -> (RecordId, Token) {
    let claim = claim();
    let key = IdempotencyKey::new(&format!("{SECRET}-{}", claim.token.as_uuid())).unwrap();
    let id = RecordId::new(Scope::new(SECRET), key);
    assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { .. }));
    (id, claim.token)
}

async fn make_each_call(store: &impl Store) {
    let (id, token) = claimed(store).await;
    assert_eq!(store.renew(&id, token, LONG, Some(&answer(SECRET))).await.unwrap(), Fenced::Applied);
    assert_eq!(store.complete(&id, token, &answer(SECRET), DAY).await.unwrap(), Fenced::Applied);
    assert_eq!(store.lookup(&id).await.unwrap().unwrap().state, State::Completed(answer(SECRET)));
    let (id, token) = claimed(store).await;
    assert_eq!(store.release(&id, token).await.unwrap(), Fenced::Applied);
    let (id, token) = claimed(store).await;
    assert_eq!(store.complete(&id, token, &answer(SECRET), Default::default()).await.unwrap(), Fenced::Applied);
    store.purge(10).await.unwrap();
}

fn assert_no_secret(log: &Log) {
    let hexadecimal: String = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
    let text = log.text().to_lowercase();
    assert_eq!(text.lines().find(|line| line.contains(SECRET) || line.contains(&hexadecimal)), None);
}
