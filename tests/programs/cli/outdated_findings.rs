//! A command that lets work continue has to name the attempt that the operator has looked up.

use crate::cli::{commands::on_sqlite, findings::charge, program::id};

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_lets_work_continue_changes_nothing_without_an_attempt() {
    let (program, store, _folder) = on_sqlite().await;
    let program = program.with(&["--scope", "shop", "--yes"]);
    charge(store.clone(), "k").await;
    let attempt = program.attempt("shop", "k");
    let record = async || store.lookup(&id("shop", "k")).await.unwrap().map(|it| (it.token, it.steps));
    for command in ["resume k", "retract-step k charge", "settle-step k charge --result null"] {
        let command = Vec::from_iter(command.split(' '));
        let before = record().await;
        let ran = program.run(&command);
        assert!(ran.code == Some(2) && ran.error.contains("--attempt"), "{command:?}: {ran:?}");
        assert_eq!(record().await, before, "{command:?}");
        assert_eq!(program.run(&[&command[..], &[&attempt]].concat()).code, Some(0), "{command:?}");
    }
}
