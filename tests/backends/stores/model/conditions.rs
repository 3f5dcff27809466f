//! Sends every write to a record in every state, with its own and with a foreign token, alone and in a batch.
//!
//! The records form a table, with a scope for each state and token, and a key for each write. Further scopes and keys
//! hold bystanders that have the caller's token, so a statement that ignores the scope or the key changes one of them.

use tower_idempotency::store::{RecordId, Token};

use super::{
    contract::{Call, Days, Write},
    id,
    subject::Subject,
};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Before {
    InFlight,
    Abandoned,
    JustCompleted,
    Completed,
    ExpiredUnfinished,
    ExpiredCompleted,
    Absent,
}

const LIVE: [Before; 4] = [Before::InFlight, Before::Abandoned, Before::JustCompleted, Before::Completed];
const GONE: [Before; 3] = [Before::ExpiredUnfinished, Before::ExpiredCompleted, Before::Absent];

/// Returns each write that a run with this token can send. The first five can form batches.
fn writes(token: Token) -> [Call; 14] {
    let lease = Days { term: 5, unsettled: 6 };
    let own = |write| Call { write, token, content: 2 };
    let new = |write| Call { token: Token::random(), ..own(write) };
    [
        own(Write::Claim { replaces: None, lease }),
        new(Write::Claim { replaces: Some(token), lease }),
        own(Write::Renew { lease, has_steps: true }),
        own(Write::Complete { retention: 7 }),
        own(Write::Release),
        // MySQL usually sends a takeover only after reading an abandoned record, but sends this one in every state.
        own(Write::Claim { replaces: Some(token), lease }),
        new(Write::ReplaceToken { replaces: token, lease }),
        // This repeats the call that has given the record its token, so it has the record's fingerprint.
        Call { content: 1, ..own(Write::ReplaceToken { replaces: Token::random(), lease }) },
        own(Write::Erase),
        own(Write::Forget),
        own(Write::Amend { new_token: Token::random(), retention: 10 }),
        own(Write::Keep { unsettled: 8 }),
        own(Write::AddReceipt),
        own(Write::Commit { retention: 9 }),
    ]
}

/// Brings records into their states. Each has a receipt, if the store supports receipts.
async fn prepare(subject: &mut Subject, records: &[(RecordId, Before, Token)]) {
    let calls = |write: fn(Before) -> Option<Write>| {
        let present = records.iter().filter(|(_, state, _)| *state != Before::Absent);
        Vec::from_iter(present.filter_map(|(id, state, token)| {
            Some((id.clone(), Call { write: write(*state)?, token: *token, content: 1 }))
        }))
    };
    // Without time to settle, a record is due for the purge from its start, and only its expiry protects it.
    let claim = |_| Some(Write::Claim { replaces: None, lease: Days { term: 1, unsettled: 0 } });
    subject.send_together(&calls(claim)).await;
    if subject.supports(Write::AddReceipt) {
        // A receipt has its record's creation time, which must not be all that tells it from the others.
        subject
            .update_rows("created_at = (select * from (select min(created_at) from idempotency_keys) earliest)")
            .await;
        subject.send_in_turn(&calls(|_| Some(Write::AddReceipt))).await;
    }
    let end = |state| match state {
        // Most completed records are older than their lease, and then only their state protects them.
        Before::Completed | Before::ExpiredCompleted | Before::Abandoned => {
            Some(Write::Renew { lease: Days { term: 0, unsettled: 2 }, has_steps: true })
        }
        Before::ExpiredUnfinished => Some(Write::Renew { lease: Days { term: 0, unsettled: 0 }, has_steps: true }),
        Before::InFlight | Before::JustCompleted | Before::Absent => None,
    };
    subject.send_together(&calls(end)).await;
    let complete = |state| match state {
        Before::Completed | Before::JustCompleted => Some(Write::Complete { retention: 3 }),
        Before::ExpiredCompleted => Some(Write::Complete { retention: 0 }),
        _ => None,
    };
    subject.send_together(&calls(complete)).await;
    // These leases have run out by themselves, which unlike a lease of zero does not prevent a commit.
    subject.update_rows("updated_at = created_at where scope like '%Expired%'").await;
}

async fn check(mut subject: Subject) {
    let own = Token::random();
    let foreign = Token::random();
    let rows = |name: &str, states: &[Before], token| {
        Vec::from_iter(states.iter().map(|state| (format!("{name} {state:?}"), *state, token)))
    };
    let targets = [rows("own", &LIVE, own), rows("own", &GONE, own), rows("foreign", &LIVE, foreign)].concat();
    let alone = Vec::from_iter(writes(own).into_iter().filter(|call| subject.supports(call.write)));
    let columns = [&alone, &alone[..5]].concat();

    let mut records = Vec::new();
    for (scope, state, token) in targets.iter().chain(&rows("bystander", &LIVE, own)) {
        records.extend((0..columns.len()).map(|key| (id(scope, key), *state, *token)));
        records.extend((columns.len()..).zip(LIVE).map(|(key, state)| (id(scope, key), state, own)));
    }
    prepare(&mut subject, &records).await;
    subject.compare_readable_receipts(own).await;

    for (key, call) in columns.into_iter().enumerate() {
        let mut calls = Vec::from_iter(targets.iter().map(|(scope, ..)| (id(scope, key), call)));
        if key < alone.len() {
            subject.send_in_turn(&calls).await;
        } else {
            // The first call of a burst can be sent alone, so it goes to a spare record.
            calls.insert(0, (id("spare", key), call));
            calls.iter_mut().zip(2..).for_each(|((_, call), content)| call.content = content);
            subject.send_together(&calls).await;
        }
    }
    subject.purge().await;
    subject.compare_records().await;
}

#[tokio::test]
async fn a_write_needs_its_token_and_state_and_changes_no_other_record_in_memory() {
    for subject in Subject::in_memory() {
        check(subject).await;
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_write_needs_its_token_and_state_and_changes_no_other_record_on_sqlite() {
    let folder = support::sqlite::Folder::new();
    check(Subject::sql(folder.store().await, folder.pool().await).await).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_write_needs_its_token_and_state_and_changes_no_other_record_on_postgres() {
    // A handler's transaction ends with a function of the store, or else with a statement that has the same conditions.
    for calls_function in [true, false] {
        let pool = support::postgres::schema().await.pool(4).await;
        let store = tower_idempotency::PostgresStore::new(pool.clone()).statement_time(support::sockets::PATIENCE);
        let mut subject = Subject::sql(if calls_function { store } else { store.hide_values() }, pool).await;
        subject.calls_function = calls_function;
        check(subject).await;
    }
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn without_prepared_statements_no_call_names_a_statement_or_needs_one_after_its_transaction() {
    use support::{
        postgres::{PgBouncer, Server},
        proxy::Proxy,
        sockets::PATIENCE,
    };
    use tower_idempotency::PostgresStore;

    for vary in [|store| store, PostgresStore::hide_values] {
        let database = Server::shared().database().await;
        // This pooler discards all statements after each transaction.
        let pooler = PgBouncer::without_prepared_statements(&database, "server_reset_query_always = 1");
        let options = PostgresStore::options(pooler.url()).unwrap();
        let proxy = Proxy::before(([127, 0, 0, 1], options.get_port()).into()).await;
        let store = PostgresStore::new(sqlx::PgPool::connect_lazy_with(options.port(proxy.port())));
        let store = vary(store.schema("public").unwrap().without_prepared_statements().statement_time(PATIENCE));
        let sent = proxy.round_trips(async { check(Subject::sql(store, database.pool(4).await).await).await }).await;
        // The name follows the type and the length of a `Parse` message.
        let names = Vec::from_iter(sent.iter().filter(|message| message[0] == b'P').map(|message| message[5]));
        assert_eq!(names.iter().max(), Some(&0));
    }
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_write_needs_its_token_and_state_and_changes_no_other_record_on_mysql() {
    use support::{mysql::Server, sockets::PATIENCE, sql::SqlPool};
    use tower_idempotency::MySqlStore;

    let database = Server::shared().database().await;
    let pool = database.pool(4).await;
    check(Subject::sql(MySqlStore::new(pool.clone()).statement_time(PATIENCE), pool.clone()).await).await;

    // Releases have other statements if the user cannot see the receipts table, and reads if the values are hidden.
    let user = format!("u{}", fastrand::u64(..));
    pool.run(&format!(
        "delete from idempotency_keys; create user {user}; \
         grant select, insert, update, delete on idempotency_keys to {user}"
    ))
    .await;
    let options = (*pool.connect_options()).clone().username(&user);
    let store = MySqlStore::new(pool.options().clone().connect_lazy_with(options)).statement_time(PATIENCE);
    check(Subject::new(store.hide_values(), super::contract::Family::SqlServer)).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn a_write_needs_its_token_and_state_and_changes_no_other_record_on_redis() {
    let server = support::redis_server::Server::start(&[]);
    let store = tower_idempotency::RedisStore::new(server.connect_patiently().await);
    check(Subject::new(store, super::contract::Family::KeyValue)).await;
}
