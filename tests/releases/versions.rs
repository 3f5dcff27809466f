//! `versions.txt`, the manifest, the changelog and the folders of golden data agree on each version.

use support::read;

use super::program::{releases, versions};

#[test]
fn the_changelog_has_each_version_and_the_manifest_has_the_last() {
    let versions = versions();
    let changelog = read("CHANGELOG.md");
    let listed = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(" - ").next());
    // The versions of 0.1 are only in UPGRADING.md.
    let later = &versions[versions.partition_point(|version| version.starts_with("0.1."))..];
    assert_eq!(Vec::from_iter(listed.rev()), [later, &["Unreleased"]].concat());
    assert!(read("Cargo.toml").contains(&format!("\nversion = \"{}\"\n", versions.last().unwrap())));
}

/// The other tests loop over the folders that exist, so they would not notice that one is missing. Add the version of
/// each new folder here.
#[test]
fn no_folder_of_golden_data_is_lost() {
    let expected = [
        "0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.1.6", "0.1.7", "0.1.8", "0.1.13", "0.2.0", "0.3.0",
        "0.4.0", "0.5.0",
    ];
    assert_eq!(Vec::from_iter(releases()), expected);
}
