//! Finds PostgreSQL's programs, and defines the command that starts a server.

use std::{env, fs, path::PathBuf};

use super::servers::{Program, path};

/// A folder with `initdb` and `postgres`, asked first.
const PROGRAMS: &str = "TOWER_IDEMPOTENCY_PG_BIN";

const SCRIPT: &str = r#"
bin=$1
control() { as "$bin/pg_ctl" -D "$dir/data" -w "$@" >>"$dir/control.log" 2>&1 </dev/null; }
start() { control -l "$dir/server.log" start; }
stop() { control -m immediate stop; }
sigkill() {
    head -n 1 "$dir/data/postmaster.pid" >"$dir/pid" && parent=$(cat "$dir/pid") && kill -STOP "$parent" || return
    # shellcheck disable=SC2046
    kill -9 $(pgrep -P "$parent" || grep -ls "^PPid:.$parent\$" /proc/[0-9]*/status | cut -d/ -f3)
    kill_by "$dir/pid" && rm "$dir/data/postmaster.pid"
}
# Only a start removes the shared memory of a killed server. It fails until the last process has gone.
clean_up() { for _ in $(seq 100); do start && return; sleep 0.1 </dev/null; done; false; }
make_data() {
    as "$bin/initdb" -D "$dir/data" -U postgres -A trust -E UTF8 --locale=C --no-sync </dev/null &&
        echo 'create role shop login' | as "$bin/postgres" --single -F -D "$dir/data" postgres
}
create() {
    from_template make_data >>"$dir/control.log" 2>&1 || return
    cat >>"$dir/data/postgresql.conf" <<SETTINGS
listen_addresses = '127.0.0.1'
port = $port
unix_socket_directories = '.'
max_connections = 300
shared_buffers = 32MB
fsync = off
full_page_writes = off
synchronous_commit = on
autovacuum_naptime = 10min
deadlock_timeout = 5ms
timezone = 'UTC'
SETTINGS
    start
}
"#;

pub fn program() -> Option<Program> {
    Some(Program { name: "pg", script: SCRIPT, arguments: vec![programs()?.into()] })
}

pub fn programs() -> Option<PathBuf> {
    let complete = |dir: &PathBuf| ["initdb", "pg_ctl", "postgres"].iter().all(|name| dir.join(name).is_file());
    if let Some(dir) = env::var_os(PROGRAMS) {
        let dir = PathBuf::from(dir);
        assert!(complete(&dir), "{PROGRAMS} names a folder without initdb, pg_ctl and postgres: {}", dir.display());
        return Some(dir);
    }
    let version = |dir: &PathBuf| -> u32 {
        let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.trim_start_matches("postgresql@").parse().unwrap_or_default()
    };
    let installed = ["/usr/lib/postgresql", "/opt/homebrew/opt", "/usr/local/opt"].into_iter().flat_map(fs::read_dir);
    let versions = installed.flatten().flatten().map(|entry| entry.path()).filter(|dir| complete(&dir.join("bin")));
    versions.max_by_key(version).map(|dir| dir.join("bin")).or_else(|| path().find(complete))
}
