//! What ARCHITECTURE.md says about the files of the crate is true.

use std::collections::{BTreeMap, BTreeSet};

use support::{read, root};

use super::rustdoc::sources;

/// Returns each path of a `use` tree, such as `a::b` and `a::c` for `a::{b,c}`.
fn paths(tree: &str) -> Vec<String> {
    let (mut prefixes, mut path, mut paths) = (vec![String::new()], String::new(), Vec::new());
    for letter in tree.chars().chain([',']) {
        match letter {
            '{' => prefixes.push(path.clone()),
            '}' | ',' => {
                paths.push(path);
                prefixes.truncate(prefixes.len() - usize::from(letter == '}'));
                path = prefixes.last().unwrap().clone();
            }
            _ => path.push(letter),
        }
    }
    paths
}

/// Returns what each module of a folder imports from the others. A file and its own folder count as one module.
fn imports(folder: &str) -> BTreeMap<String, BTreeSet<String>> {
    let (mut imports, prefix) = (BTreeMap::<_, BTreeSet<_>>::new(), format!("crate::{}::", folder.replace('/', "::")));
    for file in sources(format!("src/{folder}")) {
        let name = file.strip_prefix(root().join("src")).unwrap().with_extension("");
        let module = Vec::from_iter(name.iter().map(|part| part.to_str().unwrap()));
        let (own, text) = (module[folder.split('/').count()], read(&file));
        for tree in text.split("\nuse ").skip(1).map(|rest| rest.split(';').next().unwrap().replace([' ', '\n'], "")) {
            for path in paths(&tree) {
                let path = match path.matches("super::").count() {
                    0 => path,
                    up => format!("crate::{}::{}", module[..module.len() - up].join("::"), path.replace("super::", "")),
                };
                let other = path.strip_prefix(&prefix).and_then(|rest| rest.split("::").next());
                imports
                    .entry(own.to_owned())
                    .or_default()
                    .extend(other.filter(|other| *other != own).map(str::to_owned));
            }
        }
    }
    imports
}

#[test]
fn the_files_of_a_level_import_each_other_without_a_loop() {
    let of_run = ["admin", "lifecycle", "nesting", "recovery/scan", "rules", "state", "steps"];
    let levels = ["layer", "run", "store/sql"].map(|folder| (folder.to_owned(), 2));
    for (folder, fewest) in levels.into_iter().chain(of_run.map(|folder| (format!("run/{folder}"), 1))) {
        let mut left = imports(&folder);
        assert!(left.values().flatten().filter(|other| left.contains_key(*other)).count() >= fewest, "{left:?}");
        while let Some((lowest, _)) = left.iter().find(|(_, others)| !others.iter().any(|it| left.contains_key(it))) {
            left.remove(&lowest.clone());
        }
        assert!(left.is_empty(), "these modules of {folder} are in a loop, or import from one: {left:#?}");
    }
}

#[test]
fn every_source_that_the_architecture_names_exists() {
    let page = read("ARCHITECTURE.md");
    let is_source = |name: &&str| ["layer/", "once/", "run/", "store/"].iter().any(|folder| name.starts_with(folder));
    let mut named = Vec::from_iter(page.split('`').filter(is_source));
    assert!(named.len() > 50, "{named:?}");
    named.retain(|name| !root().join("src").join(name).exists());
    assert!(named.is_empty(), "src has no {named:?}");
}
