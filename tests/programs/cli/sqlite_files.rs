//! The SQLite file that the CLI creates, and the URLs for which it creates none.

use std::fs;

use support::sqlite::Folder;

use crate::cli::program::{Program, Ran};

fn run_in(folder: &Folder, url: &str, command: &str) -> Ran {
    Program::on(url).command(&[command]).current_dir(folder.path()).output().unwrap().into()
}

#[test]
fn no_part_of_a_url_becomes_the_name_of_a_file_or_is_printed() {
    let folder = Folder::new();
    for url in [
        "sqlite://anna:sesame@shop.db",
        "sqlite:postgres://anna:sesame@db.example/shop",
        "sqlite:shop.db?key=sesame",
        "sqlite:shop.db;Password=sesame",
        "sqlite:file:shop.db",
        "sqlite::memory:",
        "sqlite:my%20shop.db",
    ] {
        for command in ["migrate", "list"] {
            let ran = run_in(&folder, url, command);
            let is_refused = ran.code == Some(2) && ran.error.contains("sqlite:FILE");
            assert!(is_refused && !ran.error.contains("sesame"), "{url}: {ran:?}");
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "{url}");
        }
    }
}

#[test]
fn an_existing_file_is_opened_whatever_its_name_is() {
    let folder = Folder::new();
    fs::File::create(folder.path().join("my%20shop.db")).unwrap();
    for command in ["migrate", "list"] {
        let ran = run_in(&folder, "sqlite:my%20shop.db", command);
        assert_eq!(ran.code, Some(0), "{ran:?}");
    }
}

#[cfg(unix)]
#[test]
fn other_users_cannot_read_the_file_that_migrate_creates() {
    use std::os::unix::fs::PermissionsExt;

    let folder = Folder::new();
    assert_eq!(run_in(&folder, "sqlite:shop.db", "migrate").code, Some(0));
    assert_eq!(fs::metadata(folder.file()).unwrap().permissions().mode() & 0o007, 0);
}
