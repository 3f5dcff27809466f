//! `examples/actix.rs` as a program, on a real PostgreSQL.

use std::{net::SocketAddr, process::Command};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use sqlx::{PgPool, Postgres, Transaction, query_scalar, raw_sql};

use crate::{
    programs::{
        example::Running,
        postgres_program::program,
        servers::{Membership, installed},
    },
    support::*,
};

/// A database of its own, on the server that all tests share.
pub struct Database {
    pub url: String,
    pub pool: PgPool,
    _server: Membership,
}

impl Database {
    pub async fn new() -> Self {
        let server = Membership::obtain(&installed(program(), "PostgreSQL server programs", "postgresql"));
        let host = format!("postgres://postgres@127.0.0.1:{}", server.port());
        let name = format!("test_{}", uuid::Uuid::new_v4().simple());
        let create = sqlx::AssertSqlSafe(format!("create database {name} template template0"));
        raw_sql(create).execute(&PgPool::connect(&format!("{host}/postgres")).await.unwrap()).await.unwrap();
        let url = format!("{host}/{name}");
        Self { pool: PgPool::connect(&url).await.unwrap(), url, _server: server }
    }

    async fn execute(&self, statements: &'static str) {
        raw_sql(statements).execute(&self.pool).await.unwrap();
    }

    async fn count(&self, statement: &'static str) -> i64 {
        query_scalar(statement).fetch_one(&self.pool).await.unwrap()
    }

    async fn start(&self) -> ActixShop {
        let mut command = Command::new(env!("CARGO_BIN_EXE_actix"));
        self.start_with(command.arg("127.0.0.1:0").env("DATABASE_URL", &self.url)).await
    }

    async fn start_with(&self, command: &mut Command) -> ActixShop {
        let program = Running::start_quietly(command);
        let address = program.url().trim_start_matches("http://").parse().unwrap();
        self.execute("insert into tokens values ('anna', 1, now() + '1 day') on conflict do nothing").await;
        ActixShop { program, address }
    }

    /// Starts a payment, and holds it between its charge and its booking until the transaction ends.
    async fn hold_payment(&self, shop: &ActixShop) -> (Client, Transaction<'static, Postgres>) {
        let mut lock = self.pool.begin().await.unwrap();
        raw_sql("lock table bookings").execute(&mut *lock).await.unwrap();
        let client = shop.begin("anna", "k").await;
        let waiting = "select count(*) from pg_locks where relation = 'bookings'::regclass and not granted
            and database = (select oid from pg_database where datname = current_database())";
        eventually(async || self.count(waiting).await == 1).await;
        (client, lock)
    }

    /// Saves the wait for the lease of a killed process.
    async fn end_leases(&self) {
        self.execute("update idempotency_keys set lease_until = now()").await;
    }
}

/// The process of the example.
struct ActixShop {
    program: Running,
    address: SocketAddr,
}

impl ActixShop {
    async fn begin(&self, token: &str, key: &str) -> Client {
        let headers = format!(
            "authorization: Bearer {token}\r\nidempotency-key: {key}\r\ncontent-type: application/json\r\ncontent-length: 4\r\n"
        );
        Client::begin(self.address, "/v1/charges", &headers, "1999").await
    }

    async fn pay(&self) -> Response {
        self.begin("anna", "k").await.response().await
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.program.process.id().try_into().unwrap()), signal).unwrap();
    }

    /// Kills the program, and returns how many charges it has printed.
    fn kill(self) -> usize {
        self.signal(Signal::SIGKILL);
        std::iter::from_fn(|| self.program.next_line()).filter(|line| line.starts_with("gateway")).count()
    }
}

#[actix_web::test]
async fn sigterm_lets_a_payment_finish_with_and_without_its_client() {
    let database = Database::new().await;
    for has_client in [true, false] {
        let mut shop = database.start().await;
        database.execute("delete from bookings; delete from idempotency_keys").await;
        assert_eq!(shop.begin("nobody", "k").await.response().await.status, 401);
        let (client, lock) = database.hold_payment(&shop).await;
        let client = if has_client {
            Some(client)
        } else {
            client.reset();
            None
        };
        shop.signal(Signal::SIGTERM);
        while shop.program.next_line().unwrap() != "stopping" {}
        assert_eq!(shop.begin("anna", "late").await.response().await.status, 503);
        lock.rollback().await.unwrap();
        if let Some(client) = client {
            assert_eq!(client.response().await.status, 201);
        }
        assert_eq!(shop.program.next_line().unwrap(), "0 requests are still running");
        assert_eq!(shop.program.exit_code(), Some(0));

        let next = database.start().await;
        let id = database.count("select max(id) from bookings").await;
        assert_eq!(next.pay().await.replayed(), Some(&*format!("booking {id}")));
        assert_eq!((next.kill(), database.count("select count(*) from bookings").await), (0, 1));
    }
}

#[actix_web::test]
async fn after_a_kill_between_the_charge_and_the_booking_the_retry_only_books() {
    let database = Database::new().await;
    let shop = database.start().await;
    let (client, lock) = database.hold_payment(&shop).await;
    assert_eq!((shop.kill(), client.response().await.status), (1, 0));
    lock.rollback().await.unwrap();
    database.end_leases().await;

    let next = database.start().await;
    assert_eq!(next.pay().await.status, 201);
    assert_eq!((next.kill(), database.count("select count(*) from bookings").await), (0, 1));
}

#[actix_web::test]
async fn after_a_kill_between_the_booking_and_the_stored_response_the_retry_books_nothing() {
    let database = Database::new().await;
    let shop = database.start().await;
    database.execute("alter table idempotency_keys add constraint no_responses check (status = 'STARTED')").await;
    assert_eq!(shop.pay().await.body, "booking 1");
    assert_eq!(shop.kill(), 1);
    // A write of the killed program may still be on its way.
    let others = "select count(*) from pg_stat_activity where datname = current_database() and state = 'active'
        and backend_type = 'client backend' and pid <> pg_backend_pid()";
    eventually(async || database.count(others).await == 0).await;
    database.end_leases().await;
    database.execute("alter table idempotency_keys drop constraint no_responses").await;

    let next = database.start().await;
    let retry = next.pay().await;
    assert_eq!((&*retry.body, retry.replayed()), ("booking 1", None));
    assert_eq!((next.kill(), database.count("select count(*) from bookings").await), (0, 1));
}

#[actix_web::test]
async fn after_a_kill_the_next_process_books_without_a_retry() {
    let database = Database::new().await;
    let shop = database.start().await;
    let (client, lock) = database.hold_payment(&shop).await;
    assert_eq!((shop.kill(), client.response().await.status), (1, 0));
    lock.rollback().await.unwrap();
    database.execute("update idempotency_keys set lease_until = now() - interval '6 min'").await;

    let next = database.start().await;
    eventually(async || database.count("select count(*) from idempotency_keys where status = 'COMPLETED'").await == 1)
        .await;
    let id = database.count("select max(id) from bookings").await;
    assert_eq!(next.pay().await.replayed(), Some(&*format!("booking {id}")));
    assert_eq!((next.kill(), database.count("select count(*) from bookings").await), (0, 1));
}

#[actix_web::test]
async fn a_burst_opens_no_more_connections_than_the_example_states_on_any_number_of_cores() {
    let database = Database::new().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_actix"));
    command.arg("127.0.0.1:0").env("DATABASE_URL", format!("{}?application_name=burst", database.url));
    let shop = database.start_with(&mut command).await;
    let mut lock = database.pool.begin().await.unwrap();
    raw_sql("lock table tokens").execute(&mut *lock).await.unwrap();
    let mut clients = Vec::new();
    for key in 0..60 {
        clients.push(shop.begin("anna", &key.to_string()).await);
    }
    let waiting = "select count(*) from pg_stat_activity
        where datname = current_database() and application_name = 'burst' and wait_event_type = 'Lock'";
    eventually(async || database.count(waiting).await == 16).await;
    lock.rollback().await.unwrap();
    for client in clients {
        assert_eq!(client.response().await.status, 201);
    }
    let open =
        "select count(*) from pg_stat_activity where datname = current_database() and application_name = 'burst'";
    assert!(database.count(open).await <= 26);
}
