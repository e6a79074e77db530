//! A cluster of real broker processes for the tests, and the program under test as its user runs it.
//!
//! Nothing here waits for time to pass: it waits for a condition, with a deadline.

pub(crate) mod appending;

use std::{
    ffi::OsString,
    fs,
    io::Write as _,
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_cli::local::cluster::Cluster as Brokers;
use sequor_cli_common::ports::free_addresses;
use sequor_client::protocol::BrokerId;
use serde_json::Value;
use tempfile::TempDir;

/// Longest wait for anything. The slowest thing is an election on a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
/// The smallest segments: less to fill with zeros at each start, and more of them.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Pause between two looks at a condition.
const LOOK: Duration = Duration::from_millis(20);

/// The program, without the environment of whoever runs the tests.
pub(crate) fn sequor() -> Command {
    without_own_variables(Command::new(env!("CARGO_BIN_EXE_sequor")))
}

/// Free addresses for brokers, as `--listen` takes them.
pub(crate) fn free_listen(brokers: usize) -> String {
    let addresses = free_addresses(brokers).unwrap();
    addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
}

/// How much of something a test does: what the environment says, for those who want more.
pub(crate) fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn without_own_variables(mut command: Command) -> Command {
    own_variables().for_each(|name| _ = command.env_remove(name));
    command
}

fn own_variables() -> impl Iterator<Item = OsString> {
    let names = std::env::vars_os().map(|(name, _)| name);
    names.filter(|name| name.to_string_lossy().starts_with("SEQUOR_"))
}

/// Brokers count from 0 in tests; their ids count from 1.
fn id(broker: usize) -> BrokerId {
    BrokerId(broker as u64 + 1)
}

/// Runs a line that the program printed to be pasted, with the program under test first in the path, and not for long.
pub(crate) fn paste(line: &str) -> Output {
    let own = Path::new(env!("CARGO_BIN_EXE_sequor")).parent().unwrap().to_path_buf();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::iter::once(own).chain(std::env::split_paths(&path))).unwrap();
    let mut shell = without_own_variables(Command::new("sh"));
    shell.args(["-c", line]).env("PATH", path).env("SEQUOR_DEADLINE", "100ms").output().unwrap()
}

/// Whether the program is started to ignore a signal, because whoever runs the tests does, as under `nohup`. It then
/// does.
pub(crate) fn is_ignored(number: u32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() & 1 << (number - 1) != 0
}

/// How a process has ended: its exit code, or 128 and the number of the signal, as a shell says it.
pub(crate) fn ended(status: ExitStatus) -> Option<i32> {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal))
}

/// The exit code of a process that no signal has ended.
pub(crate) fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("ended by a signal: {output:?}"))
}

/// What a process has written to stderr.
pub(crate) fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn send(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

/// The signal of Ctrl-C, or SIGTERM if whoever runs the tests has the first one ignored.
pub(crate) fn interrupt() -> Signal {
    if is_ignored(2) { Signal::TERM } else { Signal::INT }
}

/// Waits until `condition` gives something.
///
/// # Panics
/// At the deadline, with the name of the condition.
pub(crate) fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < DEADLINE, "waited {DEADLINE:?} in vain for: {what}");
        std::thread::sleep(LOOK);
    }
}

/// Three broker processes, and a directory for the test beside them.
#[derive(Debug)]
pub(crate) struct Cluster {
    brokers: Brokers,
    /// How many were ever made.
    count: usize,
    dir: TempDir,
}

impl Cluster {
    /// Makes a cluster with free ports and starts it.
    pub(crate) fn start() -> Self {
        let mut cluster = Self::make("127.0.0.1");
        (0..3).for_each(|broker| cluster.launch(broker));
        cluster
    }

    /// Makes a cluster that is reached at free ports of this host, and starts none of its brokers.
    pub(crate) fn make(host: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen = free_listen(3).replace("127.0.0.1", host);
        let made = sequor()
            .args(["certs", "init", "--listen", &listen])
            .arg(dir.path().join("made"))
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        let mut brokers = Brokers::open(&dir.path().join("made")).unwrap();
        brokers.run_by(Path::new(env!("CARGO_BIN_EXE_sequor")));
        own_variables().for_each(|name| brokers.hide(name));
        Self { brokers, count: 3, dir }
    }

    /// Activates an injected bug in the brokers that start from now on.
    #[cfg(sequor_bugs)]
    pub(crate) fn inject_bug(&mut self, name: &str) {
        self.brokers.set_variable("SEQUOR_BUG".into(), name.into());
    }

    /// A path in the test's own directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a broker that does not run.
    pub(crate) fn launch(&mut self, broker: usize) {
        self.brokers.set(id(broker), "segment_bytes", SEGMENT_BYTES.to_string());
        self.brokers.launch(id(broker)).unwrap();
    }

    /// Starts the broker that `member add` or `member replace` has made last. It has the next id.
    pub(crate) fn launch_newcomer(&mut self) {
        self.count += 1;
        let id = self.count;
        for name in [format!("broker-{id}.toml"), format!("broker-{id}.pem"), format!("broker-{id}.key")] {
            fs::rename(self.path(&format!("made/member-{id}/{name}")), self.path(&format!("made/{name}")))
                .unwrap();
        }
        let data = format!("broker-{id}");
        fs::rename(self.path(&format!("made/member-{id}/{data}")), self.path(&format!("made/{data}")))
            .unwrap();
        self.launch(id - 1);
    }

    /// Kills a broker with SIGKILL.
    pub(crate) fn kill(&mut self, broker: usize) {
        self.brokers.kill(id(broker)).unwrap();
    }

    /// Hands a running broker over to the test, which has to end it.
    pub(crate) fn take(&mut self, broker: usize) -> Child {
        self.brokers.release(id(broker)).expect("it runs")
    }

    /// Kills all brokers with SIGKILL, as nearly at once as one can.
    pub(crate) fn kill_all(&mut self) {
        let all: Vec<_> = (0..self.count).map(id).collect();
        self.brokers.kill_all(&all).unwrap();
    }

    /// Kills all brokers with SIGKILL, and starts them in this order while the old processes may still be dying.
    pub(crate) fn restart_all(&mut self, order: [usize; 3]) {
        let mut dying = order.map(|broker| self.take(broker));
        dying.iter_mut().for_each(|child| child.kill().unwrap());
        order.into_iter().for_each(|broker| self.launch(broker));
        dying.iter_mut().for_each(|child| _ = child.wait().unwrap());
    }

    /// A command on this cluster.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = sequor();
        command.arg("--context").arg(self.path("made/context.toml")).args(args);
        command
    }

    /// Runs a command on this cluster to its end.
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command that reads `input`; its exit code, what it printed, and what it said.
    pub(crate) fn feed(&self, args: &[&str], input: &[u8]) -> (i32, String, String) {
        let mut command = self.command(args);
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().unwrap();
        // A command that refuses its input need not read all of it.
        let _refused = child.stdin.take().unwrap().write_all(input);
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (code(&output), text(output.stdout), text(output.stderr))
    }

    /// Runs a command that has to succeed; what it printed.
    pub(crate) fn ok(&self, args: &[&str]) -> Vec<u8> {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// What each broker says of itself.
    pub(crate) fn status(&self) -> Vec<Value> {
        // A broker that is dead says nothing: this is how long it is waited for.
        let output = self.run(&["--deadline", "1s", "status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("{error}: {output:?}\n{}", self.logs()));
        status["brokers"].as_array().unwrap().clone()
    }

    /// The broker that leads, once a majority of those that run follow it. Counted from 0.
    pub(crate) fn leader(&self) -> usize {
        let leader = wait_for("a leader", || {
            let status = self.status();
            let leader = status.iter().find(|broker| broker["role"] == "leader")?["id"].as_u64()?;
            let followers = status.iter().filter(|broker| broker["leader"] == leader).count();
            (followers >= 2).then_some(leader)
        });
        usize::try_from(leader).unwrap() - 1
    }

    /// Waits until some broker has applied the log up to `end`.
    pub(crate) fn reach(&self, end: u64) {
        wait_for(&format!("the log to reach offset {end}"), || {
            let ends = self.status().into_iter().filter_map(|broker| broker["end_offset"].as_u64());
            ends.max().filter(|found| *found >= end)
        });
    }

    /// Waits until every broker answers and has applied what the leader has.
    pub(crate) fn whole(&self) {
        wait_for("all brokers to be level", || {
            let status = self.status();
            let leader = status.iter().find(|broker| broker["role"] == "leader")?;
            let level = |broker: &Value| {
                broker["leader"] == leader["id"]
                    && broker["end_offset"].as_u64() >= leader["end_offset"].as_u64()
            };
            status.iter().all(level).then_some(())
        });
    }

    /// Ends the brokers, and what a test that failed has left behind: it would keep the output of the tests open for
    /// ever.
    fn kill_all_here(&self) {
        let own = self.dir.path().as_os_str().as_encoded_bytes();
        let processes = fs::read_dir("/proc").unwrap().filter_map(|entry| {
            let entry = entry.ok()?;
            let line = fs::read(entry.path().join("cmdline")).ok()?;
            line.windows(own.len()).any(|part| part == own).then_some(())?;
            Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)
        });
        for process in processes {
            // One that has ended meanwhile is none to end.
            let _ = kill_process(process, Signal::KILL);
        }
    }

    /// The brokers' logs, for the message of a test that failed.
    pub(crate) fn logs(&self) -> String {
        let log = |id: usize| {
            let text = fs::read_to_string(self.path(&format!("made/broker-{id}.log"))).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            format!("broker {id}:\n{}\n", lines[lines.len().saturating_sub(20)..].join("\n"))
        };
        (1..=self.count).map(log).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        self.kill_all_here();
    }
}
