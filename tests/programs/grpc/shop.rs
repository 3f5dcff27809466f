//! The server with its own database and gateway, behind an address that outlasts its restarts.

use std::net::SocketAddr;

use support::{
    example::Running,
    postgres::{self, Database},
    proxy::Proxy,
};
use tokio::{net::TcpSocket, task::block_in_place};
use tower_idempotency::PostgresStore;

use super::{clients::Answer, gateway::HoldingGateway, server};
use crate::ports::closed_port;

/// The gRPC server in its own process, with its database, its gateway and a proxy in front of it.
pub(super) struct GrpcShop {
    process: Running,
    pub(super) network: Proxy,
    pub(super) gateway: HoldingGateway,
    database: Database,
    pub(super) postgres: postgres::Server,
    /// Where connections lead while the server is down.
    closed: (TcpSocket, SocketAddr),
}

impl GrpcShop {
    pub(super) async fn open() -> Self {
        let postgres = block_in_place(postgres::Server::own);
        let database = postgres.database().await;
        let pool = database.pool(2).await;
        PostgresStore::new(pool.clone()).migrate_receipts().await.unwrap();
        sqlx::query("create table orders (id serial, name text, price int)").execute(&pool).await.unwrap();
        let gateway = HoldingGateway::start().await;
        let process = server::start(database.url(), &gateway.url());
        let network = Proxy::before(address(&process)).await;
        Self { process, network, gateway, database, postgres, closed: closed_port() }
    }

    pub(super) fn kill_9(&mut self) {
        self.network.lead_to(self.closed.1);
        self.process.process.kill().unwrap();
        self.process.process.wait().unwrap();
    }

    pub(super) fn restart(&mut self) {
        self.process = server::start(self.database.url(), &self.gateway.url());
        self.network.lead_to(address(&self.process));
    }

    pub(super) fn wait_for_rejection(&self, name: &str) {
        block_in_place(|| while self.process.next_line().expect("the server is running") != name {});
    }

    /// Checks that each order was charged once and booked once, and that its caller has the reply.
    pub(super) async fn assert_completed(&self, answers: &[Answer]) {
        let pool = self.database.pool(1).await;
        for answer in answers {
            assert_eq!(answer.code, 0, "{answer:?}");
            let rows = sqlx::query_scalar("select 'row ' || id from orders where name = $1").bind(&answer.order);
            let rows: Vec<String> = rows.fetch_all(&pool).await.unwrap();
            assert_eq!(rows, [answer.text.as_str()], "{answer:?}");
            assert_eq!(self.gateway.charges(&answer.order), 1, "{answer:?}");
        }
        println!("{} calls were answered, with one charge and one row each", answers.len());
    }
}

fn address(process: &Running) -> SocketAddr {
    block_in_place(|| process.url()).parse().unwrap()
}
