//! `versions.txt`, the manifest, the changelog and the guide agree on each version.

use support::read;

use super::program::versions;

#[test]
fn the_guide_names_the_commit_that_the_tests_build_for_each_earlier_version() {
    let page = read("docs/upgrading.md");
    let rows = page.lines().rev().filter(|row| row.starts_with("| 0."));
    let cells = rows.map(|row| Vec::from_iter(row.split('|').map(|cell| cell.trim_matches([' ', '`']))));
    let listed = Vec::from_iter(cells.map(|cells| (cells[1], cells[2])));
    let mut expected = Vec::from_iter(versions().iter().map(|it| (it.version, it.commit.unwrap_or_default())));
    // The guide is a part of the newest version, and a commit cannot name itself.
    expected.last_mut().unwrap().1 = "";
    assert_eq!(listed, expected);
}

#[test]
fn the_changelog_has_each_version_and_the_manifest_has_the_last() {
    let versions = Vec::from_iter(versions().iter().map(|release| release.version));
    let changelog = read("CHANGELOG.md");
    let listed = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(" - ").next());
    assert_eq!(Vec::from_iter(listed.rev()), [&versions[..], &["Unreleased"]].concat());
    assert!(read("Cargo.toml").contains(&format!("\nversion = \"{}\"\n", versions.last().unwrap())));
}
