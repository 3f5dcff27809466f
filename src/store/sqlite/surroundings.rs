//! The file's surroundings: whether its name is a path, who can read it, and whether its WAL lasts as long as it does.

use std::{fs, path::Path};

/// Returns whether a path is probably a connection string, such as the value of `DATABASE_URL`.
pub(super) fn is_like_a_url(path: &Path) -> bool {
    let text = path.to_string_lossy().to_ascii_lowercase();
    let name = text.rsplit(['/', '\\']).next().unwrap_or_default();
    // A single letter is a drive.
    let is_scheme = |start: &str| start.len() > 1 && !start.contains(['/', '\\']);
    ["sqlite:", "sqlite3:", "file:", "jdbc:"].iter().any(|scheme| text.starts_with(scheme))
        || text.split_once("://").is_some_and(|(start, _)| is_scheme(start))
        || name.split_once('?').is_some_and(|(_, query)| query.contains('='))
        || text.contains("password=")
}

/// Lets only its owner read a new file, unless the umask or an operator has chosen another mode than SQLite's default.
/// Call it before the WAL exists, because SQLite gives the WAL and its index the mode of the file.
///
/// The store cannot create the file with that mode itself, because closing a file drops the locks of all connections
/// that this process has to it.
#[cfg(unix)]
pub(super) fn make_private(file: &Path) {
    use std::os::unix::fs::PermissionsExt;

    if fs::metadata(file).is_ok_and(|file| file.permissions().mode() & 0o777 == 0o644) {
        // Some file systems have no modes.
        let _ = fs::set_permissions(file, fs::Permissions::from_mode(0o600));
    }
}

#[cfg(not(unix))]
pub(super) fn make_private(_: &Path) {}

/// Returns whether the file is a mount point and its WAL is not, as when a container mounts the file instead of its
/// directory. This is known only on Linux.
///
/// Comparing the devices of the file and its directory would not do, because on overlayfs they can differ without a
/// mount.
pub(super) fn is_mounted_alone(file: &Path) -> bool {
    if !cfg!(target_os = "linux") {
        return false;
    }
    let Ok(file) = file.canonicalize() else { return false };
    let Ok(mounts) = fs::read("/proc/self/mountinfo") else { return false };
    is_alone_among(&String::from_utf8_lossy(&mounts), &file.to_string_lossy())
}

/// `mounts` has the format of `proc_pid_mountinfo(5)`.
fn is_alone_among(mounts: &str, file: &str) -> bool {
    let escapes = [('\\', r"\134"), (' ', r"\040"), ('\t', r"\011"), ('\n', r"\012")];
    let file = escapes.iter().fold(file.to_owned(), |file, (letter, escape)| file.replace(*letter, escape));
    let points = mounts.lines().filter_map(|mount| mount.split(' ').nth(4));
    let is_mounted = |suffix| points.clone().any(|point| point.strip_prefix(&file) == Some(suffix));
    is_mounted("") && !(is_mounted("-wal") && is_mounted("-shm"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_told_from_a_path() {
        let urls = ["sqlite:a.db", "SQLite://a.db", "sqlite::memory:", "file:a", "a.db?mode=rwc", "postgres://a/b"];
        for url in urls.into_iter().chain(["Data Source=a.db;Password=b"]) {
            assert!(is_like_a_url(Path::new(url)), "{url}");
        }
        for path in ["sqlite.db", "/a/sqlite:b", "12:00.db", "why?.db", "C://a.db", r"\\?\C:\a=b.db", ":memory:"] {
            assert!(!is_like_a_url(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn a_file_is_alone_only_if_it_is_mounted_without_the_two_beside_it() {
        for (suffixes, is_alone) in [
            (&[""][..], false),
            (&["/a.db2"], false),
            (&["/a.db"], true),
            (&["", "/a.db"], true),
            (&["/a.db", "/a.db-shm"], true),
            (&["/a.db", "/a.db-wal", "/a.db-shm"], false),
        ] {
            let mount = |suffix| format!("36 35 98:0 /host /my\\040data{suffix} rw - ext4 /dev/vda rw\n");
            let mounts = String::from_iter(suffixes.iter().map(mount));
            assert_eq!(is_alone_among(&mounts, "/my data/a.db"), is_alone, "{suffixes:?}");
        }
    }
}
