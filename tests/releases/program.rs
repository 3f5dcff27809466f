//! Runs the shop and the payments example, built from today's source or from a release.

use std::{env, fs, path::PathBuf, process::Command, sync::LazyLock};

use support::{example::Running, root};

pub(super) const SHOP: &str = env!("CARGO_BIN_EXE_shop");

/// A process that serves HTTP. It is killed when this is dropped.
pub(super) struct Instance {
    pub(super) running: Running,
    pub(super) url: String,
}

impl Instance {
    pub(super) fn start(program: &str, arguments: &[&str]) -> Self {
        let running = Running::start_quietly(Command::new(program).args(arguments));
        let line = running.next_line().expect("the program starts");
        Self { running, url: line.strip_prefix("listening on ").unwrap().to_owned() }
    }
}

/// Returns the released versions, oldest first.
pub(super) fn releases() -> impl Iterator<Item = &'static str> {
    versions_and_commits().map(|(version, _)| version)
}

/// Returns this release and the later ones.
pub(super) fn releases_since(first: &str) -> Vec<&'static str> {
    let since = Vec::from_iter(releases().skip_while(|release| *release != first));
    assert!(!since.is_empty(), "the table in CONTRIBUTING.md lacks {first}");
    since
}

pub(super) fn has_receipts(release: &str) -> bool {
    releases_since("0.1.2").contains(&release)
}

/// Returns the path of a program that `scripts/check-releases` has built from a release.
pub(super) fn released(release: &str, name: &str) -> String {
    let folder = env::var("TOWER_IDEMPOTENCY_RELEASES").expect("set by scripts/check-releases");
    format!("{folder}/{name}-{}", release.replace('.', "_"))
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
    let (_, commit) = versions_and_commits().find(|(version, _)| *version == release).expect("it is a release");
    root().join("tests/golden").join(commit).join(name)
}

fn versions_and_commits() -> impl Iterator<Item = (&'static str, &'static str)> {
    static PAGE: LazyLock<String> = LazyLock::new(|| fs::read_to_string(root().join("CONTRIBUTING.md")).unwrap());
    let (_, section) = PAGE.split_once("\n## Releases\n").expect("it has the table");
    let rows = section.trim_start().lines().take_while(|line| line.starts_with('|'));
    rows.filter_map(|row| row.strip_prefix("| ")?.strip_suffix("` |")?.split_once(" | `"))
}
