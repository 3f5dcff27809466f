//! The source files that ARCHITECTURE.md names exist.

use support::{read, root};

#[test]
fn every_source_that_the_architecture_names_exists() {
    let page = read("ARCHITECTURE.md");
    let is_source = |name: &&str| ["layer/", "once/", "run/", "store/"].iter().any(|folder| name.starts_with(folder));
    let mut named = Vec::from_iter(page.split('`').filter(is_source));
    assert!(named.len() > 50, "{named:?}");
    named.retain(|name| !root().join("src").join(name).exists());
    assert!(named.is_empty(), "src has no {named:?}");
}
