//! A SQL primary with one replica that can take its place, and the network between them.

use sqlx::{AssertSqlSafe, Connection, MySqlConnection, PgConnection, Row};
use tokio::task::block_in_place;

use crate::{
    calls::until,
    mysql,
    postgres::{self, Standby},
    proxy::Proxy,
};

/// Whether a commit waits for the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    Synchronous,
    Asynchronous,
}

pub struct Replica {
    server: Kind,
    /// What the primary sends to the replica passes here.
    pub link: Proxy,
}

enum Kind {
    Postgres(std::sync::Mutex<Standby>),
    MariaDb(mysql::Server),
}

/// The settings of a semi-synchronous primary that `docs/stores.md` asks for.
const SEMI_SYNCHRONOUS: &str = "--rpl-semi-sync-master-enabled=ON --rpl-semi-sync-master-wait-point=AFTER_SYNC \
    --rpl-semi-sync-master-timeout=4294967295 --rpl-semi-sync-master-wait-no-slave=ON";

impl Replica {
    pub async fn postgres(replication: Replication) -> (postgres::Server, Self) {
        let primary = postgres::Server::own();
        let link = Proxy::before(([127, 0, 0, 1], primary.port()).into()).await;
        let standby = block_in_place(|| Standby::by(link.port()));
        let url = primary.url();
        let ask = async |statement| {
            let mut admin = PgConnection::connect(&url).await.unwrap();
            sqlx::raw_sql(statement).fetch_all(&mut admin).await.unwrap().len()
        };
        let mut is_ready = "select from pg_stat_replication where state = 'streaming'";
        if replication == Replication::Synchronous {
            ask("alter system set synchronous_standby_names = '*'").await;
            ask("select pg_reload_conf()").await;
            is_ready = "select from pg_stat_replication where state = 'streaming' and sync_state = 'sync'";
        }
        until("the standby follows", async || (ask(is_ready).await == 1).then_some(())).await;
        (primary, Self { server: Kind::Postgres(standby.into()), link })
    }

    pub async fn mariadb(replication: Replication) -> (mysql::Server, Self) {
        let waiting = if replication == Replication::Synchronous { SEMI_SYNCHRONOUS } else { "" };
        let primary = mysql::Server::with(&format!("--server-id=1 --log-bin=log --binlog-format=ROW {waiting}"));
        let replica = mysql::Server::with("--server-id=2 --relay-log=relay --rpl-semi-sync-slave-enabled=ON");
        let link = Proxy::before(([127, 0, 0, 1], primary.port()).into()).await;
        let follow = format!(
            "change master to master_host = '127.0.0.1', master_port = {}, master_user = 'root', \
             master_use_gtid = slave_pos; start slave",
            link.port()
        );
        let mut admin = MySqlConnection::connect(&replica.url()).await.unwrap();
        sqlx::raw_sql(AssertSqlSafe(follow)).execute(&mut admin).await.unwrap();
        (primary, Self { server: Kind::MariaDb(replica), link })
    }

    pub fn port(&self) -> u16 {
        match &self.server {
            Kind::Postgres(standby) => standby.lock().unwrap().port,
            Kind::MariaDb(replica) => replica.port(),
        }
    }

    /// Lets the replica apply all that it has received, and makes it a primary.
    pub async fn promote(&self) {
        match &self.server {
            Kind::Postgres(standby) => block_in_place(|| standby.lock().unwrap().promote()),
            Kind::MariaDb(replica) => {
                let mut admin = MySqlConnection::connect(&replica.url()).await.unwrap();
                sqlx::raw_sql("stop slave io_thread").execute(&mut admin).await.unwrap();
                let status = sqlx::raw_sql("show slave status").fetch_one(&mut admin).await.unwrap();
                let received: String = status.try_get_unchecked("Gtid_IO_Pos").unwrap();
                let wait = sqlx::query_scalar("select master_gtid_wait(?, 100)").bind(received);
                let waited: i64 = wait.fetch_one(&mut admin).await.unwrap();
                assert_eq!(waited, 0, "the replica does not apply what it has received: {status:?}");
                sqlx::raw_sql("stop slave; reset slave all").execute(&mut admin).await.unwrap();
            }
        }
    }
}
