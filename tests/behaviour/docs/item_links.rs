//! The pages link to the items that they name: to the source in the repository, and to the item's page in rustdoc.

use support::read;

use super::readme::pages;

/// Rustdoc checks that its targets exist, but not that a link has one.
#[test]
fn every_link_to_an_item_has_its_source_file_and_its_target_in_rustdoc() {
    let targets = read("src/guide/links.md") + &read("src/guide.rs");
    let mut links = 0;
    for (name, text) in pages() {
        let bracketed = text.split("[`").skip(1).filter_map(|rest| rest.split_once("`]"));
        for (item, _) in bracketed.filter(|(item, rest)| !item.contains('`') && !rest.starts_with(['(', '['])) {
            let file = text.split(&format!("\n[`{item}`]: ../")).nth(1).and_then(|rest| rest.lines().next());
            let file = file.unwrap_or_else(|| panic!("docs/{name}.md does not say where {item} leads"));
            assert!(defines(file, item), "docs/{name}.md: {file} does not define {item}");
            assert!(targets.contains(&format!("[`{item}`]: crate::{item}")), "src/guide/links.md lacks {item}");
            links += 1;
        }
    }
    assert!(links > 24, "{links}");
}

fn defines(file: &str, item: &str) -> bool {
    let source = read(file);
    let name = item.rsplit("::").next().unwrap();
    let declarations = ["pub struct ", "pub enum ", "pub trait ", "pub fn ", "pub async fn "];
    let mut declared = declarations.iter().flat_map(|start| source.split(start).skip(1));
    let is_module = file == format!("src/{}.rs", item.replace("::", "/"));
    is_module || declared.any(|rest| rest.split(['<', '(', ' ', ';', ':']).next() == Some(name))
}
