//! If the database refuses to commit a handler's writes, the log blames the writes and not the store.

use support::{
    log::Log,
    sql::{Home, Kind},
};

use super::app::App;

/// Sends a request whose first run makes these statements, and checks the warning, the response and the retry.
async fn assert_refused(app: &App, key: &str, statements: &str, (code, cause): (&str, &str)) {
    let (log, _guard) = Log::start();
    let steps = format!("charge\n{statements}");
    let first = app.send(key, &steps).await;
    assert_eq!((first.status.as_u16(), first.problem()), (503, "not-committed".into()), "{statements}");
    let warnings = log.lines(&[" WARN ", " tower_idempotency: "]);
    assert_eq!((warnings.len(), &warnings), (1, &log.events(code, &[cause])), "{statements}");
    assert_eq!(app.send(key, &steps).await.status, 201, "{statements}");
    assert_eq!(app.charges_of(key).await, 1);
}

#[tokio::test]
async fn a_constraint_that_fails_at_the_commit_is_not_logged_as_an_outage() {
    for home in Home::each().await {
        let app = App::on(&home).await;
        let (statement, cause) = match app.pool.kind() {
            Kind::Postgres => ("insert into charges values ('k')", "SQLSTATE 23505"),
            Kind::Sqlite => ("insert into charges values ('j', 'nobody')", "SQLite code 787"),
            // It cannot defer a constraint.
            Kind::MySql => continue,
        };
        assert_refused(&app, "k", statement, ("constraint_violated", cause)).await;
    }
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_deferred_trigger_a_conflict_and_an_ignored_error_are_not_logged_as_an_outage() {
    const TRIGGER: &str = "
        create table if not exists audits (code text);
        create or replace function refuse() returns trigger language plpgsql
            as $$ begin raise 'refused' using errcode = new.code; end $$;
        drop trigger if exists refuse on audits;
        create constraint trigger refuse after insert on audits initially deferred for each row execute function refuse()";
    for home in Home::each().await {
        for (state, statement, code) in [
            ("P0001", "insert into audits values ('P0001')", "constraint_violated"),
            ("40001", "insert into audits values ('40001')", "transaction_aborted"),
            ("25P02", "try select 1 / 0", "transaction_aborted"),
            ("53100", "insert into audits values ('53100')", "store_call_failed"),
        ] {
            // Each has its own layer, because a layer limits the rate of its warnings.
            let app = App::on(&home).await;
            if app.pool.kind() == Kind::Postgres {
                app.pool.run(TRIGGER).await;
                assert_refused(&app, state, statement, (code, state)).await;
            }
        }
    }
}
