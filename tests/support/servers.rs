//! Starts test servers on free ports, as an unprivileged user, under a supervisor that exits with the tests. It also
//! reports missing programs.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsString,
    fs::{self, File, OpenOptions},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io::{BufRead, BufReader, Write},
    mem,
    net::{TcpListener, TcpStream, UdpSocket},
    os::unix::{
        fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown, symlink},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    fcntl::OFlag,
    sys::stat::Mode,
    unistd::{User, geteuid, mkfifo},
};
use uuid::Uuid;

/// Seconds for which a shared server waits for the next process.
const LINGER: &str = "TOWER_IDEMPOTENCY_LINGER";

/// Another program may take a port between the choice and the start.
const STARTS: u32 = 5;

/// Bounds every wait on a server, so that a fault fails a test and does not hang it.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A program that serves tests, and how it is started and stopped.
pub struct Program {
    /// In the names of its folders.
    pub name: &'static str,
    /// In `sh`, after [`COMMON`]: the functions `create`, `start` and `stop`, and what else it obeys.
    pub script: &'static str,
    /// What the script finds in `$1` and so on.
    pub arguments: Vec<OsString>,
}

/// What the scripts share: `$dir` is the folder of the server, `$port` is where it listens, and `as` runs a command as its
/// user. What they write to `*.log` there is shown if something fails.
const COMMON: &str = r#"
dir=$1 link=$2 linger=$3 port=$4 template=$5
shift 5
# Makes `$dir/data` with a command that takes seconds, or unpacks what that command made before.
from_template() {
    if [ -f "$template" ]; then
        as tar -xf - -C "$dir" <"$template"
    else
        "$@" || return
        tar -cf "$template.$$" -C "$dir" data && mv "$template.$$" "$template" || rm -f "$template.$$"
    fi
}
# Whether all threads have ended. The first process of a container may take seconds to notice.
is_zombie() {
    [ "$(grep -cE '^State:.Z|^Threads:.1$' "/proc/$1/status" 2>/dev/null)" = 2 ]
}
# Kills the process that a file names, and waits until it has gone.
kill_by() {
    process=$(cat "$1") && kill -9 "$process" || return
    while kill -0 "$process" 2>/dev/null && ! is_zombie "$process"; do sleep 0.02 </dev/null; done
    rm -f "$1"
}
# Waits until a log has one line, unless it has another one first.
wait_for() {
    tries=0
    until grep -q "$2" "$1" 2>/dev/null; do
        if [ $tries = 1200 ] || grep -qE "$3" "$1" 2>/dev/null; then return 1; fi
        tries=$((tries + 1))
        # Each try starts three processes, so a slow start gets fewer tries.
        if [ $tries -le 5 ]; then sleep 0.02; else sleep 0.1; fi </dev/null
    done
}
"#;

/// Owns a server: obeys its input line by line, and ends the server when nobody holds the other end.
///
/// A process that is killed closes what it held, so this needs no cooperation of the tests. A shared server (one with a
/// `link`) lingers, then is withdrawn by removing the link, and still waits for those who came before that.
const SUPERVISE: &str = r#"
answer() {
    if "$@"; then echo ok; else
        tail -n 40 "$dir"/*.log 2>&1
        echo failed
        return 1
    fi
}
finish() {
    trap - EXIT
    stop >/dev/null 2>&1
    rm -rf "$dir"
}
obey() {
    came=no
    while read -r command; do
        came=yes
        case $command in join) ;; *) answer "$command" ;; esac
    done
}
trap finish EXIT
trap exit HUP INT TERM
trap '' PIPE
echo $$ >"$dir/supervisor.pid"
answer create || exit
obey
if [ -n "$link" ]; then
    while [ $came = yes ]; do
        # Who kills this shell leaves the sleep, which must not pass for a reader.
        sleep "$linger" </dev/null
        obey
    done
    if [ "$(readlink "$link")" = "$dir" ]; then rm -f "$link"; fi
    obey
fi
"#;

impl Program {
    /// Starts it on a free port, for one test.
    pub fn start(&self) -> (Supervisor, u16) {
        with_free_port(|port| self.supervise(Stdio::piped(), &new_dir(self.name), Path::new(""), port))
    }

    fn supervise(&self, input: Stdio, dir: &Path, link: &Path, port: u16) -> Result<Supervisor, String> {
        let _lock = self.lock_missing_template();
        Supervisor::start(self.shell(SUPERVISE, dir, link, port).stdin(input))
    }

    /// Lets one server create the template. Those that start meanwhile wait for it, and do not repeat that work.
    fn lock_missing_template(&self) -> Option<File> {
        let template = self.template();
        if !self.script.contains("from_template") || template.exists() {
            return None;
        }
        let file = File::create(template.with_extension("lock")).ok()?;
        file.lock().ok()?;
        (!template.exists()).then_some(file)
    }

    /// Ends a server whose supervisor was killed, and could remove nothing.
    fn stop_dead(&self, dir: &Path) {
        // It may have ended too.
        let _ = self.shell("stop", dir, Path::new(""), 0).stdin(Stdio::null()).output().unwrap();
        let _ = fs::remove_dir_all(dir);
    }

    fn shell(&self, then: &str, dir: &Path, link: &Path, port: u16) -> Command {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg([as_server_user().as_str(), COMMON, self.script, then].join("\n")).arg("supervisor");
        let linger = env::var_os(LINGER).unwrap_or_else(|| "5".into());
        shell.args([dir.as_os_str(), link.as_os_str(), &linger]).arg(port.to_string()).arg(self.template());
        shell.args(&self.arguments);
        shell.current_dir("/");
        shell
    }

    /// Where a copy of the new data folder is kept: in `target/tmp`, which cargo creates for the tests.
    fn template(&self) -> PathBuf {
        let test = env::current_exe().unwrap();
        let target = test.ancestors().nth(3).expect("a test binary is in target/PROFILE/deps");
        target.join(format!("tmp/{}.tar", self.identity()))
    }

    /// Differs for another script or another version of the program, so those share no data and no server.
    fn identity(&self) -> String {
        let program = self.arguments.first();
        let modified = program.and_then(|program| fs::metadata(program).ok()?.modified().ok());
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((self.script, program, modified));
        format!("{}-{hash:x}", self.name)
    }
}

/// The `sh` that owns a server, and what it is told and answers.
pub struct Supervisor {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl Supervisor {
    /// `Err` has what the server wrote.
    fn start(shell: &mut Command) -> Result<Self, String> {
        // An interrupt at the terminal is for the tests, this has to clean up after them.
        let process = shell.stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0).spawn();
        let mut process = process.unwrap();
        let answers = BufReader::new(process.stdout.take().expect("the output is a pipe"));
        let mut supervisor = Self { process, answers };
        supervisor.answer().map(|()| supervisor)
    }

    /// Tells it a command, and panics with what it wrote if that fails.
    pub fn order(&mut self, command: &str) {
        let input = self.process.stdin.as_mut().expect("the input is open until the drop");
        writeln!(input, "{command}").unwrap();
        if let Err(log) = self.answer() {
            panic!("the server did not {command}:\n{log}");
        }
    }

    fn answer(&mut self) -> Result<(), String> {
        let mut log = String::new();
        loop {
            let mut line = String::new();
            match self.answers.read_line(&mut line).unwrap() {
                0 => return Err(log),
                _ if line == "ok\n" => return Ok(()),
                _ if line == "failed\n" => return Err(log),
                _ => log.push_str(&line),
            }
        }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

/// A port that nobody has. It is below those that systems give to connections, so that none takes it before a server is
/// started, or while one is started again.
///
/// No port is given twice. The replica of a killed server would copy the empty one of another test there.
/// cargo-nextest runs each test as a process, so there the process also holds the UDP port of that number until it ends.
pub fn free_port() -> u16 {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let port = 10_000 + (Uuid::new_v4().as_u128() % 20_000) as u16;
        let reserve =
            || env::var_os("NEXTEST").is_none() || UdpSocket::bind(("127.0.0.1", port)).map(mem::forget).is_ok();
        if GIVEN.lock().unwrap().insert(port) && reserve() && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// Starts something on a port that was free a moment before, and waits until it listens there.
fn with_free_port<T>(start: impl Fn(u16) -> Result<T, String>) -> (T, u16) {
    let mut log = String::new();
    for _ in 0..STARTS {
        let port = free_port();
        match start(port) {
            Ok(started) => {
                wait_until("the server listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
                return (started, port);
            }
            Err(why) => log = why,
        }
    }
    panic!("the server did not start:\n{log}");
}

/// Waits for what gives no sign of its own.
#[track_caller]
pub fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "waited in vain: {what}");
        // Each try costs the other tests processor time, so a long wait makes fewer of them.
        thread::sleep(Duration::from_millis(10) + start.elapsed() / 20);
    }
}

/// A folder that the user of the servers may write into.
fn new_dir(kind: &str) -> PathBuf {
    let dir = temp_dir().join(format!("tower-idempotency-{kind}-{}-{}", geteuid(), Uuid::new_v4().simple()));
    fs::DirBuilder::new().mode(0o700).create(&dir).unwrap();
    if let Some(user) = server_user() {
        chown(&dir, Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
    }
    dir
}

fn temp_dir() -> PathBuf {
    env::temp_dir().canonicalize().unwrap()
}

/// Whom the servers run as, if not as ourselves: they refuse to be root.
fn server_user() -> Option<User> {
    if !geteuid().is_root() {
        return None;
    }
    let user = ["postgres", "nobody"].into_iter().find_map(|name| User::from_name(name).ok().flatten());
    Some(user.expect("root needs a user `postgres` or `nobody` to run the servers as"))
}

/// A function of `sh` that runs a command as the user of the servers.
fn as_server_user() -> String {
    let Some(User { name, uid, gid, .. }) = server_user() else { return r#"as() { "$@"; }"#.to_owned() };
    if in_path("setpriv").is_some() {
        format!(r#"as() {{ setpriv --reuid={uid} --regid={gid} --clear-groups -- "$@"; }}"#)
    } else if in_path("runuser").is_some() {
        format!(r#"as() {{ runuser -u {name} -- "$@"; }}"#)
    } else {
        format!(r#"as() {{ su -s /bin/sh {name} -c 'exec "$0" "$@"' -- "$@"; }}"#)
    }
}

pub fn in_path(program: &str) -> Option<PathBuf> {
    path().map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// The folders of `PATH`, and those that an ordinary user may lack.
pub fn path() -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let more = ["/usr/sbin", "/sbin", "/usr/local/sbin", "/opt/homebrew/bin"].map(PathBuf::from);
    env::split_paths(&path).collect::<Vec<_>>().into_iter().chain(more)
}

/// Returns what was found, or fails the test and says how to get it.
#[track_caller]
pub fn installed<T>(found: Option<T>, what: &str, package: &str) -> T {
    let Some(found) = found else { panic!("this test found no {what} (Debian: apt-get install {package})") };
    found
}

/// The right of this process to a shared server, which lives while anybody has one.
pub struct Membership {
    port: u16,
    /// The write end of the server's FIFO. The standard library opens it close-on-exec, so children do not inherit it.
    _fifo: File,
    /// Kept by the process that started it, so that a write into its output finds a reader.
    _supervisor: Option<Supervisor>,
}

impl Membership {
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Joins the server of all test processes that run now, or starts it.
    pub fn obtain(program: &Program) -> Self {
        // Where the path of the server changes with its user, two users never meet.
        let base = temp_dir().join(format!("tower-idempotency-{}-{}", program.identity(), geteuid()));
        if let Found::Live(membership) = Self::join(&base) {
            return membership;
        }
        let lock_path = base.with_extension("lock");
        let _lock = lock(&lock_path);
        let membership = loop {
            match Self::join(&base) {
                Found::Live(membership) => break membership,
                Found::Nothing => break Self::found(&base, program),
                Found::Dead(dir) => {
                    program.stop_dead(&dir);
                    fs::remove_file(&base).unwrap();
                }
            }
        };
        // While it is held: whoever waits for it sees that the file has gone, and looks again.
        fs::remove_file(&lock_path).unwrap();
        membership
    }

    fn join(link: &Path) -> Found {
        loop {
            let Ok(dir) = fs::read_link(link) else { return Found::Nothing };
            assert_eq!(
                fs::symlink_metadata(link).map_or(geteuid().as_raw(), |link| link.uid()),
                geteuid().as_raw(),
                "{} belongs to somebody else",
                link.display()
            );
            // Without a reader this fails, with `ENXIO`: the supervisor has ended, or was killed.
            let fifo = OpenOptions::new().write(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(dir.join("fifo"));
            let joined = fifo.and_then(|mut fifo| fifo.write_all(b"join\n").map(|()| fifo));
            // A link that is there after the FIFO was opened was not withdrawn before, so the supervisor waits for us.
            let published = fs::read_link(link).is_ok_and(|now| now == dir);
            match joined {
                Ok(fifo) if published => {
                    let port = fs::read_to_string(dir.join("port")).unwrap().parse().unwrap();
                    return Found::Live(Self { port, _fifo: fifo, _supervisor: None });
                }
                Err(error) if published => {
                    let gone = [Errno::ENXIO as i32, Errno::ENOENT as i32].map(Some).contains(&error.raw_os_error());
                    assert!(gone, "cannot open the FIFO in {}: {error}", dir.display());
                    return Found::Dead(dir);
                }
                _ => {}
            }
        }
    }

    fn found(link: &Path, program: &Program) -> Self {
        let ((fifo, dir, supervisor), port) = with_free_port(|port| {
            let dir = new_dir(program.name);
            let path = dir.join("fifo");
            mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
            // Each end waits for the other, unless there is one who has both.
            let both = OpenOptions::new().read(true).write(true).open(&path).unwrap();
            let input = File::open(&path).unwrap();
            let mut fifo = OpenOptions::new().write(true).open(&path).unwrap();
            drop(both);
            let supervisor = program.supervise(input.into(), &dir, link, port)?;
            fs::write(dir.join("port"), port.to_string()).unwrap();
            fifo.write_all(b"join\n").unwrap();
            Ok((fifo, dir, supervisor))
        });
        symlink(dir, link).unwrap();
        Self { port, _fifo: fifo, _supervisor: Some(supervisor) }
    }
}

enum Found {
    Nothing,
    Live(Membership),
    /// The supervisor was killed, and could remove nothing.
    Dead(PathBuf),
}

/// Locks a file that is removed by those who hold it.
fn lock(path: &Path) -> File {
    loop {
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path).unwrap();
        file.lock().unwrap();
        let held = file.metadata().unwrap();
        if fs::metadata(path).is_ok_and(|named| (named.dev(), named.ino()) == (held.dev(), held.ino())) {
            return file;
        }
    }
}
