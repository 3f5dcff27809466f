//! Every `cargo add` line of the manual works unchanged in a new project. The test compiles nothing.

use std::{fs, path::Path};

use support::root;

use super::project::Project;

const COMMAND: &str = "cargo add ";

#[test]
#[ignore = "needs the registry; `just release-check` runs it"]
fn every_printed_cargo_add_line_works_in_a_new_project() {
    let mut lines = Vec::new();
    for place in ["README.md", "docs", "examples", "src"] {
        collect(&root().join(place), &mut lines);
    }
    lines.sort();
    lines.dedup();
    assert!(lines.len() > 20, "{lines:#?}");
    for line in lines {
        // Some examples keep the path of the checkout in this variable.
        Project::new("shop").run(&format!("crate=../tower-idempotency\n{line}"));
    }
}

#[test]
fn a_line_is_found_in_a_block_in_a_comment_and_in_inline_code() {
    let text = "```sh\ncargo add a \\\n  b\ncargo run\n```\n//! cargo add c # why\n/// Run `cargo add d\n/// e`, or `cargo add`.";
    assert_eq!(Vec::from_iter(commands(text)), ["cargo add a b", "cargo add c # why", "cargo add d e"]);
}

/// Adds the commands in a file, or in all files of a folder.
fn collect(path: &Path, lines: &mut Vec<String>) {
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| collect(&entry.unwrap().path(), lines));
    } else {
        lines.extend(commands(&String::from_utf8_lossy(&fs::read(path).unwrap())));
    }
}

fn commands(text: &str) -> impl Iterator<Item = String> {
    text.match_indices(COMMAND).map(|(start, _)| {
        let lines =
            text[start..].lines().map(|line| line.trim_start().trim_start_matches("//!").trim_start_matches("///"));
        let rest = Vec::from_iter(lines).join("\n").replace("\\\n", " ");
        let end = if text[..start].ends_with('`') { '`' } else { '\n' };
        Vec::from_iter(rest.split(end).next().unwrap().split_whitespace()).join(" ")
    })
}
