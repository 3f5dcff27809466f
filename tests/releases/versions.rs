//! `versions.txt`, the manifest and the changelog agree on each version.

use support::read;

use super::program::versions;

#[test]
fn the_changelog_has_each_version_and_the_manifest_has_the_last() {
    let versions = Vec::from_iter(versions().iter().map(|release| release.version));
    let changelog = read("CHANGELOG.md");
    let listed = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(" - ").next());
    // The versions of 0.1 share one section.
    let later = &versions[versions.partition_point(|version| version.starts_with("0.1."))..];
    assert_eq!(Vec::from_iter(listed.rev()), [&["Upgrading from 0.1"], later, &["Unreleased"]].concat());
    assert!(read("Cargo.toml").contains(&format!("\nversion = \"{}\"\n", versions.last().unwrap())));
}
