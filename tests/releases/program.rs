//! Runs the shop and the payments example, built from today's source or from a release.

use std::{env, fs, path::PathBuf, process::Command};

use crate::support::{example::Running, root};

/// The released commits, oldest first.
pub(super) const RELEASES: [&str; 3] = ["d6770f4", "61e1f3f", "6393538"];

/// A process that serves HTTP. It is killed when this is dropped.
pub(super) struct Instance {
    pub(super) running: Running,
    pub(super) url: String,
}

impl Instance {
    pub(super) fn start(program: &str, arguments: &[&str]) -> Self {
        let running = Running::start(Command::new(program).args(arguments));
        let line = running.next_line().expect("the program starts");
        Self { running, url: line.strip_prefix("listening on ").unwrap().to_owned() }
    }
}

/// Returns the path of a program that `scripts/check-releases` has built from a release.
pub(super) fn released(release: &str, name: &str) -> String {
    format!("{}/{name}-{release}", env::var("TOWER_IDEMPOTENCY_RELEASES").expect("set by scripts/check-releases"))
}

pub(super) fn read_golden(release: &str, name: &str) -> String {
    fs::read_to_string(golden(release, name)).unwrap()
}

/// Adds a golden file, unless it exists.
pub(super) fn add_golden(release: &str, name: &str, text: &str) {
    let path = golden(release, name);
    if !path.exists() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

fn golden(release: &str, name: &str) -> PathBuf {
    root().join("tests/golden").join(release).join(name)
}
