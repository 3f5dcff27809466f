//! The CLI's safeguards: it never silently damages steps, results or retentions, never prints a password, and escapes
//! its output for shells and terminals.

use std::{
    fs::{self, File},
    io::Read,
    process::Command,
    sync::Arc,
    time::Duration,
};

use nix::pty::openpty;
use support::{
    calls::{self, DAY},
    postgres, redis_server,
};
use tower_idempotency::{
    EncryptedStore, EncryptionKeys, IdempotencyLayer, OnAbandoned, Once, Ran, Store,
    store::{Filter, Inspect},
};

use crate::cli::{
    commands::on_sqlite,
    program::{Program, SCOPE, Service, claimed, has_all, id, settle_as_charged},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_release_names_finished_steps_and_erases_them_only_on_request() {
    let (program, store, _folder) = on_sqlite().await;
    let service = Service::start(store).await;
    assert_eq!(service.charge("k").await.status, 504);
    program.refuses(&["release", "k", "--scope", SCOPE, "--yes"], 3, &["reserve"]);
    let attempt = program.attempt(SCOPE, "k");
    program.refuses(&["release", "k", "--scope", SCOPE, &attempt, "--erase-steps"], 2, &["reserve"]);
    assert_eq!(service.charge("k").await.problem(), "outcome-unknown");
    assert!(program.says(&["release", "k", "--scope", SCOPE, &attempt, "--erase-steps", "--yes"]).contains("reserve"));
    assert_eq!(service.charge("k").await.text(), "attempt 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_begun_step_keeps_a_key_from_being_released_and_a_decision_does_not() {
    let (program, store, _folder) = on_sqlite().await;
    let work = Once::new(store).recommended().key("payouts", "k").run(async |attempt| {
        attempt.decide("amount", async || Ok(1999)).await?;
        attempt.step("bank", async |_| Err::<(), _>("timeout")).await
    });
    work.await.unwrap_err();
    let release = || program.run(&["release", "k", "--scope", "payouts", "--yes", &program.attempt("payouts", "k")]);
    let refused = release();
    assert!(refused.code == Some(3) && has_all(&refused.error, &["bank", "--erase-steps"]), "{refused:?}");
    program.says(&["retract-step", "k", "bank", "--scope", "payouts", &program.attempt("payouts", "k"), "--yes"]);
    assert!(release().out.contains("attempt 1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_that_once_cannot_read_is_not_stored() {
    let (program, store, _folder) = on_sqlite().await;
    let once = Once::from(IdempotencyLayer::new(store).on_abandoned(OnAbandoned::Refuse));
    // The record of the second key does not show that it belongs to `Once`, but the result of the first one does.
    for (key, work) in [("bare", once.key("", "bare")), ("input", once.key("", "input").input("order"))] {
        let run = || work.clone().run(async |_| Err::<String, _>("timeout"));
        run().await.unwrap_err();
        for body in ["", "ch_7", "\u{feff}\"ch_7\"\r\n"] {
            program.refuses(&["settle", key, "--status", "200", "--yes", "--body", body], 2, &["JSON"]);
            program.refuses(&["settle", key, "--yes", "--result", body], 2, &["JSON"]);
        }
        program.says(&["settle", key, "--yes", "--result", "\"ch_7\"", "--retention", "1d"]);
        assert_eq!(run().await.unwrap(), Ran::Earlier("ch_7".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_may_be_meant_for_once_gets_a_warning_unless_it_has_a_type() {
    let (program, store, _folder) = on_sqlite().await;
    claimed(&store, &id("", "k"), Duration::ZERO).await;
    let settle = ["settle", "k", "--status", "200", "--body", "ch_7"];
    program.refuses(&settle, 2, &["Once"]);
    program.refuses(&[&settle[..], &["--yes", "--header", "content-type: application/json"]].concat(), 2, &["JSON"]);
    program.says(&[&settle[..], &["--yes", "--header", "content-type: text/plain"]].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_json_is_not_stored_however_its_type_is_written() {
    const VALID: &str = r#"{"id":"ch_7"}"#;
    let (program, store, folder) = on_sqlite().await;
    let file = folder.path().join("body");
    let body = format!("@{}", file.display());
    let utf16 = Vec::from_iter(format!("\u{feff}{VALID}").encode_utf16().flat_map(u16::to_le_bytes));
    let typo = br#"{"id":"ch_7",}"#.as_slice();
    let framed = b"\0\0\0\0\x02{}".as_slice();
    let types: [(_, &[_], &[u8]); 9] = [
        ("application/json; charset=utf-8", &[typo, &utf16], VALID.as_bytes()),
        ("Application/JSON ;Charset=\"UTF8\"; version=2", &[typo, &utf16], VALID.as_bytes()),
        ("application/json;odata.metadata=minimal", &[typo, &utf16], VALID.as_bytes()),
        ("application/problem+json", &[typo, &utf16], b""),
        ("application/vnd.api+json", &[typo], VALID.as_bytes()),
        ("application/json; charset=iso-8859-1", &[typo], b"\"M\xfcller\""),
        ("application/json; charset=utf-16le", &[typo], &utf16[2..]),
        ("application/grpc-web+json", &[], framed),
        ("application/connect+json", &[], framed),
    ];
    for (number, (kind, broken, valid)) in types.into_iter().enumerate() {
        let key = number.to_string();
        claimed(&store, &id("", &key), Duration::ZERO).await;
        let header = format!("content-type: {kind}");
        let settle = ["settle", &key, "--status", "201", "--yes", "--header", &header, "--body", &body];
        for content in broken {
            fs::write(&file, content).unwrap();
            program.refuses(&settle, 2, &["JSON"]);
        }
        fs::write(&file, valid).unwrap();
        program.says(&settle);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn show_omits_the_internal_header_of_a_form() {
    let (program, store, _folder) = on_sqlite().await;
    let layer = IdempotencyLayer::new(store).strict_form("key").scope(|_| Some("anna".into()));
    let layer = layer.store_timeout(support::sockets::PATIENCE);
    let app = axum::Router::new().fallback(async || [("set-cookie", "order=1")]).layer(layer);
    tower::ServiceExt::oneshot(app, http::Request::post("/").body("key=k".to_owned()).unwrap()).await.unwrap();
    for format in [&[][..], &["--json"]] {
        let shown = program.says(&[&["show", "k", "--scope", "anna"], format].concat());
        assert!(shown.contains("set-cookie") && !shown.contains("idempotent-form"), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_name_without_its_at_sign_is_not_stored_as_the_body() {
    let (program, store, folder) = on_sqlite().await;
    claimed(&store, &id("", "k"), Duration::ZERO).await;
    let file = folder.path().join("receipt");
    fs::write(&file, "paid").unwrap();
    for name in [file.to_str().unwrap(), "elsewhere.json"] {
        program.refuses(&["settle", "k", "--status", "201", "--yes", "--body", name], 2, &[&format!("@{name}")]);
    }
    program.says(&["settle", "k", "--status", "201", "--yes", "--body", &format!("@{}", file.display())]);
    assert_eq!(program.says(&["show", "k", "--body"]), "paid");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_settled_record_lives_as_long_as_it_would_have_or_else_for_the_given_retention() {
    let (program, store, folder) = on_sqlite().await;
    for (scope, policy, more, expected) in [
        ("rerun", OnAbandoned::Rerun, &[][..], 13 * DAY..=15 * DAY),
        ("refuse", OnAbandoned::Refuse, &["--retention", "100years"], 10_000 * DAY..=Duration::MAX),
        ("given", OnAbandoned::Refuse, &["--retention", "2days"], DAY..=2 * DAY),
    ] {
        let once = Once::from(IdempotencyLayer::new(Arc::clone(&store)).retention(14 * DAY).on_abandoned(policy));
        once.key(scope, "k").run(async |_| Err::<(), _>("timeout")).await.unwrap_err();
        program.says(&[&["settle", "k", "--scope", scope, "--status", "200", "--body", "null", "-y"], more].concat());
        let page = folder.store().await.list(&Filter::new().scope(scope.into()), None, 9).await.unwrap();
        assert!(expected.contains(&page.records[0].expires_in), "{scope}: {page:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_settled_record_lives_for_at_least_a_day() {
    let (program, store, folder) = on_sqlite().await;
    claimed(&store, &id("", "k"), Duration::ZERO).await;
    program.says(&["settle", "k", "--result", "null", "--yes"]);
    let records = calls::all_records(&folder.store().await).await;
    assert!(records[0].expires_in > DAY * 23 / 24, "{records:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_settled_and_released_after_the_encryption_key_of_their_steps_is_gone() {
    let (program, store, folder) = on_sqlite().await;
    let with = |number: u8| EncryptedStore::new(Arc::clone(&store), EncryptionKeys::new(number.into(), [number; 32]));
    for key in ["paid", "unpaid"] {
        assert_eq!(Service::start(with(1)).await.charge(key).await.status, 504);
    }
    let settle = settle_as_charged("paid");
    program.refuses(&settle, 2, &["--encryption-key"]);
    for (number, key) in [(1, "a"), (2, "b")] {
        calls::completed(&with(number), key, calls::claimed(&store, key).await, "{}").await;
    }
    let file = folder.path().join("key");
    let program = program.with(&["--encryption-key", &format!("2:{}", file.display())]);
    fs::write(&file, [9; 32]).unwrap();
    program.refuses(&settle, 1, &["stored response"]);
    fs::write(&file, [2; 32]).unwrap();
    program.says(&settle);
    assert_eq!(program.says(&["show", "paid", "--scope", SCOPE, "--body"]), "charged");
    // The service cannot compare a retry with the record, because the fingerprint depends on the lost key too.
    assert_eq!(Service::start(with(2)).await.charge("paid").await.problem(), "record-damaged");
    program.refuses(&["release", "unpaid", "--scope", SCOPE, "--yes"], 3, &["--erase-steps"]);
    program.says(&["release", "unpaid", "--scope", SCOPE, "--yes", "--erase-steps", &program.attempt(SCOPE, "unpaid")]);
    assert_eq!(store.lookup(&id(SCOPE, "unpaid")).await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_and_a_scope_from_the_list_can_be_pasted_into_a_shell() {
    let (program, store, folder) = on_sqlite().await;
    for (key, scope) in [
        ("order  7", "Müller & Söhne"),
        ("-Vx3_k9", "-1001234"),
        ("--json", "दुकान ร้าน"),
        ("a$(echo b)", "auth0|7"),
        ("`echo b`!", "O'Brien"),
        ("\"a\\\"", r"SHOP\anna's"),
        ("~", "{a,b}*"),
        ("#", "\x1b[2J'\\\u{202e}7\n"),
    ] {
        let token = claimed(&store, &id(scope, key), Duration::ZERO).await;
        let list = program.says(&["list"]);
        let (heading, row) = list.split_once('\n').unwrap();
        let (at_key, at_scope) = (heading.find("KEY").unwrap(), heading.find("SCOPE").unwrap());
        let line = format!("\"$0\" show {} --scope {}", &row[at_key..at_scope], &row[at_scope..]);
        let mut shell = Command::new("bash");
        shell.env("IDEMPOTENCY_STORE", format!("sqlite:{}", folder.file().display())).current_dir(folder.path());
        let shown = shell.args(["-c", &line, env!("CARGO_BIN_EXE_idempotency")]).output().unwrap();
        assert!(shown.status.success(), "{line}: {shown:?}");
        let _ = store.release(&id(scope, key), token).await.unwrap();
    }
    program.refuses(&["show", "order  7"], 3, &["\"order  7\""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_escape_sequence_of_a_body_or_an_argument_reaches_a_terminal() {
    let (program, store, _folder) = on_sqlite().await;
    let text = "a\x1b[31m\u{9b}\u{202e}\x07b";
    calls::completed(&store, "k", calls::claimed(&store, "k").await, text).await;
    for arguments in [&["show", "k", "--scope", "tenant", "--body"][..], &["show", text], &[text]] {
        let terminal = openpty(None, None).unwrap();
        program.command(arguments).stdout(terminal.slave.try_clone().unwrap()).stderr(terminal.slave).status().unwrap();
        let mut bytes = [0; 4096];
        let count = File::from(terminal.master).read(&mut bytes).unwrap();
        let seen = String::from_utf8_lossy(&bytes[..count]);
        assert!(seen.contains("[31m") && !seen.contains(['\x1b', '\u{9b}', '\u{202e}', '\x07']), "{seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_error_prints_a_password_that_stands_in_the_wrong_place() {
    let (program, _store, _folder) = on_sqlite().await;
    let database = postgres::Server::shared().database().await;
    let urls = [
        "user=shop password=sesame host=::1",
        "Uid=shop;Pwd=sesame;Server=localhost:1",
        "sesame@localhost:1",
        "sqlite:nowhere.db?key=sesame",
        &format!("{};password=sesame", database.url().split('?').next().unwrap()),
    ];
    let url = "redis://u:sesame@localhost";
    let arguments = [&[url][..], &["list", url], &["list", "--status", url], &["list", "--encryption-key", "1:sesame"]];
    let runs = urls.map(|url| Program::on(url).run(&["stats"]));
    for ran in runs.into_iter().chain(arguments.map(|arguments| program.run(arguments))) {
        assert!(ran.code != Some(0) && !ran.error.contains("sesame"), "{ran:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_addresses_of_the_service_work_and_missing_tls_is_named() {
    let server = redis_server::Server::start(&[]);
    Program::on(&format!("valkey://{}", server.address())).says(&["stats"]);
    for scheme in ["rediss", "valkeys", "rediss+cluster", "valkeys+cluster"] {
        Program::on(&format!("{scheme}://{}", server.address())).refuses(
            &["stats"],
            1,
            &["TLS", "redis/tokio-native-tls-comp"],
        );
    }
    let database = postgres::Server::shared().database().await;
    let url = database.url().split('?').next().unwrap();
    Program::on(&format!("{url}?application_name=anna@shop")).says(&["migrate"]);
    Program::on(&format!("{url}?sslmode=require")).refuses(&["stats"], 1, &["sqlx/tls-rustls"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_record_show_which_encryption_key_may_settle_it() {
    let (program, store, folder) = on_sqlite().await;
    let service = Service::start(EncryptedStore::new(store, EncryptionKeys::new(1, [1; 32]))).await;
    assert_eq!(service.charge("k").await.status, 504);
    let file = folder.path().join("key");
    let program = program.with(&["--encryption-key", &format!("1:{}", file.display())]);
    let settle = ["settle", "k", "--scope", SCOPE, "--status", "201", "--retention", "1d", "--yes", "--erase-steps"];
    fs::write(&file, [2; 32]).unwrap();
    program.refuses(&settle, 2, &["decrypt", "--encryption-key"]);
    fs::write(&file, [1; 32]).unwrap();
    let other = folder.path().join("other");
    fs::write(&other, [2; 32]).unwrap();
    let other = format!("--encryption-key=2:{}", other.display());
    program.refuses(&[&settle[..], &[&other]].concat(), 2, &["first", "--encryption-key"]);
    program.says(&settle);
    assert_eq!(service.charge("k").await.status, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn settling_warns_before_it_makes_an_error_final() {
    let (program, store, _folder) = on_sqlite().await;
    claimed(&store, &id("", "k"), Duration::ZERO).await;
    program.refuses(&["settle", "k", "--status", "503"], 2, &["final"]);
    let ran = program.run(&["settle", "k", "--status", "503", "--yes"]);
    assert!(ran.code == Some(0) && has_all(&ran.error, &["warning", "final"]), "{ran:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_of_once_is_not_settled_with_an_error() {
    let (program, store, _folder) = on_sqlite().await;
    Once::new(store).key("", "k").run(async |_| Err::<(), _>("timeout")).await.unwrap_err();
    program.refuses(&["settle", "k", "--status", "402", "--body", "null", "--yes"], 2, &["--result"]);
}
