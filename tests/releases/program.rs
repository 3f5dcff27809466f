//! Runs the shop and the payments example, built from today's source or from a release.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use support::{
    example::Running,
    root,
    sockets::{Http, Version},
};

pub(super) const SHOP: &str = env!("CARGO_BIN_EXE_shop");

/// The next version, if it has a new stored format. Naming it here lets [`add_golden`] create its folder in
/// `tests/golden`. Its line in `versions.txt` replaces this.
const UNRELEASED: Option<&str> = None;

/// A process that serves HTTP. It is killed as by `kill -9` when this is dropped.
pub(super) struct Instance {
    pub(super) running: Running,
    pub(super) url: String,
    /// One connection for all orders, because a handshake costs more than most of them.
    pub(super) http: Http,
    /// Whether each order gets a domain and a header that names a tenant.
    pub(super) has_proxy: bool,
}

impl Instance {
    pub(super) fn start(program: &str, arguments: &[&str]) -> Self {
        let running = Running::start_quietly(Command::new(program).args(arguments));
        let http = Http::new(Version::Http2);
        Self { url: running.url(), running, http, has_proxy: false }
    }

    pub(super) fn behind_proxy(self) -> Self {
        Self { has_proxy: true, ..self }
    }
}

/// Returns the versions in `versions.txt`, oldest first. The last one is the crate's own.
pub(super) fn versions() -> Vec<&'static str> {
    include_str!("versions.txt").lines().map(|line| line.split(' ').next().unwrap()).collect()
}

fn versions_and_next() -> Vec<&'static str> {
    versions().into_iter().chain(unreleased()).collect()
}

fn unreleased() -> Option<&'static str> {
    UNRELEASED.filter(|next| !versions().contains(next))
}

/// Returns the version whose golden data the tests `add_missing_dumps` write, and the path of its program.
pub(super) fn to_dump(name: &str, todays: &str) -> (&'static str, String) {
    unreleased().map_or_else(|| (built_release(), released(name)), |next| (next, todays.to_owned()))
}

/// Returns the release that `scripts/build-previous-release` has built.
pub(super) fn built_release() -> &'static str {
    fs::read_to_string(released("version")).expect("run scripts/build-previous-release first").leak()
}

/// Returns the releases that have golden data, oldest first.
pub(super) fn releases() -> impl Iterator<Item = &'static str> {
    versions_and_next().into_iter().filter(|version| golden_folder(version).is_dir())
}

/// Returns those of [`releases`] from this one on.
pub(super) fn releases_since(first: &str) -> Vec<&'static str> {
    Vec::from_iter(releases().filter(|release| is_since(release, first)))
}

/// Returns those of [`releases`] after this one.
pub(super) fn releases_after(previous: &str) -> Vec<&'static str> {
    Vec::from_iter(releases().filter(|release| !is_since(previous, release)))
}

pub(super) fn has_receipts(release: &str) -> bool {
    is_since(release, "0.1.2")
}

pub(super) fn is_since(version: &str, first: &str) -> bool {
    let position = |wanted| versions_and_next().iter().position(|it| *it == wanted).expect("versions.txt has it");
    position(version) >= position(first)
}

/// Returns the path of a program of the [`built_release`].
pub(super) fn released(name: &str) -> String {
    Path::new(SHOP).with_file_name(format!("released-{name}")).display().to_string()
}

pub(super) fn read_golden(release: &str, name: &str) -> String {
    fs::read_to_string(golden_folder(release).join(name)).unwrap()
}

/// Adds a golden file, unless it exists.
pub(super) fn add_golden(release: &str, name: &str, text: &str) {
    let folder = golden_folder(release);
    if unreleased() == Some(release) {
        fs::create_dir_all(&folder).unwrap();
    }
    assert!(folder.is_dir(), "{release} has no golden data. If there is a new stored format, set `UNRELEASED`");
    let path = folder.join(name);
    if !path.exists() {
        fs::write(path, text).unwrap();
    }
}

/// Only a version with a new stored format has this folder.
fn golden_folder(version: &str) -> PathBuf {
    root().join("tests/golden").join(version)
}
