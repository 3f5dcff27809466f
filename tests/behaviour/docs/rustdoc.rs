//! The API reference lists every type, and names only files and headings that the package has.

use std::{
    fs,
    path::{Path, PathBuf},
};

use support::{read, root};

use super::readme::anchor;

/// The Rust files in a folder and below it.
fn sources(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let paths = fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.flat_map(|path| if path.is_dir() { sources(path) } else { vec![path] });
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// The lines of the doc comments in a file, each with its place and without its mark.
fn doc_lines(path: &Path) -> Vec<(String, String)> {
    let doc_line = |(index, line): (usize, &str)| {
        let text = ["///", "//!"].into_iter().find_map(|mark| line.trim_start().strip_prefix(mark))?;
        Some((format!("{}:{}", path.display(), index + 1), text.strip_prefix(' ').unwrap_or(text).to_owned()))
    };
    read(path).lines().enumerate().filter_map(doc_line).collect()
}

#[test]
fn the_front_page_groups_every_type_of_the_root() {
    let library = read("src/lib.rs");
    let groups = library.split("//! # Types by task\n").nth(1).unwrap().split("//! # ").next().unwrap();
    let exports = library.split("\npub use ").skip(1).map(|rest| rest.split(';').next().unwrap());
    let names = exports.flat_map(|export| export.split(|letter: char| !letter.is_alphanumeric()));
    let mut types = Vec::from_iter(names.filter(|name| name.starts_with(char::is_uppercase)));
    assert!(types.len() > 60, "{types:?}");
    types.retain(|name| !groups.contains(&format!("[`{name}`]")));
    assert!(types.is_empty(), "\"Types by task\" in src/lib.rs lacks {types:?}");
}

#[test]
fn no_doc_comment_sends_the_reader_out_of_the_package() {
    let manifest = read("Cargo.toml");
    for path in [sources("src"), sources("examples")].concat() {
        for (place, line) in doc_lines(&path) {
            for missing in ["tests/", "scripts/", "-p tests"] {
                assert!(!line.contains(missing), "{place} names {missing}, which the package lacks");
            }
            if let Some((_, rest)) = line.split_once("--example ") {
                let name = rest.split([' ', '`']).next().unwrap();
                assert!(manifest.contains(&format!("[[example]]\nname = \"{name}\"")), "{place}: no example {name}");
            }
        }
    }
}

/// Rustdoc checks the page of such a link, but not its heading.
#[test]
fn every_link_into_the_guide_names_a_heading_that_exists() {
    let mut links = 0;
    for (place, line) in sources("src").iter().flat_map(|path| doc_lines(path)) {
        for (page, heading) in line.split("guide::").skip(1).filter_map(|rest| rest.split(')').next()?.split_once('#'))
        {
            let text = read(format!("docs/{page}.md"));
            let mut headings = text.lines().filter(|line| line.starts_with('#')).map(anchor);
            assert!(headings.any(|anchor| anchor == heading), "{place}: docs/{page}.md has no heading #{heading}");
            links += 1;
        }
    }
    assert!(links > 0);
}
