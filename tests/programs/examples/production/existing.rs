//! Runs the lines of `docs/production.md` in a service with a login, and a route in each mode.

use tokio::net::TcpListener;

use super::*;

#[expect(dead_code, reason = "these tests do not call its `main`")]
mod server {
    /// Gives sqlx 0.9 the `query` of 0.8. `just release-check` builds the same file with the real sqlx 0.8.
    mod sqlx {
        pub(super) use ::sqlx::*;

        pub(super) fn query(sql: &str) -> query::Query<'static, Postgres, postgres::PgArguments> {
            ::sqlx::query(AssertSqlSafe(sql.to_owned()))
        }
    }

    include!("on_postgres.rs");
}

pub(super) const TRANSFERS: &str = "create table transfers (id bigserial primary key, user_id bigint, cents bigint)";

/// Leaves each first attempt as a crash after its commit does.
pub(super) const NO_FIRST_RESPONSE: &str =
    "alter table idempotency_keys add constraint unsaved check (status = 'STARTED' or attempt > 1) not valid";
pub(super) const END_LEASES: &str = "update idempotency_keys set lease_until = now() where status = 'STARTED'";

/// A server on a runtime of its own, so that dropping it stops the layer's background tasks too.
struct Service {
    url: String,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Service {
    async fn start(database: &Database) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let database_url = database.url().to_owned();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.spawn(async {
            let listener = TcpListener::from_std(listener).unwrap();
            server::run(listener, database_url, KEYS.into(), std::future::pending::<()>).await.unwrap();
        });
        let service = Self { url, runtime: Some(runtime) };
        assert_eq!(post_once(&format!("{}/login", service.url), "", "", "").await.status, 200, "the login is public");
        service
    }

    async fn send(&self, route: &str, key: &str, body: &str) -> Answer {
        post_until_final(&format!("{}/v1/{route}", self.url), "anna", key, body).await
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_note_is_replayed_and_another_body_is_rejected() {
    let database = postgres::schema().await;
    let service = Service::start(&database).await;
    let pool = add_users(&database).await;
    let (first, _) = twice(async || service.send("notes", "k1", "Hello").await).await;
    assert_eq!((first.status.as_u16(), pool.number("select count(*) from notes").await), (201, 1));
    assert_eq!(service.send("notes", "k1", "Goodbye").await.problem(), "key-reused");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credit_whose_response_cannot_be_stored_is_rolled_back_and_its_retry_commits_once() {
    let database = postgres::schema().await;
    let service = Service::start(&database).await;
    let pool = add_users(&database).await;
    pool.run("create table credits (user_id bigint, cents bigint)").await;
    pool.run(NO_FIRST_RESPONSE).await;
    assert_eq!(post_once(&format!("{}/v1/credits", service.url), "anna", "k", "500").await.status, 503);
    assert_eq!(pool.number("select count(*) from credits").await, 0);

    let (first, _) = twice(async || service.send("credits", "k", "500").await).await;
    assert_eq!(first.status, 201);
    assert_eq!(pool.column("select cents::text from credits", 0).await, ["500"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_that_its_handler_rejects_can_be_corrected_and_commits_once() {
    let database = postgres::schema().await;
    let service = Service::start(&database).await;
    let pool = add_users(&database).await;
    pool.run(TRANSFERS).await;
    assert_eq!(service.send("transfers", "k", "5000").await.status, 422);
    let (first, _) = twice(async || service.send("transfers", "k", "500").await).await;
    assert_eq!(first.status, 200);
    assert_eq!(pool.column("select cents::text from transfers", 0).await, ["500"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_crash_past_its_commit_the_retry_of_a_transfer_gets_the_saved_result() {
    let database = postgres::schema().await;
    let crashed = Service::start(&database).await;
    let pool = add_users(&database).await;
    pool.run(TRANSFERS).await;
    pool.run(NO_FIRST_RESPONSE).await;
    let first = crashed.send("transfers", "k", "500").await;
    drop(crashed);
    pool.run(END_LEASES).await;

    let retry = Service::start(&database).await.send("transfers", "k", "500").await;
    assert_eq!((retry.status.as_u16(), retry.is_replay(), retry.body), (200, false, first.body));
    assert_eq!(pool.number("select count(*) from transfers").await, 1);
}
