//! A broker as a system service: its notifications to the service manager, signals, and resource limits.

use std::{
    fs::{self, File},
    os::unix::net::UnixDatagram,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Output, Stdio},
    time::Instant,
};

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use sequor_test_support::mark_skipped;
use tempfile::TempDir;

use crate::cluster::{Cluster, WAIT_TIMEOUT, free_listen_addresses, sequor, wait_for};

/// The shell command that starts a broker without a terminal, after any `ulimit` commands.
const SERVE_COMMAND: &str =
    r#"exec setsid "$SEQUOR" serve --set segment_bytes=8388608 --config made/broker-1.toml"#;

/// A cluster whose first broker runs as under a service manager.
struct Service {
    dir: TempDir,
    broker: Child,
    notify_socket: UnixDatagram,
    notifications: Vec<String>,
}

impl Service {
    fn start(brokers: usize, shell: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut init = sequor();
        init.args(["certs", "init", "made", "--listen", &free_listen_addresses(brokers)])
            .current_dir(dir.path());
        let init_output = init.args(["--brokers", &brokers.to_string()]).output().unwrap();
        assert!(init_output.status.success(), "{init_output:?}");

        let notify_socket = UnixDatagram::bind(dir.path().join("manager")).unwrap();
        notify_socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let broker = Command::new("sh")
            .args(["-c", &format!("{shell}\n{SERVE_COMMAND}")])
            .current_dir(dir.path())
            .env("SEQUOR", env!("CARGO_BIN_EXE_sequor"))
            .env("NOTIFY_SOCKET", dir.path().join("manager"))
            .env("WATCHDOG_USEC", "200000")
            .stdin(Stdio::null())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        Self { dir, broker, notify_socket, notifications: Vec::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Waits until the service manager receives a notification that starts with `prefix`.
    fn expect_notification(&mut self, prefix: &str) -> String {
        let mut buffer = [0; 1024];
        let start = Instant::now();
        loop {
            assert!(
                start.elapsed() < WAIT_TIMEOUT,
                "{prefix} was not received: {:?}\n{}",
                self.notifications,
                self.read_log()
            );

            let bytes = self.notify_socket.recv(&mut buffer).unwrap_or_else(|error| {
                panic!("{prefix} was not received: {error}; {:?}\n{}", self.notifications, self.read_log())
            });
            let message = String::from_utf8_lossy(&buffer[..bytes]).into_owned();
            self.notifications.push(message.clone());
            if message.starts_with(prefix) {
                return message;
            }
        }
    }

    fn read_log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.broker)
    }

    fn send(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    fn append(&self, deadline: &str) -> Output {
        let mut command = sequor();
        command.arg("--context").arg(self.path("made/context.toml")).args([
            "--request-timeout",
            deadline,
            "append",
        ]);
        let line = File::open(self.path("made/context.toml")).unwrap();
        command.stdin(line).output().unwrap()
    }

    fn must_append(&self) {
        let appended = self.append("30s");
        assert!(appended.status.success(), "{appended:?}\n{}", self.read_log());
    }

    fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for("the broker to exit", || self.broker.try_wait().unwrap())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ended = self.broker.kill();
        let _ended = self.broker.wait();
    }
}

#[test]
fn service_manager_is_notified_of_ready_watchdog_and_stopping() {
    let mut service = Service::start(1, "");
    service.expect_notification("READY=1");
    let appended = service.append("5s");
    assert!(appended.status.success(), "{appended:?}");
    assert!(
        service.notifications.iter().any(|messages| messages == "STATUS=leader, accepting writes"),
        "{:?}",
        service.notifications
    );

    service.expect_notification("WATCHDOG=1");
    service.send(Signal::TERM);
    service.expect_notification("STOPPING=1");
    assert_eq!(service.wait_for_exit().code(), Some(0));
}

#[test]
fn log_that_cannot_grow_rejects_writes_with_the_reason_and_recovers() {
    // Allow so little address space that no segment can be mapped. It is a soft limit, so it can be raised again.
    // glibc would fill that space with an arena of 64 MiB per thread, and whether the stacks of the other threads still
    // fit would depend on the size of the binary.
    let mut service = Service::start(1, "ulimit -Sv 600000; export MALLOC_ARENA_MAX=1");
    service.expect_notification("STATUS=rejecting writes: it has reached its memory mapping limit");
    let rejected = service.append("2s");
    let messages = String::from_utf8_lossy(&rejected.stderr);
    assert_eq!(rejected.status.code(), Some(4), "{messages}");
    assert!(
        messages.contains("it has reached its memory mapping limit; raise the limit (ulimit -v"),
        "{messages}"
    );
    assert!(
        !service.notifications.iter().any(|messages| messages.contains("READY=1")),
        "{:?}",
        service.notifications
    );

    let Rlimit { maximum, .. } = getrlimit(Resource::As);
    prlimit(Some(service.pid()), Resource::As, Rlimit { current: maximum, maximum }).unwrap();
    service.expect_notification("READY=1");
    service.must_append();
}

#[test]
fn broker_that_cannot_start_a_thread_still_reloads_its_certificates() {
    let mut service = Service::start(1, "");
    service.expect_notification("READY=1");

    // Leave 1 MiB of address space, which is less than the stack of a thread.
    let status = fs::read_to_string(format!("/proc/{}/status", service.broker.id())).unwrap();
    let used_kib = status.split_whitespace().skip_while(|word| *word != "VmSize:").nth(1).unwrap();
    let current = Some((used_kib.parse::<u64>().unwrap() + 1024) * 1024);
    prlimit(Some(service.pid()), Resource::As, Rlimit { current, ..getrlimit(Resource::As) }).unwrap();

    fs::write(service.path("made/broker-1.key"), "not a key").unwrap();
    wait_for("the reload", || service.read_log().contains("cannot use the new certificates").then_some(()));
}

#[test]
fn unrelated_signals_are_harmless() {
    let mut service = Service::start(1, "");
    service.expect_notification("READY=1");
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2, Signal::PIPE, Signal::STOP, Signal::CONT] {
        service.send(signal);
    }
    service.must_append();

    let reloaded = "the certificate files match the certificates in use";
    wait_for("SIGHUP to trigger a certificate reload", || {
        service.read_log().contains(reloaded).then_some(())
    });

    service.send(Signal::INT);
    assert_eq!(service.wait_for_exit().code(), Some(0), "{}", service.read_log());
}

#[test]
fn second_sigterm_exits_immediately() {
    let mut cluster = Cluster::start();
    cluster.kill_all();
    for broker in 0..3 {
        let config = cluster.path(&format!("made/broker-{}.toml", broker + 1));
        let text =
            fs::read_to_string(&config).unwrap().replace("# election_ms = 150 ", "election_ms = 1000 ");
        fs::write(&config, text).unwrap();
        cluster.launch(broker);
    }

    // The leader waits to transfer leadership, but both followers are stopped.
    let leader = cluster.wait_for_leader();
    let mut stopping = cluster.take_process(leader);
    let others: Vec<Child> =
        (0..3).filter(|broker| *broker != leader).map(|broker| cluster.take_process(broker)).collect();
    others.iter().for_each(|other| kill_process(Pid::from_child(other), Signal::STOP).unwrap());
    let status = wait_for("the broker to exit", || {
        kill_process(Pid::from_child(&stopping), Signal::TERM).unwrap();
        stopping.try_wait().unwrap()
    });

    for mut other in others {
        other.kill().unwrap();
        other.wait().unwrap();
    }
    assert_eq!(status.code(), Some(143), "{}", cluster.broker_log_tails());
}

/// Runs a broker as PID 1 of a container, with a child that exits before the broker starts, and one that stays.
const AS_PID_1: &str = r#"exec unshare --map-root-user --pid --fork --kill-child sh -c '
    (sleep 600 &)
    true &
    exec "$SEQUOR" serve --set segment_bytes=8388608 --config made/broker-1.toml'"#;

#[test]
fn as_pid_1_the_broker_reaps_orphans_and_stops_on_sigterm() {
    let allowed =
        Command::new("unshare").args(["--map-root-user", "--pid", "--fork", "true"]).output().unwrap();
    if !allowed.status.success() {
        return mark_skipped(&format!("creating a PID namespace is not permitted here: {allowed:?}"));
    }

    let mut service = Service::start(1, AS_PID_1);
    service.expect_notification("READY=1");
    let children = |pid: i32| fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let first: i32 = children(service.pid().as_raw_nonzero().get()).trim().parse().unwrap();
    let orphan = wait_for("the exited child to be reaped", || children(first).trim().parse().ok());
    kill_process(Pid::from_raw(orphan).unwrap(), Signal::KILL).unwrap();
    wait_for("the orphan to be reaped", || children(first).is_empty().then_some(()));
    kill_process(Pid::from_raw(first).unwrap(), Signal::TERM).unwrap();
    assert_eq!(service.wait_for_exit().code(), Some(0), "{}", service.read_log());
}

#[test]
fn packaged_systemd_units_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    let units = [
        ("sequor@1.service", include_str!("../package/systemd/sequor@.service")),
        ("sequor-backup.service", include_str!("../package/systemd/sequor-backup.service")),
        ("sequor-gateway.service", include_str!("../package/systemd/sequor-gateway.service")),
    ]
    .map(|(name, text)| {
        let unit = dir.path().join(name);
        fs::write(&unit, text.replace("/usr/bin/sequor", env!("CARGO_BIN_EXE_sequor"))).unwrap();
        unit
    });

    match Command::new("systemd-analyze").args(["verify", "--man=no"]).args(units).output() {
        Err(absent) => mark_skipped(&format!("systemd-analyze: {absent}")),
        Ok(verified) => {
            let messages = String::from_utf8_lossy(&verified.stderr);
            let own = messages.lines().filter(|line| line.contains("sequor"));
            assert_eq!(own.collect::<Vec<_>>(), Vec::<&str>::new(), "{verified:?}");
        }
    }
}
