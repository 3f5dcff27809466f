//! Runs the shop and the payments example, built from today's source or from a release.

use std::{env, fs, path::PathBuf, process::Command};

use support::{
    example::Running,
    root,
    sockets::{Http, Version},
};

pub(super) const SHOP: &str = env!("CARGO_BIN_EXE_shop");

/// A process that serves HTTP. It is killed as by `kill -9` when this is dropped.
pub(super) struct Instance {
    pub(super) running: Running,
    pub(super) url: String,
    /// One connection for all orders, because a handshake costs more than most of them.
    pub(super) http: Http,
}

impl Instance {
    pub(super) fn start(program: &str, arguments: &[&str]) -> Self {
        let running = Running::start_quietly(Command::new(program).args(arguments));
        Self { url: running.url(), running, http: Http::new(Version::Http2) }
    }
}

/// Returns the released versions, oldest first.
pub(super) fn releases() -> impl Iterator<Item = &'static str> {
    versions_and_commits().map(|(version, _)| version)
}

/// Returns this release and the later ones.
pub(super) fn releases_since(first: &str) -> Vec<&'static str> {
    let since = Vec::from_iter(releases().skip_while(|release| *release != first));
    assert!(!since.is_empty(), "versions.txt lacks {first}");
    since
}

/// Returns the releases after this one. There are none while the next version has no commit.
pub(super) fn releases_after(previous: &str) -> Vec<&'static str> {
    releases_since(previous).split_off(1)
}

/// Returns those of [`releases_since`] that `scripts/check-releases` has built, always with the previous release.
pub(super) fn builds_since(first: &str) -> Vec<&'static str> {
    let built = env::var("TOWER_IDEMPOTENCY_BUILDS").expect("set by scripts/check-releases");
    let mut since = releases_since(first);
    since.retain(|release| built.split_whitespace().any(|version| version == *release));
    assert_eq!(since.last().copied(), releases().last(), "the previous release has not been built");
    since
}

pub(super) fn has_receipts(release: &str) -> bool {
    releases_since("0.1.2").contains(&release)
}

/// Returns the path of a program that `scripts/check-releases` has built from a release.
pub(super) fn released(release: &str, name: &str) -> String {
    println!("with the {name} of {release}");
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
    include_str!("versions.txt").lines().filter_map(|line| line.split_once(' '))
}
