//! Wraps the examples of the pages in the code that runs them, so the pages need no hidden lines.
//!
//! `harness/PAGE/HEADING.rs` belongs to the first example below that heading, which replaces its `example!();`.

use std::{env, error::Error, fs, path::Path};

const PLACEHOLDER: &str = "example!();";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=harness");
    for name in ["recipes", "work"] {
        let source = format!("../../docs/{name}.md");
        println!("cargo::rerun-if-changed={source}");
        let mut page = fs::read_to_string(&source)?;
        for entry in fs::read_dir(Path::new("harness").join(name))? {
            let path = entry?.path();
            page = wrap(&page, &path, &fs::read_to_string(&path)?)
                .ok_or_else(|| format!("{} lacks `{PLACEHOLDER}`, or an example in {source}", path.display()))?;
        }
        fs::write(Path::new(&env::var("OUT_DIR")?).join(format!("{name}.md")), page)?;
    }
    Ok(())
}

/// Returns the page with one example inside its harness.
fn wrap(page: &str, path: &Path, harness: &str) -> Option<String> {
    let name = path.file_stem()?.to_str()?;
    let section = page.split("\n## ").find(|section| file_name(section) == name)?;
    let example = section.split_once("```rust")?.1.split_once('\n')?.1.split_once("```")?.0;
    let (before, after) = harness.split_once(PLACEHOLDER)?;
    Some(page.replacen(section, &section.replacen(example, &format!("{before}{example}{after}"), 1), 1))
}

/// Returns the heading of a section in snake case.
fn file_name(section: &str) -> String {
    let heading = section.lines().next().unwrap_or_default().to_lowercase();
    heading.replace(|letter: char| !letter.is_alphanumeric() && letter != ' ', "").trim().replace(' ', "_")
}
