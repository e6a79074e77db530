//! A cluster of real broker processes for the tests, and helpers that run the program as a user does.
//!
//! No helper sleeps for a fixed time: each waits for a condition, with a timeout.

pub(crate) mod append_process;
mod polling;

use std::{
    ffi::OsString,
    fs,
    io::Write as _,
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_broker::setup::ClusterDir;
use sequor_cli::local_cluster::cluster::LocalCluster;
use sequor_cli_common::{
    cluster_status::{BrokerStatusRow, find_quorum_leader},
    free_ports::reserve_free_addresses,
};
use sequor_client::protocol::{BrokerId, RaftRole};
use serde_json::Value;
use tempfile::TempDir;

use self::polling::Poller;

pub(crate) use sequor_test_support::wait_for;

/// Timeout for every wait. The slowest event is an election on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The arguments of a `check` whose result does not depend on how full this machine's disk is.
pub(crate) const CHECK: &[&str] = &["check", "--disk-free", "0"];
/// The minimum segment size, so that a broker preallocates less at startup and its log has more segments.
const SEGMENT_BYTES: u64 = 8 << 20;

/// Returns a command for the program under test, without the `SEQUOR_*` variables of the test's environment.
pub(crate) fn sequor() -> Command {
    without_sequor_variables(Command::new(env!("CARGO_BIN_EXE_sequor")))
}

/// Returns free addresses for brokers, in the format of `--listen`.
pub(crate) fn free_listen_addresses(brokers: usize) -> String {
    let addresses = reserve_free_addresses(brokers).unwrap();
    addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the number in the environment variable `name`, or `default` if it is not set. Used to size test workloads.
pub(crate) fn env_number_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn without_sequor_variables(mut command: Command) -> Command {
    sequor_variables().for_each(|name| _ = command.env_remove(name));
    command
}

fn sequor_variables() -> impl Iterator<Item = OsString> {
    let names = std::env::vars_os().map(|(name, _)| name);
    names.filter(|name| name.to_string_lossy().starts_with("SEQUOR_") || name == "CLICOLOR_FORCE")
}

/// Converts a broker's index, which counts from 0, to its id, which counts from 1.
fn broker_id_at(broker: usize) -> BrokerId {
    BrokerId(broker as u64 + 1)
}

/// Runs a shell command that `sequor` suggested in its output. The binary under test is first in `PATH`, and has a
/// short timeout.
pub(crate) fn run_suggested_line(line: &str) -> Output {
    shell(line).env("SEQUOR_REQUEST_TIMEOUT", "100ms").output().unwrap()
}

/// Runs the command in backticks in `message` that ends with `suffix`, in the directory of the cluster.
pub(crate) fn run_advised_command(cluster: &Cluster, message: &str, suffix: &str) -> Output {
    let line = message.split('`').find(|line| line.ends_with(suffix)).unwrap_or_else(|| panic!("{message}"));
    shell(line)
        .env("SEQUOR_CONTEXT", cluster.path("made/context.toml"))
        .current_dir(cluster.path(""))
        .output()
        .unwrap()
}

fn shell(line: &str) -> Command {
    let own = Path::new(env!("CARGO_BIN_EXE_sequor")).parent().unwrap().to_path_buf();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::iter::once(own).chain(std::env::split_paths(&path))).unwrap();
    let mut shell = without_sequor_variables(Command::new("sh"));
    shell.args(["-c", line]).env("PATH", path);
    shell
}

/// Returns the exit code of a process, or 128 plus the signal number, as a shell reports it.
pub(crate) fn shell_exit_code(status: ExitStatus) -> Option<i32> {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal))
}

/// Returns the exit code of a process. Panics if a signal terminated it.
pub(crate) fn exit_code_of(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("ended by a signal: {output:?}"))
}

/// Returns the stderr of a process.
pub(crate) fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn send_signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

/// Returns the command `sequor NAME`.
pub(crate) fn subcommand(name: &str) -> Command {
    let mut command = sequor();
    command.arg(name);
    command
}

/// Broker processes, and a temporary directory for the test.
#[derive(Debug)]
pub(crate) struct Cluster {
    brokers: LocalCluster,
    /// Number of brokers that were ever created.
    created_broker_count: usize,
    dir: TempDir,
}

impl Cluster {
    /// Starts three brokers on free ports.
    pub(crate) fn start() -> Self {
        let mut cluster = Self::create("127.0.0.1");
        (0..3).for_each(|broker| cluster.launch(broker));
        cluster
    }

    /// Starts one broker, for a test that does not depend on replication. It needs no election and no heartbeats.
    pub(crate) fn start_single() -> Self {
        let mut cluster = Self::create_brokers("127.0.0.1", 1);
        cluster.launch(0);
        cluster
    }

    /// Creates three brokers on free ports of `host`, without starting any.
    pub(crate) fn create(host: &str) -> Self {
        Self::create_brokers(host, 3)
    }

    fn create_brokers(host: &str, count: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen = free_listen_addresses(count).replace("127.0.0.1", host);
        let init_output = sequor()
            .args(["certs", "init", "--listen", &listen, "--brokers", &count.to_string()])
            .arg(dir.path().join("made"))
            .output()
            .unwrap();
        assert!(init_output.status.success(), "{init_output:?}");
        Self::open(dir, count)
    }

    /// Copies the files of the brokers, which must be stopped, without their logs.
    pub(crate) fn copy(&self) -> Self {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            Command::new("cp").arg("-a").arg(self.path("made")).arg(dir.path()).status().unwrap().success()
        );
        for id in 1..=self.created_broker_count {
            fs::write(dir.path().join(format!("made/broker-{id}.log")), "").unwrap();
        }
        Self::open(dir, self.created_broker_count)
    }

    fn open(dir: TempDir, count: usize) -> Self {
        let mut brokers = LocalCluster::open(&dir.path().join("made")).unwrap();
        brokers.set_broker_binary(Path::new(env!("CARGO_BIN_EXE_sequor")));
        sequor_variables().for_each(|name| brokers.remove_env_var(name));
        Self { brokers, created_broker_count: count, dir }
    }

    /// Activates an injected bug in the brokers that start from now on, or none if `name` is empty.
    #[cfg(sequor_bugs)]
    pub(crate) fn inject_bug(&mut self, name: &str) {
        self.brokers.set_env_var("SEQUOR_BUG".into(), name.into());
        // On a busy machine, resolving the backtrace of an injected panic takes longer than the election timeout.
        self.brokers.set_env_var("RUST_BACKTRACE".into(), "0".into());
    }

    /// Returns a path in the test's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a broker that is not running.
    pub(crate) fn launch(&mut self, broker: usize) {
        self.brokers.set_config_override(broker_id_at(broker), "segment_bytes", SEGMENT_BYTES.to_string());
        self.brokers.start_broker(broker_id_at(broker)).unwrap();
    }

    /// Starts a broker that listens on `address` from now on.
    pub(crate) fn launch_at(&mut self, broker: usize, address: &str) {
        self.brokers.set_config_override(broker_id_at(broker), "listen", address);
        self.launch(broker);
    }

    /// Starts a broker on a free port, and returns its address.
    pub(crate) fn launch_at_free_address(&mut self, broker: usize) -> String {
        let address = free_listen_addresses(1);
        self.launch_at(broker, &address);
        address
    }

    /// Returns a broker's address in the context file.
    pub(crate) fn address(&self, broker: usize) -> String {
        ClusterDir::open(&self.path("made")).unwrap().brokers()[broker].1.to_string()
    }

    /// Starts the broker that `member add` or `member replace` has created last. It has the next id.
    pub(crate) fn launch_new_member(&mut self) {
        self.created_broker_count += 1;
        let id = self.created_broker_count;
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
        self.brokers.kill(broker_id_at(broker)).unwrap();
    }

    /// Transfers ownership of a running broker's process to the test, which must stop it.
    pub(crate) fn take_process(&mut self, broker: usize) -> Child {
        self.brokers.take_process(broker_id_at(broker)).expect("the broker is running")
    }

    /// Kills all brokers with SIGKILL, as simultaneously as possible.
    pub(crate) fn kill_all(&mut self) {
        let all: Vec<_> = (0..self.created_broker_count).map(broker_id_at).collect();
        self.brokers.kill_brokers(&all).unwrap();
    }

    /// Kills all brokers with SIGKILL, and restarts them in this order while the old processes may still be exiting.
    pub(crate) fn restart_all(&mut self, order: [usize; 3]) {
        let mut dying = order.map(|broker| self.take_process(broker));
        dying.iter_mut().for_each(|child| child.kill().unwrap());
        order.into_iter().for_each(|broker| self.launch(broker));
        dying.iter_mut().for_each(|child| _ = child.wait().unwrap());
    }

    /// Returns a command that uses this cluster.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = sequor();
        command.arg("--context").arg(self.path("made/context.toml")).args(args);
        command
    }

    /// Runs a command against this cluster, and waits for it.
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command with `input` on stdin. Returns its exit code, stdout and stderr.
    pub(crate) fn run_with_input(&self, args: &[&str], input: &[u8]) -> (i32, String, String) {
        let mut command = self.command(args);
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = piped.spawn().unwrap();
        // A command that rejects its input need not read all of it.
        let _rejected = child.stdin.take().unwrap().write_all(input);
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (exit_code_of(&output), text(output.stdout), text(output.stderr))
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub(crate) fn run_ok(&self, args: &[&str]) -> Vec<u8> {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// Returns a client for the polls of one wait.
    pub(crate) fn poller(&self) -> Poller {
        Poller::new(&self.path("made/context.toml"))
    }

    /// Returns what `sequor status` prints for each broker, once all of them respond.
    pub(crate) fn status(&self) -> Vec<Value> {
        wait_for("all brokers to respond", || {
            let status: Value = serde_json::from_slice(&self.run(&["status", "-o", "json"]).stdout).unwrap();
            let brokers = status["brokers"].as_array().unwrap();
            brokers.iter().all(|broker| broker["reachable"] == true).then(|| brokers.clone())
        })
    }

    pub(crate) fn wait_for_status<T>(
        &self,
        what: &str,
        condition: impl Fn(&[BrokerStatusRow]) -> Option<T>,
    ) -> T {
        let mut poller = self.poller();
        wait_for(what, || condition(&poller.status()?))
    }

    /// Waits until a quorum follows a leader, and returns the leader's index, counted from 0.
    pub(crate) fn wait_for_leader(&self) -> usize {
        let leader = self.wait_for_status("a leader", |brokers| find_quorum_leader(brokers).ok());
        usize::try_from(leader).unwrap() - 1
    }

    /// Waits until some broker has applied the log up to `end`.
    pub(crate) fn wait_for_offset(&self, end: u64) {
        self.wait_for_status(&format!("the log to reach offset {end}"), |brokers| {
            brokers.iter().any(|broker| broker.end_offset >= Some(end)).then_some(())
        });
    }

    /// Waits until every broker responds and has applied everything that the leader has.
    pub(crate) fn wait_until_converged(&self) {
        self.wait_for_status("all brokers to catch up", |brokers| {
            let leader = brokers.iter().find(|broker| broker.role == Some(RaftRole::Leader))?;
            let is_caught_up = |broker: &BrokerStatusRow| {
                broker.leader == Some(leader.id) && broker.end_offset >= leader.end_offset
            };
            brokers.iter().all(is_caught_up).then_some(())
        });
    }

    /// Kills the brokers and any processes that a failed test has left behind, which would keep the test output open
    /// forever.
    fn kill_leftover_processes(&self) {
        let own = self.dir.path().as_os_str().as_encoded_bytes();
        let processes = fs::read_dir("/proc").unwrap().filter_map(|entry| {
            let entry = entry.ok()?;
            let line = fs::read(entry.path().join("cmdline")).ok()?;
            line.windows(own.len()).any(|part| part == own).then_some(())?;
            Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)
        });
        for process in processes {
            // The process may have exited meanwhile.
            let _ = kill_process(process, Signal::KILL);
        }
    }

    /// Waits until `sequor check` has a critical finding that starts with `text`, and returns its output.
    pub(crate) fn wait_for_critical_finding(&self, text: &str) -> String {
        wait_for(text, || {
            let output = self.run(CHECK);
            let findings = String::from_utf8_lossy(&output.stdout).into_owned();
            (exit_code_of(&output) == 2 && findings.contains(&format!("CRITICAL {text}"))).then_some(findings)
        })
    }

    /// Returns what all processes of a broker have logged.
    pub(crate) fn log(&self, broker: usize) -> String {
        fs::read_to_string(self.path(&format!("made/broker-{}.log", broker + 1))).unwrap_or_default()
    }

    /// Waits until a broker has logged `text`.
    pub(crate) fn wait_for_log(&self, broker: usize, text: &str) {
        wait_for(text, || self.log(broker).find(text));
    }

    /// Returns the ends of the brokers' logs, for the message of a failed test.
    pub(crate) fn broker_log_tails(&self) -> String {
        let log = |id: usize| {
            let text = self.log(id - 1);
            let lines: Vec<_> = text.lines().collect();
            format!("broker {id}:\n{}\n", lines[lines.len().saturating_sub(20)..].join("\n"))
        };
        (1..=self.created_broker_count).map(log).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.broker_log_tails());
        }
        self.kill_leftover_processes();
    }
}
