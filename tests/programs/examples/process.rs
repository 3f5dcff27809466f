//! Runs an example that keeps its data in PostgreSQL, and observes it from outside.

use std::process::Command;

use reqwest::RequestBuilder;
use support::{calls::until, example::Running, postgres::Database, sql::SqlPool};
use tokio::task::block_in_place;

/// The status of a response, whether it is a replay, and its body.
pub(super) type Reply = (u16, bool, String);

/// An example's process, which a test can kill and start again on the same database.
pub(super) struct ExampleProcess {
    pub(super) running: Running,
    /// Where the process listens. A restart changes the port.
    pub(super) url: String,
    command: Command,
}

impl ExampleProcess {
    /// Starts the program, and waits until it listens.
    pub(super) fn start(program: &str, database: &Database) -> Self {
        let mut command = command(program, database);
        let running = Running::start_quietly(&mut command);
        Self { url: running.url(), running, command }
    }

    /// Kills the process as `kill -9` does, and waits until it has ended.
    pub(super) fn kill(&mut self) {
        self.running.process.kill().unwrap();
        self.running.exit_code();
    }

    /// Kills the process, starts a new one, and waits until it listens.
    pub(super) fn restart(&mut self) {
        self.kill();
        self.running = Running::start_quietly(&mut self.command);
        self.url = block_in_place(|| self.running.url());
    }
}

/// Returns the command that starts an example on a free port and on this database.
pub(super) fn command(program: &str, database: &Database) -> Command {
    let mut command = Command::new(program);
    command.arg("127.0.0.1:0").env("DATABASE_URL", database.url());
    command
}

pub(super) async fn send(request: RequestBuilder) -> reqwest::Result<Reply> {
    let response = request.send().await?;
    let is_replay = response.headers().contains_key("idempotent-replayed");
    Ok((response.status().as_u16(), is_replay, response.text().await?))
}

/// Waits until a handler waits for a lock on this table, and returns the process ID of its session.
pub(super) async fn blocked_session(pool: &dyn SqlPool, table: &str) -> String {
    let waiting = format!(
        "select pid::text from pg_locks where relation = '{table}'::regclass and not granted
        and database = (select oid from pg_database where datname = current_database())"
    );
    until("the handler waits", async || pool.column(&waiting, 0).await.pop()).await
}
