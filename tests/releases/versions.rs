//! `versions.txt`, the manifest, the changelog and the guide agree on each version.

use support::read;

use super::program::versions;

#[test]
fn the_guide_names_the_commit_that_the_tests_build_for_each_version() {
    let page = read("docs/upgrading.md");
    let cells =
        page.lines().filter(|row| row.starts_with("| 0.")).map(|row| Vec::from_iter(row.split(['|', ' ', '`'])));
    let listed = Vec::from_iter(cells.rev().map(|cells| (cells[2], cells[6])));
    assert_eq!(listed, Vec::from_iter(versions().iter().filter_map(|it| Some((it.version, it.commit?)))));
}

#[test]
fn the_changelog_has_each_version_and_the_manifest_has_the_last() {
    let versions = Vec::from_iter(versions().iter().map(|release| release.version));
    let changelog = read("CHANGELOG.md");
    let listed = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(" - ").next());
    assert_eq!(Vec::from_iter(listed.rev()), versions);
    assert!(read("Cargo.toml").contains(&format!("\nversion = \"{}\"\n", versions.last().unwrap())));
}
