//! Runs a test of the current binary in a process of its own.

use std::{env, process::Command, thread};

const IS_RERUN: &str = "TOWER_IDEMPOTENCY_TEST_IS_RERUN";

/// Returns the command that runs only the test with this path, even if that test is ignored.
pub fn command(test: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", test, "--include-ignored", "--nocapture", "--quiet"]);
    command
}

/// Reruns the calling test alone in a new process with these environment variables, and panics if it fails there.
///
/// A test that needs process-wide state, such as a global logger, starts with `if passed_alone(&[]) { return; }`. The
/// result is `false` in the new process, so the rest of the test runs only there.
#[must_use]
#[track_caller]
pub fn passed_alone(variables: &[(&str, &str)]) -> bool {
    if env::var_os(IS_RERUN).is_some() {
        return false;
    }
    let mut rerun = command(thread::current().name().expect("call it on the thread of the test"));
    let output = rerun.env(IS_RERUN, "1").envs(variables.iter().copied()).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains("ok. 1 passed"), "{printed}");
    true
}
