//! Wraps recipes in the code that runs them, so they need no hidden lines.
//!
//! `harness/examples/NAME.rs` belongs to `examples/recipes/NAME.rs`. The recipe replaces the `example!();` of its
//! harness.

use std::{env, error::Error, fs, path::Path};

const PLACEHOLDER: &str = "example!();";
const RECIPES: &str = "../../../examples/recipes";

fn main() -> Result<(), Box<dyn Error>> {
    for input in ["harness", RECIPES] {
        println!("cargo::rerun-if-changed={input}");
    }
    let mut page = String::new();
    for entry in fs::read_dir("harness/examples")? {
        let path = entry?.path();
        let recipe = fs::read_to_string(Path::new(RECIPES).join(path.file_name().unwrap_or_default()))?;
        let code = recipe.split_once("\n\n").map_or("", |(_docs, code)| code);
        let harness = fs::read_to_string(&path)?;
        let parts = harness.split_once(PLACEHOLDER);
        let (before, after) = parts.ok_or_else(|| format!("{} lacks `{PLACEHOLDER}`", path.display()))?;
        let name = path.file_stem().unwrap_or_default().display();
        page += &format!("\n## {name}\n\n```rust\n{before}{code}{after}```\n");
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("recipes.md"), page)?)
}
