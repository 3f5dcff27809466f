//! A server process is killed with payments in flight, and another one takes its place.

use std::{
    env,
    io::Read,
    process::{self, Stdio},
    thread,
};

use support::{
    example::Running,
    sqlite::{Folder, patient},
};
use tower_idempotency::{OnAbandoned, SqliteStore};

use super::*;

const FILE: &str = "TOWER_IDEMPOTENCY_CLIENT_CRASH_FILE";
const PAYMENTS: usize = 20;

/// Returns the rest of the next line that contains a word.
fn after(server: &Running, word: &str) -> String {
    let mut lines = std::iter::from_fn(|| server.next_line());
    lines.find_map(|line| Some(line.split_once(word)?.1.to_owned())).expect("the server is alive")
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_in_flight_during_kill_9_are_made_once_and_reach_their_callers() {
    let folder = Folder::new();
    drop(folder.store().await);
    let start = |role| {
        let mut command = support::process::command("client::middleware::crash::child_process_serves");
        let server = Running::start(command.env(FILE, folder.file()).env("ROLE", role).stdin(Stdio::piped()));
        let address: SocketAddr = after(&server, "listening on ").parse().unwrap();
        (server, address)
    };
    let (first, address) = start("hangs");

    // The port stays ours between the two processes, so no other test can get it.
    let (listener, target) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(Mutex::new(Some(address))));
    let (url, current) = (format!("http://{}/", listener.local_addr().unwrap()), Arc::clone(&target));
    let turned_away = Runs::default();
    let counted = turned_away.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            match *current.lock().unwrap() {
                Some(server) => drop(tokio::spawn(pass(client, server, None, Arc::default()))),
                None => drop(counted.count()),
            }
        }
    });

    let client = client(ReqwestMiddleware::new());
    let calls: Vec<_> = (0..PAYMENTS).map(|_| tokio::spawn(client.post(&url).body("100 EUR").send())).collect();
    let charges: BTreeSet<_> = (0..PAYMENTS).map(|_| after(&first, "saved ")).collect();
    *target.lock().unwrap() = None;
    drop(first);
    turned_away.reach(PAYMENTS).await;
    let (_second, address) = start("responds");
    *target.lock().unwrap() = Some(address);

    let mut receipts = BTreeSet::new();
    for call in calls {
        let response = call.await.unwrap().unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        receipts.insert(response.text().await.unwrap());
    }
    assert_eq!((receipts.len(), receipts), (PAYMENTS, charges), "the charges are those of the first process");
}

/// Charges in a step, and then hangs or responds, until the process is killed or its input ends.
#[tokio::test]
#[ignore = "a process of the test above"]
async fn child_process_serves() {
    let file = env::var(FILE).expect("the test above names the file");
    thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        process::exit(0);
    });
    let pay = async |attempt: Attempt| {
        let charge = attempt.step("charge", |_| async { Ok::<_, Infallible>(uuid::Uuid::new_v4().to_string()) });
        let Ok(charge) = charge.await else { return (StatusCode::SERVICE_UNAVAILABLE, String::new()) };
        if env::var("ROLE").unwrap() == "hangs" {
            println!("saved {charge}");
            std::future::pending::<()>().await;
        }
        (StatusCode::CREATED, charge)
    };
    let pool = sqlx::SqlitePool::connect_with(SqliteStore::options(file)).await.unwrap();
    let layer = IdempotencyLayer::new(patient(pool)).on_abandoned(OnAbandoned::Rerun).lease(Duration::from_secs(2));
    let server = serve(Router::new().route("/", post(pay)).route_layer(layer)).await;
    println!("listening on {}", server.addr);
    std::future::pending::<()>().await;
}
