//! Ctrl-C and SIGTERM end a command without leaving a key in flight.

use std::{
    io::{BufRead, BufReader, Read, Write},
    process::{Child, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use support::{calls::until, postgres, sql::SqlPool};
use tower_idempotency::PostgresStore;

use crate::cli::{
    commands::on_sqlite,
    findings::{charge, listed},
    program::{Program, finding, outcomes},
};

pub(super) fn send(signal: Signal, process: &Child) {
    kill(Pid::from_raw(process.id().try_into().unwrap()), signal).unwrap();
}

async fn exit_code(process: &mut Child) -> Option<i32> {
    until("the CLI exits", || std::future::ready(process.try_wait().unwrap())).await.code()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_lets_the_current_change_finish_and_a_second_one_does_not() {
    for (command, signal, is_repeated) in [
        ("apply", Signal::SIGINT, false),
        ("apply", Signal::SIGTERM, false),
        ("settle-step a charge --attempt ID --result 7 --scope shop", Signal::SIGINT, false),
        ("settle a --result 7 --retention 1d --scope shop --erase-steps", Signal::SIGINT, false),
        ("apply", Signal::SIGINT, true),
    ] {
        let database = postgres::schema().await;
        let pool = database.pool(4).await;
        let store = PostgresStore::new(pool.clone());
        store.migrate().await.unwrap();
        for key in ["a", "b"] {
            charge(store.clone(), key).await;
        }
        let program = Program::on(database.url());
        let command = command.replace("ID", &program.attempt_id("shop", "a"));
        let line = |listed| finding(listed, r#""action": "settle-step", "result": 7"#);
        let text = String::from_iter(listed(&program).iter().map(line));
        // The write that follows the command's claim waits at the gate.
        let gate = "create table gate ();
            create function pass() returns trigger language plpgsql set lock_timeout = 0
                as 'begin insert into gate default values; return new; end';
            create trigger pass before update on idempotency_keys
                for each row when (new.attempt = old.attempt) execute function pass()";
        pool.run(gate).await;
        let lock = pool.hold("lock table gate in exclusive mode").await;
        let arguments = Vec::from_iter(command.split(' ').chain(["--yes"]));
        let mut process = program.command(&arguments).stdin(Stdio::piped()).spawn().unwrap();
        process.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
        let waiting = "select pid::text from pg_locks where relation = 'gate'::regclass and not granted";
        until("the key is claimed", async || pool.column(waiting, 0).await.pop()).await;

        send(signal, &process);
        let mut errors = BufReader::new(process.stderr.take().unwrap());
        let mut said = String::new();
        errors.read_line(&mut said).unwrap();
        if is_repeated {
            send(signal, &process);
            assert_eq!(exit_code(&mut process).await, Some(130));
            continue;
        }
        drop(lock);
        assert_eq!(exit_code(&mut process).await, Some(130), "{command}: {said}");
        errors.read_to_string(&mut said).unwrap();
        assert!(command != "apply" || outcomes(&said) == [1, 0, 0, 0, 0], "{said}");
        assert!(String::from_utf8(process.wait_with_output().unwrap().stdout).unwrap().contains("settled"));
        assert!(program.json(&["list", "--status", "in-flight"]).is_empty(), "{command}");
        let unresolved = listed(&program).into_iter().filter(|line| line["unfinished"][0].is_object());
        assert_eq!(Vec::from_iter(unresolved.map(|line| line["key"].clone())), ["b"], "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_ends_apply_with_its_summary_while_it_waits_for_input() {
    let (program, store, _folder) = on_sqlite().await;
    charge(store, "k").await;
    let line = finding(&listed(&program)[0], r#""action": "retract-step""#);
    let mut process = program.command(&["apply", "--yes"]).stdin(Stdio::piped()).spawn().unwrap();
    process.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
    BufReader::new(process.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    send(Signal::SIGINT, &process);
    assert_eq!(exit_code(&mut process).await, Some(130));
    assert_eq!(outcomes(&String::from_utf8(process.wait_with_output().unwrap().stderr).unwrap()), [1, 0, 0, 0, 0]);
}
