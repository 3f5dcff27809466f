//! Runs the examples for axum and hyper as a user does.

use std::process::Command;

use reqwest::Client;
use support::example::Running;

#[tokio::test]
async fn the_examples_for_axum_and_hyper_keep_users_apart_and_refuse_strangers() {
    for (program, path) in [
        (env!("CARGO_BIN_EXE_plain"), "/v1/comments"),
        (env!("CARGO_BIN_EXE_axum"), "/v1/charges"),
        (env!("CARGO_BIN_EXE_hyper"), "/orders"),
    ] {
        let running = Running::start(Command::new(program).arg("127.0.0.1:0"));
        let (url, mut seen) = (running.url() + path, Vec::new());
        for token in ["anna", "anna", "bert", "expired"] {
            let request = Client::new().post(&url).bearer_auth(token).header("idempotency-key", "order-1");
            let response = request.body("3 umbrellas").send().await.unwrap();
            seen.push((response.status().as_u16(), response.headers().contains_key("idempotent-replayed")));
        }
        assert_eq!(seen, [(201, false), (201, true), (201, false), (401, false)], "{program}");
    }
}

#[cfg(unix)]
#[test]
fn the_examples_for_axum_and_hyper_shut_down_gracefully_at_sigint_and_sigterm() {
    use nix::{
        sys::signal::{Signal, kill},
        unistd::Pid,
    };

    for program in [env!("CARGO_BIN_EXE_axum"), env!("CARGO_BIN_EXE_hyper")] {
        for signal in [Signal::SIGINT, Signal::SIGTERM] {
            let mut running = Running::start(Command::new(program).arg("127.0.0.1:0"));
            running.url();
            kill(Pid::from_raw(running.process.id().cast_signed()), signal).unwrap();
            assert_eq!(running.exit_code(), Some(0), "{program} {signal}");
        }
    }
}
