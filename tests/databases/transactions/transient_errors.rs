//! Which errors of a handler's statements are retryable.

use std::borrow::Cow;

use sqlx::error::{DatabaseError, ErrorKind};
use tower_idempotency::TransactionError;

/// An error with this SQLSTATE, as any driver can report it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct State(&'static str);

impl DatabaseError for State {
    fn message(&self) -> &str {
        self.0
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        Some(self.0.into())
    }

    fn as_error(&self) -> &(dyn std::error::Error + Send + Sync + 'static) {
        self
    }

    fn as_error_mut(&mut self) -> &mut (dyn std::error::Error + Send + Sync + 'static) {
        self
    }

    fn into_error(self: Box<Self>) -> Box<dyn std::error::Error + Send + Sync> {
        self
    }

    fn kind(&self) -> ErrorKind {
        ErrorKind::Other
    }
}

#[test]
fn only_a_well_formed_sqlstate_of_a_passing_fault_is_transient() {
    let passing = ["40001", "40P01", "55P03", "25P02", "25006", "26000", "42P05", "08006", "28P01", "53300", "57014"];
    let lasting = ["23505", "42501", "22012", "55000", "", "0", "080061", "0é06"];
    for code in passing.into_iter().chain(lasting) {
        let error = TransactionError::from(sqlx::Error::from(State(code)));
        assert_eq!(error.is_transient(), passing.contains(&code), "{code}");
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn on_sqlite_a_locked_or_full_file_is_transient_and_a_violated_constraint_is_not() {
    use support::sql::SqlPool;

    let folder = support::sqlite::Folder::new();
    let pool = folder.pool().await;
    pool.run("create table charges (name blob not null)").await;
    let is_transient = async |sql| TransactionError::from(pool.try_run(sql).await.unwrap_err()).is_transient();
    assert!(!is_transient("insert into charges values (null)").await);
    assert!(is_transient("pragma max_page_count = 1; insert into charges values (zeroblob(100000))").await);
    let _writer = pool.hold("pragma busy_timeout = 60000; insert into charges values ('k')").await;
    assert!(is_transient("pragma busy_timeout = 0; insert into charges values ('k')").await);
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn on_mysql_a_transient_error_of_a_handler_or_of_the_store_is_not_a_final_response() {
    use support::sql::{Home, Kind};

    let home = Home::on(Kind::MySql).await;
    let app = super::app::App::on(&home).await;
    let fail = |number| format!("signal sqlstate 'HY000' set mysql_errno = {number}");
    let numbers = [1615, 1135, 1461, 1613, 1614, 1637, 1689, 3058, 3101, 3572];
    for number in numbers {
        let steps = format!("charge\n{}", fail(number));
        let send = async || app.send(&number.to_string(), &steps).await.status;
        assert_eq!([send().await, send().await], [503, 201], "{number}");
    }
    // These fail the claim and the completion.
    for (event, status) in [("insert", "STARTED"), ("update", "COMPLETED")] {
        let body = format!("if new.status = '{status}' then {}; end if", fail(1615));
        app.pool.run(&format!("create trigger fail before {event} on idempotency_keys for each row {body}")).await;
        assert_eq!(app.send(event, "charge").await.status, 503, "{event}");
        app.pool.run("drop trigger fail").await;
        assert_eq!(support::prelude::retry(async || app.send(event, "charge").await).await.status, 201, "{event}");
    }
    assert_eq!(app.charges().await, numbers.len() as i64 + 2);
}
