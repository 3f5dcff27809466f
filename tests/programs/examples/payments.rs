//! Runs the payments example as a user would: calls it over its socket, reads its output, and stops it with signals.

use std::{net::TcpStream, process::Command, time::Instant};

use serde_json::{Value, json};
use support::{calls::until, sql::SqlPool};

use super::program::{Example, JSON, PATIENCE, charge, does_not_start, read, run};
use crate::{cli::program::has_all, ports::closed_port};

#[test]
fn a_charge_is_made_once_and_its_response_is_repeated_to_the_byte() {
    let example = Example::start(&[]);
    let first = example.charge(Some("a"), 1999);
    assert_eq!(first.status, 201);
    let charge = first.json();
    assert_eq!(charge["amount"], 1999);
    assert_eq!(charge["currency"], "EUR");
    assert_eq!(charge["customer_id"], "cus_7");
    assert_eq!(charge["attempt"], 1);
    assert_eq!(first.header("idempotent-replayed"), None);

    let retry = example.charge(Some("a"), 1999);
    assert_eq!(retry.header("idempotent-replayed"), Some("true"));
    assert_eq!((retry.status, &retry.body), (201, &first.body));
    assert_eq!(example.ledger(), [charge]);
}

#[test]
fn accounts_have_their_own_keys_whichever_api_key_they_use() {
    let example = Example::start(&[]);
    let pay = |api_key: &str| {
        let lines = format!("authorization: Bearer {api_key}\r\nidempotency-key: a\r\n{JSON}");
        example.send("POST /v1/charges", &lines, &charge(5))
    };
    assert_eq!(pay("sk_revoked").status, 401);
    let first = pay("sk_anna");
    assert!(first.is_first() && pay("sk_bert").is_first() && example.charge(Some("a"), 5).is_first());
    assert_eq!(pay("sk_anna_new").body, first.body);
    assert_eq!(example.ledger().len(), 3);
}

#[test]
fn a_charge_is_at_its_location() {
    let example = Example::start(&[]);
    for created in [example.charge(Some("a"), 1), example.charge(Some("a"), 1), example.charge(None, 2)] {
        assert_eq!(example.get(created.header("location").unwrap()).json(), created.json());
    }
    for path in ["/v1/charges/ch_0", "/v1/charges/%ff"] {
        assert_eq!(example.get(path).json()["status"], 404);
    }
}

#[test]
fn the_ledger_names_the_request_that_made_a_charge_and_not_its_retry() {
    let example = Example::start(&[]);
    for route in ["POST /v1/charges", "POST /v1/orders"] {
        for request_id in ["first", "retry"] {
            let lines = format!("demo-request-id: {request_id}\r\nidempotency-key: a\r\n{JSON}");
            assert_eq!(example.send(route, &lines, &charge(5)).status, 201);
        }
    }
    let request_ids: Vec<_> = example.ledger().iter().map(|charge| charge["request_id"].clone()).collect();
    assert_eq!(request_ids, ["first", "first"]);
}

#[test]
fn options_choose_a_profile_and_require_a_key() {
    let ietf = Example::start(&["--profile=ietf", "--require-key"]);
    assert_eq!([None, Some("a"), Some("\"a\"")].map(|key| ietf.charge(key, 1).status), [400, 400, 201]);
    assert_eq!(ietf.charge(Some("\"a\""), 2).status, 422);
    assert!(ietf.greeting.concat().contains("Idempotency-Key: \"try-"));

    let stripe = Example::start(&["--profile", "stripe"]);
    assert!(stripe.charge(Some("a"), 1).is_first());
    assert_eq!(stripe.charge(Some("a"), 2).json()["error"]["type"], "idempotency_error");
}

#[test]
fn an_invalid_value_is_a_usage_error() {
    does_not_start(&["--lease-ms", "5"], &["--lease-ms", " 100 ", "86400000"]);
    does_not_start(&["--wait-ms=0"], &["--wait-ms", " 1 ", "86400000"]);
    does_not_start(&["--pool", "0"], &["--pool", " 1 ", "1000"]);
    does_not_start(&["--profile", "other"], &["--profile", "default", "ietf", "stripe"]);
    does_not_start(&["--plain=no"], &["--plain", "value"]);
    let help = run(&["-h"]);
    assert!(help.status.success() && String::from_utf8(help.stdout).unwrap().contains("--pool"));
}

#[tokio::test]
async fn a_url_may_use_the_other_name_of_its_database() {
    let postgres = support::postgres::Server::shared().database().await;
    let mysql = support::mysql::Server::shared().database().await;
    for url in [postgres.url().replace("postgres:", "PostgreSQL:"), mysql.url().replace("mysql:", "mariadb:")] {
        assert!(Example::start(&["--store", &url]).charge(Some("a"), 1).is_first());
    }
}

#[test]
fn a_sqlite_url_with_two_slashes_names_a_file_in_the_working_directory() {
    let folder = support::sqlite::Folder::new();
    let mut command = Command::new(env!("CARGO_BIN_EXE_payments"));
    command.args(["--listen=127.0.0.1:0", "--store=sqlite://shop.db"]).current_dir(folder.path());
    assert!(support::example::Running::start(&mut command).next_line().is_some());
    assert!(folder.file().exists());
}

#[test]
fn without_a_key_or_without_the_layer_every_request_is_a_charge() {
    let example = Example::start(&[]);
    let mut answers = vec![example.charge(None, 5), example.charge(None, 5)];
    let unguarded = || example.send("POST /v1/unguarded/charges", &format!("idempotency-key: a\r\n{JSON}"), &charge(5));
    answers.extend([unguarded(), unguarded()]);
    assert!(answers.iter().all(|answer| answer.is_first() && answer.json()["attempt"].is_null()));
    assert_eq!(example.ledger().len(), 4);
}

#[test]
fn bad_input_is_refused_in_plain_words_and_does_not_use_the_key_up() {
    let example = Example::start(&[]);
    let body = |amount: Value, currency: &str, customer: &str| {
        json!({ "amount": amount, "currency": currency, "customer_id": customer }).to_string()
    };
    for body in [
        String::new(),
        "{\"amount\": 1,".to_owned(),
        "[]".to_owned(),
        body(json!("1"), "eur", "c"),
        body(json!(0), "eur", "c"),
        body(json!(-1), "eur", "c"),
        body(json!(1), "euro", "c"),
        body(json!(1), "eur", ""),
        body(json!(1), "eur", " "),
    ] {
        let answer = example.send("POST /v1/charges", &format!("idempotency-key: a\r\n{JSON}"), &body);
        assert_eq!((answer.status, answer.header("content-type")), (400, Some("application/problem+json")));
        assert!(has_all(answer.json()["detail"].as_str().unwrap(), &["amount", "currency", "customer_id"]), "{body}");
    }
    assert_eq!(example.ledger(), [] as [Value; 0]);
    assert!(example.charge(Some("a"), 1).is_first());
}

#[test]
fn the_page_runs_its_own_scripts_only_and_asks_nobody_else() {
    let example = Example::start(&[]);
    for (path, media_type) in [
        ("/", "text/html"),
        ("/style.css", "text/css"),
        ("/actions.js", "text/javascript"),
        ("/card.js", "text/javascript"),
        ("/element.js", "text/javascript"),
        ("/input.js", "text/javascript"),
        ("/ledger.js", "text/javascript"),
        ("/page.js", "text/javascript"),
        ("/payment.js", "text/javascript"),
        ("/request.js", "text/javascript"),
        ("/words.js", "text/javascript"),
    ] {
        let file = example.get(path);
        assert_eq!((file.status, file.header("content-type")), (200, Some(&*format!("{media_type}; charset=utf-8"))));
        let policy = file.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self';"), "{policy}");
        let text = String::from_utf8(file.body).unwrap();
        assert!(!text.contains("://") && !text.contains("innerHTML"), "{text}");
    }
}

#[cfg(unix)]
#[test]
fn only_the_page_can_crash_the_server_which_starts_again_at_its_address_with_nothing_in_memory() {
    assert_eq!(Example::start(&[]).send("POST /crash", "demo-crash: yes\r\n", "").status, 404);
    does_not_start(&["--allow-crash", "--listen", "0.0.0.0:0"], &["--allow-crash", "0.0.0.0"]);

    let example = Example::start(&["--allow-crash"]);
    assert_eq!(example.charge(Some("a"), 1).status, 201);
    assert_eq!(example.send("POST /crash", "", "").status, 403);
    assert_eq!(example.send("POST /crash", "demo-crash: yes\r\n", "").status, 202);
    while example.next_line() != format!("listening on http://{}", example.address) {}
    assert_eq!(example.ledger(), [] as [Value; 0]);
    assert!(example.charge(Some("a"), 1).is_first());
}

#[test]
fn what_cannot_be_started_is_an_error_without_a_password() {
    let example = Example::start(&[]);
    let (_socket, nowhere) = closed_port();
    does_not_start(&["--listen", &example.address], &["--listen 127.0.0.1:0"]);
    does_not_start(&["--store", &format!("carrier-pigeon://u:secret@{nowhere}")], &["--store", "memory:"]);
    does_not_start(&["--ledger", &format!("redis://u:secret@{nowhere}")], &["--ledger", "memory:"]);
    does_not_start(&["--lease-ms", "soon"], &["--lease-ms", "milliseconds"]);
    does_not_start(&["--colour"], &["--colour"]);
    for scheme in ["mysql", "postgres", "redis", "redis+cluster"] {
        does_not_start(&["--store", &format!("{scheme}://u:secret@{nowhere}/0")], &[]);
        does_not_start(&["--store", &format!("{scheme}://u:secret@[::/0")], &[]);
    }
}

#[test]
fn a_ledger_of_its_own_keeps_the_charges_when_the_keys_are_gone() {
    let folder = support::sqlite::Folder::new();
    let ledger = format!("sqlite:{}", folder.file().display());
    let first = Example::start(&["--ledger", &ledger]).charge(Some("a"), 1999).json();
    assert_eq!(Example::start(&["--ledger", &ledger]).ledger(), [first]);
}

#[test]
fn on_sqlite_keys_and_charges_survive_a_kill_and_are_shared_by_two_processes() {
    let folder = support::sqlite::Folder::new();
    let url = format!("sqlite:{}", folder.file().display());
    survives_and_is_shared(&url, true);
}

#[test]
fn on_mysql_keys_and_charges_survive_a_kill_and_are_shared_by_two_processes() {
    let server = support::mysql::Server::shared();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let database = runtime.block_on(server.database());
    survives_and_is_shared(database.url(), true);
}

#[test]
fn on_postgres_keys_and_charges_survive_a_kill_and_are_shared_by_two_processes() {
    let server = support::postgres::Server::shared();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let database = runtime.block_on(server.database());
    survives_and_is_shared(database.url(), true);
    assert_eq!(Example::start(&["--store", database.url()]).charge(None, 5).status, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_without_connections_refuses_with_503_and_serves_again_when_it_has_some() {
    let server = support::postgres::Server::shared();
    let database = server.database().await;
    let example = Example::start(&["--store", database.url(), "--lease-ms", "500", "--pool", "4"]);
    let pool = database.pool(2).await;
    let mut lock = pool.begin().await.unwrap();
    sqlx::query("lock table charges in exclusive mode").execute(&mut *lock).await.unwrap();
    // As many as the pool has connections.
    let held = ["0", "1", "2", "3"];
    let holders = held.map(|key| example.begin(key, 7));
    let waiting = "select count(*) from pg_locks where relation = 'charges'::regclass and not granted";
    until("the handlers wait", async || (pool.number(waiting).await >= 4).then_some(())).await;

    assert_eq!(example.charge(Some("0"), 7).status, 409, "its lease is renewed");
    let refused = ["a", "b", "c", "d", "e"];
    for refused in refused.map(|key| example.begin(key, 7)).map(read) {
        assert_eq!(refused.status, 503);
    }
    lock.rollback().await.unwrap();
    for holder in holders {
        read(holder);
    }
    for key in held.into_iter().chain(refused) {
        let deadline = Instant::now() + PATIENCE;
        while example.charge(Some(key), 7).status != 201 {
            assert!(Instant::now() < deadline, "{key} is never answered");
        }
    }
    assert_eq!(example.ledger().len(), 9);
}

#[test]
fn on_redis_keys_survive_a_kill_and_are_shared_by_two_processes() {
    let server = support::redis_server::Server::start(&["--requirepass", "sesame"]);
    survives_and_is_shared(&server.url(), false);
}

#[test]
fn on_a_redis_cluster_keys_survive_a_kill_and_are_shared_by_two_processes() {
    let cluster = support::redis_server::Cluster::start(false);
    let nodes: Vec<_> = cluster.primaries.iter().map(|node| format!("127.0.0.1:{}", node.port)).collect();
    let url = format!("redis+cluster://{}", nodes.join(","));
    survives_and_is_shared(&url, false);
    does_not_start(&["--store", &cluster.primaries[0].url()], &["connect_cluster"]);

    cluster.primaries.iter().for_each(|node| node.command(&["config", "set", "requirepass", "sesame"]));
    for separator in [",", ",:sesame@"] {
        let url = format!("redis+cluster://:sesame@{}", nodes.join(separator));
        assert_eq!(Example::start(&["--store", &url]).charge(Some("a"), 1999).status, 201);
    }
}

/// A process that is killed leaves what the next one goes on with, and two that get the same requests at once charge once.
fn survives_and_is_shared(url: &str, keeps_charges: bool) {
    let first = Example::start(&["--store", url]).charge(Some("a"), 1999);
    assert!(first.is_first());
    let example = Example::start(&["--store", url]);
    let retry = example.charge(Some("a"), 1999);
    assert_eq!((retry.header("idempotent-replayed"), &retry.body), (Some("true"), &first.body));
    assert_eq!(example.charge(Some("a"), 2999).status, 400);
    assert_eq!(example.ledger(), if keeps_charges { vec![first.json()] } else { vec![] });

    let arguments = ["--store", url, "--wait-ms", "10000", "--delay-ms", "50"];
    let both = [Example::start(&arguments), Example::start(&arguments)];
    // A ledger in memory is one for each process.
    let charges = || both[usize::from(keeps_charges)..].iter().map(|example| example.ledger().len()).sum::<usize>();
    let before = charges();
    let connections: Vec<_> = (0..20).map(|at| both[at % 2].begin("both", 500)).collect();
    let answers: Vec<_> = connections.into_iter().map(read).collect();
    assert!(answers.iter().all(|answer| answer.status == 201 && answer.body == answers[0].body));
    assert_eq!(answers.iter().filter(|answer| answer.is_first()).count(), 1);
    assert_eq!(charges(), before + 1);
}

#[cfg(unix)]
#[test]
fn the_printed_lines_work_when_pasted() {
    support::servers::installed(support::servers::in_path("curl"), "curl", "curl");
    let example = Example::start(&[]);
    let run = |line: &String| {
        let output = Command::new("sh").arg("-c").arg(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let lines: Vec<_> = example.greeting.iter().filter(|line| line.contains("curl ")).collect();
    let [charge, at_once, ledger] = lines[..] else { panic!("other lines than three: {lines:?}") };
    let (first, retry) = (run(charge), run(charge));
    assert!(first.starts_with("HTTP/1.1 201 ") && !first.contains("idempotent-replayed"), "{first}");
    assert!(retry.starts_with("HTTP/1.1 201 ") && retry.contains("idempotent-replayed: true"), "{retry}");
    let statuses = run(at_once);
    assert_eq!(statuses.lines().filter(|status| *status == "201").count(), 20, "{statuses}");
    let ledger: Value = serde_json::from_str(&run(ledger)).unwrap();
    assert_eq!(ledger.as_array().unwrap().len(), 2, "{ledger}");
}

#[cfg(unix)]
#[test]
fn a_signal_lets_a_slow_charge_end() {
    for signal in ["TERM", "INT"] {
        let mut example = Example::start(&["--delay-ms", "1000"]);
        let connection = example.start_charge();
        example.signal(signal);
        assert_eq!(read(connection).status, 201, "{signal}");
        assert_eq!(example.running.exit_code(), Some(0), "{signal}");
        assert!(TcpStream::connect(&example.address).is_err(), "{signal}");
    }
}

#[cfg(unix)]
#[test]
fn a_signal_lets_a_charge_end_whose_client_went_away() {
    let folder = support::sqlite::Folder::new();
    let arguments = ["--ledger", &format!("sqlite:{}", folder.file().display()), "--delay-ms", "1500"];
    let mut example = Example::start(&arguments);
    drop(example.start_charge());
    let before = example.ledger().len();
    example.signal("TERM");
    assert_eq!(example.running.exit_code(), Some(0));
    assert_eq!(Example::start(&arguments).ledger().len(), before + 1);
}

#[test]
fn the_warning_about_the_memory_store_is_logged_once() {
    let mut example = std::process::Command::new(env!("CARGO_BIN_EXE_payments"));
    example.args(["--listen", "127.0.0.1:0"]).stderr(std::process::Stdio::piped());
    let mut running = support::example::Running::start(&mut example);
    let log = running.process.stderr.take().unwrap();
    running.url();
    drop(running);
    let log = std::io::read_to_string(log).unwrap();
    assert_eq!(log.matches("store_in_memory").count(), 1, "{log}");
}
