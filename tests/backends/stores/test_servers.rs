//! Tests the helpers that run a real PostgreSQL: the server starts, is shared, and leaves nothing behind.
#![cfg(unix)]

use std::{
    env,
    fs::{self, OpenOptions},
    io::{BufRead, BufReader, Read},
    net::TcpStream,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use nix::{
    fcntl::OFlag,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use sqlx::{Connection, PgConnection};
use support::{
    postgres::{PgBouncer, Server},
    servers::{self, wait_until},
};
use uuid::Uuid;

/// Where the tests of this file are, for those that start one of them as a process.
const HERE: &str = "stores::test_servers";

#[tokio::test]
async fn a_database_is_dropped_with_its_value_though_a_pool_is_open() {
    let server = Server::shared();
    let database = server.database().await;
    let url = database.url().to_owned();
    let _pool = database.pool(2).await;
    drop(database);
    let error = PgConnection::connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("does not exist"), "{error}");
}

#[test]
fn processes_that_come_and_go_share_one_server_and_leave_nothing_when_they_are_killed() {
    Server::shared();
    let folder = Folder::new();
    let starting: Vec<_> =
        (0..6).map(|_| Holder::spawn(holder_in(&folder, "child_process_holds_the_shared_server"))).collect();
    let mut holders: Vec<_> = starting.into_iter().map(Holder::ready).collect();
    let mut last = holders.pop().unwrap();
    assert!(holders.iter().all(|holder| holder.port == last.port));
    holders.into_iter().for_each(Holder::kill);
    assert!(listens(last.port));
    for _ in 0..12 {
        // It may be too late to join the server, or just in time.
        let next = Holder::spawn(holder_in(&folder, "child_process_holds_the_shared_server"));
        last.kill();
        last = next.ready();
        assert!(listens(last.port));
    }
    let port = last.port;
    last.kill();
    folder.until_left(port);
}

#[test]
fn a_process_that_is_killed_leaves_nothing_of_its_private_server_and_its_pooler() {
    Server::shared();
    let folder = Folder::new();
    let holder = Holder::start(holder_in(&folder, "child_process_holds_a_private_server"));
    let port = holder.port;
    holder.kill();
    folder.until_left(port);
}

#[test]
fn a_server_waits_for_the_next_process_and_is_replaced_when_its_supervisor_was_killed() {
    Server::shared();
    let folder = Folder::new();
    let mut command = holder_in(&folder, "child_process_holds_the_shared_server");
    command.env("TOWER_IDEMPOTENCY_LINGER", "30");
    let first = Holder::start(command);
    let port = first.port;
    first.kill();

    let second = Holder::start(holder_in(&folder, "child_process_holds_the_shared_server"));
    assert_eq!(second.port, port);
    second.kill();

    let dir = folder.entries().into_iter().find(|dir| dir.join("supervisor.pid").is_file()).unwrap();
    let pid = fs::read_to_string(dir.join("supervisor.pid")).unwrap();
    kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    let mut fifo = OpenOptions::new();
    fifo.write(true).custom_flags(OFlag::O_NONBLOCK.bits());
    wait_until("nobody reads the FIFO", || fifo.open(dir.join("fifo")).is_err());
    assert!(listens(port));

    let third = Holder::start(holder_in(&folder, "child_process_holds_the_shared_server"));
    let new_port = third.port;
    assert!(new_port != port && !listens(port));
    third.kill();
    folder.until_left(new_port);
}

#[test]
#[should_panic = "no PostgreSQL server programs (Debian: apt-get install postgresql)"]
fn a_missing_program_fails_the_test_with_the_name_of_its_package() {
    servers::installed(None::<()>, "PostgreSQL server programs", "postgresql");
}

// ---- what the tests above run in processes of their own ----

#[tokio::test]
#[ignore = "a part of other tests"]
async fn child_process_holds_the_shared_server() {
    let server = Server::shared();
    let database = server.database().await;
    PgConnection::connect(database.url()).await.unwrap();
    hold_until_input_ends(server);
}

#[tokio::test]
#[ignore = "a part of other tests"]
async fn child_process_holds_a_private_server() {
    let server = Server::own();
    let database = server.database().await;
    let _pooler = PgBouncer::start(&database);
    hold_until_input_ends(&server);
}

fn hold_until_input_ends(server: &Server) {
    println!("holding {}", server.url());
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

/// A process that has a server.
struct Holder {
    process: Child,
    port: u16,
}

impl Holder {
    fn start(command: Command) -> Self {
        Self::spawn(command).ready()
    }

    fn spawn(mut command: Command) -> Self {
        Self { process: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap(), port: 0 }
    }

    fn ready(mut self) -> Self {
        let mut seen = String::new();
        let mut output = BufReader::new(self.process.stdout.as_mut().unwrap());
        while !seen.contains("holding postgres://") {
            assert_ne!(output.read_line(&mut seen).unwrap(), 0, "it ended: {seen}");
        }
        self.port = seen.trim().rsplit(['/', ':']).nth(1).unwrap().parse().unwrap();
        self
    }

    fn kill(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn holder_in(folder: &Folder, test: &str) -> Command {
    let mut command = support::process::command(&format!("{HERE}::{test}"));
    command.env("TMPDIR", &folder.0).env("TOWER_IDEMPOTENCY_LINGER", "0").current_dir("/");
    command
}

/// A folder for temporary files, so that the processes in it meet no others.
struct Folder(PathBuf);

impl Folder {
    fn new() -> Self {
        let folder = env::temp_dir().join(format!("tower-idempotency-test-{}", Uuid::new_v4().simple()));
        fs::create_dir(&folder).unwrap();
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
        Self(folder)
    }

    fn entries(&self) -> Vec<PathBuf> {
        fs::read_dir(&self.0).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    /// Waits until a server and its folder in this one have gone.
    fn until_left(&self, port: u16) {
        wait_until("the server and its folder have gone", || !listens(port) && self.entries().is_empty());
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn listens(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}
