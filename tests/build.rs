//! Cuts parts out of the examples for the tests. Most get a user's next edit, which `docs::advice::edits` runs.

use std::{env, error::Error, fs, path::Path};

/// Returns the edited part of a file, or `None` if it cannot find that part.
type Edit = fn(&str) -> Option<String>;

/// Other tests check that the pages print the same code as these files.
const EDITS: [(&str, &str, Edit); 9] = [
    ("../examples/actix.rs", "actix_extractor.rs", add_permission_check),
    ("../examples/axum.rs", "axum_extractor.rs", add_permission_check),
    ("../examples/postgres/main.rs", "postgres_extractor.rs", add_permission_check),
    ("../examples/production.rs", "production_extractor.rs", add_permission_check),
    ("../examples/tickets/main.rs", "tickets_extractor.rs", add_permission_check),
    ("../examples/recipes/wallet.rs", "existing_router.rs", add_authentication),
    ("../examples/postgres/main.rs", "postgres_router.rs", add_authentication),
    ("../examples/production.rs", "production_router.rs", add_authentication),
    ("../examples/recipes/lambda.rs", "lambda_layer.rs", keep_lambda_layer),
];

fn main() -> Result<(), Box<dyn Error>> {
    for (source, output, edit) in EDITS {
        println!("cargo::rerun-if-changed={source}");
        let code = fs::read_to_string(source)?.replace("\r\n", "\n");
        // An error here would also stop the build of all other tests.
        let edited = edit(&code).unwrap_or_else(|| format!("compile_error! {{ \"build.rs cannot edit {source}\" }}"));
        fs::write(Path::new(&env::var("OUT_DIR")?).join(output), edited)?;
    }
    Ok(())
}

/// Returns the extractor, with a permission check before its result.
fn add_permission_check(code: &str) -> Option<String> {
    let start = code[..code.find("fn from_request")?].rfind("\nimpl")?;
    let (extractor, _) = code[start..].split_once("\n}\n")?;
    let (before, after) = extractor.rsplit_once("Ok(")?;
    Some(format!("{before}Self::check_permissions(&user)?;\nOk({after}\n}}"))
}

/// Returns the router as a block, with an authentication layer in place of the comment that invites one.
fn add_authentication(code: &str) -> Option<String> {
    let line = code[..code.find("Router::new()")?].rfind('\n')?;
    let (router, _) = code[line..].split_once("\n}\n")?;
    let comment = router.lines().find(|line| line.trim_start().starts_with("//") && line.contains("authentication"))?;
    let (before, after) = router.split_once(comment)?;
    let is_in_chain = after.trim_start().starts_with('.');
    let edit = if is_in_chain { ".layer(authentication)" } else { "let app = app.layer(authentication);" };
    Some(format!("{{{before}{edit}{after}\n}}"))
}

/// Returns the function `lambda_layer`, without the code that needs `lambda_http`.
fn keep_lambda_layer(code: &str) -> Option<String> {
    let (function, _) = code[code.find("pub fn lambda_layer")?..].split_once("\n}\n")?;
    Some(format!("{function}\n}}"))
}
