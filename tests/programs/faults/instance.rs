//! A shop process that can be killed, stopped, paused and restarted, and that exits with the tests.

use std::{
    env, fs,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use support::example;
use tokio::task::spawn_blocking;

/// How long a start may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// Starts the process, says its number and how it ended, and kills it when the input ends: also if the tests were killed.
const SUPERVISOR: &str = r#"
exec 3<&0
# The process says its number itself, so that line comes before all others.
sh -c 'echo "pid $$"; exec "$@"' instance "$@" 3<&- </dev/null &
child=$!
{ cat <&3 >/dev/null; kill -9 "$child"; } 2>/dev/null &
watcher=$!
wait "$child"
code=$?
kill "$watcher" 2>/dev/null
echo "ended $code"
"#;

/// Where an instance listens, which changes with each start; `None` while it does not.
pub(crate) type Address = Arc<Mutex<Option<String>>>;

#[derive(Debug)]
pub(crate) struct Instance {
    /// The program and its arguments.
    command: Vec<String>,
    environment: Vec<(String, String)>,
    address: Address,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    supervisor: example::Running,
    process: Pid,
}

impl Instance {
    /// An instance of the payments example.
    pub(crate) fn new(arguments: Vec<String>, environment: Vec<(String, String)>) -> Self {
        let program = [env!("CARGO_BIN_EXE_payments"), "--listen", "127.0.0.1:0"].map(str::to_owned);
        let command = program.into_iter().chain(arguments).collect();
        Self { command, environment, address: Address::default(), running: None }
    }

    /// An instance that is this ignored test.
    pub(crate) fn of_test(name: &str, environment: Vec<(String, String)>) -> Self {
        let test = support::process::command(name);
        let words = [test.get_program()].into_iter().chain(test.get_args());
        let command = words.map(|word| word.to_str().unwrap().to_owned()).collect();
        Self { command, environment, address: Address::default(), running: None }
    }

    pub(crate) fn address(&self) -> Address {
        Arc::clone(&self.address)
    }

    /// Starts the process until it listens; the store may be out of reach for a while.
    pub(crate) fn start(&mut self) {
        let end = Instant::now() + PATIENCE;
        loop {
            let running = Running::spawn(&self.command, &self.environment);
            match running.wait_for("listening on http://") {
                Ok(address) => {
                    *self.address.lock().unwrap() = Some(address);
                    self.running = Some(running);
                    return;
                }
                Err(why) => assert!(Instant::now() < end, "the instance does not start: {why}"),
            }
        }
    }

    /// Kills the process, which gets no time for anything, and starts it again.
    pub(crate) fn kill(&mut self) {
        *self.address.lock().unwrap() = None;
        let running = self.running.take().expect("a killed instance was started");
        running.signal(Signal::SIGKILL);
        running.ended();
        self.start();
    }

    /// Kills the process and starts it again, unless another one has already taken its place.
    pub(crate) fn kill_if_it_is(&mut self, process: u32) {
        if self.running.as_ref().is_some_and(|running| running.process.as_raw() == process.cast_signed()) {
            self.kill();
        }
    }

    /// Tells the process to stop, and returns the code that it ended with.
    pub(crate) fn terminate(&mut self) -> i32 {
        let running = self.running.take().expect("a stopped instance was started");
        running.signal(Signal::SIGTERM);
        let code = running.ended();
        *self.address.lock().unwrap() = None;
        code
    }

    /// Stops the process in order, starts it again, and returns the code that it ended with.
    pub(crate) fn restart(&mut self) -> i32 {
        let code = self.terminate();
        self.start();
        code
    }

    /// Lets the process stand still for a while.
    pub(crate) fn pause(&self, time: Duration) {
        let running = self.running.as_ref().expect("a paused instance was started");
        running.signal(Signal::SIGSTOP);
        std::thread::sleep(time);
        running.signal(Signal::SIGCONT);
    }
}

/// An instance to which one thing happens after the other.
pub(crate) type Shared = Arc<Mutex<Instance>>;

/// Does something to an instance that takes its time.
pub(crate) async fn with<T: Send + 'static>(
    instance: &Shared,
    act: impl FnOnce(&mut Instance) -> T + Send + 'static,
) -> T {
    let instance = Arc::clone(instance);
    spawn_blocking(move || act(&mut instance.lock().unwrap())).await.unwrap()
}

impl Running {
    fn spawn(arguments: &[String], environment: &[(String, String)]) -> Self {
        let mut command = Command::new("sh");
        command.args(["-c", SUPERVISOR, "supervisor"]).args(arguments).envs(environment.iter().cloned());
        let supervisor = example::Running::start(command.stdin(Stdio::piped()).stderr(Stdio::null()));
        let mut running = Self { supervisor, process: Pid::from_raw(0) };
        let process = running.wait_for("pid ").unwrap();
        running.process = Pid::from_raw(process.parse().unwrap());
        running
    }

    fn signal(&self, signal: Signal) {
        // It may have ended by itself.
        let _ = kill(self.process, signal);
    }

    /// Returns what follows on the line, or how the process ended.
    fn wait_for(&self, start: &str) -> Result<String, String> {
        loop {
            let line = self.supervisor.next_line().ok_or("it is gone")?;
            if let Some(rest) = line.strip_prefix(start) {
                return Ok(rest.to_owned());
            }
            if line.starts_with("ended ") {
                return Err(line);
            }
        }
    }

    fn ended(self) -> i32 {
        self.wait_for("ended ").expect("an instance ends in time").parse().unwrap()
    }
}

/// Returns the environment of a process whose clock is off by so many seconds, set by libfaketime; empty for a right clock.
pub(crate) fn clock_off_by(seconds: i32) -> Vec<(String, String)> {
    if seconds == 0 {
        return Vec::new();
    }
    let library = faketime().expect("asked for only where it is");
    let set = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    vec![
        set("LD_PRELOAD", library.to_str().unwrap()),
        set("FAKETIME", &format!("{seconds:+}s")),
        // Timers go on as they are; what is wrong is the time of day.
        set("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ]
}

/// The library of Debian's package `libfaketime`, where it is installed.
pub(crate) fn faketime() -> Option<PathBuf> {
    let mut folders = vec![PathBuf::from("/usr/lib"), PathBuf::from("/usr/lib64"), PathBuf::from("/usr/local/lib")];
    folders.extend(fs::read_dir("/usr/lib").ok()?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()));
    folders.extend(env::var_os("FAKETIME_LIB").map(PathBuf::from));
    folders.into_iter().map(|folder| folder.join("faketime/libfaketime.so.1")).find(|path| path.is_file())
}
