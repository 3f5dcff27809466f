//! `versions.txt`, the manifest and the changelog agree on each version.

use support::read;

use super::program::versions;

#[test]
fn the_changelog_has_each_version_and_the_manifest_has_the_last() {
    let versions = Vec::from_iter(versions().iter().map(|release| release.version));
    let changelog = read("CHANGELOG.md");
    let listed = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(" - ").next());
    assert_eq!(Vec::from_iter(listed.rev()), [&versions[..], &["Unreleased"]].concat());
    assert!(read("Cargo.toml").contains(&format!("\nversion = \"{}\"\n", versions.last().unwrap())));
}
