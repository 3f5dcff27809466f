//! Editing a page recompiles neither the library nor a test.

use support::{read, root};

use super::rustdoc::sources;

#[test]
fn only_rustdoc_and_the_doctests_include_markdown() {
    assert!(read("tests/support/lib.rs").contains("#[cfg(doctest)]\nmod guide;"));
    let (doctests, mut for_rustdoc) = (root().join("tests/support/guide.rs"), 0);
    for path in [sources("src"), sources("tests")].concat().into_iter().filter(|path| *path != doctests) {
        let text = read(&path);
        for (start, _) in text.match_indices("include_str!(") {
            let argument = text[start..].split(')').next().unwrap();
            if argument.trim_end_matches([',', ' ', '\n']).ends_with(".md\"") {
                let attribute = text[..start].rsplit(['#', ';']).next().unwrap().replace([' ', '\n', '!'], "");
                assert!(
                    attribute.starts_with("[cfg_attr(doc,"),
                    "{}: {argument}); use `support::read`",
                    path.display()
                );
                for_rustdoc += 1;
            }
        }
    }
    assert!(for_rustdoc > 0, "the pages of src/guide.rs were not found");
}
