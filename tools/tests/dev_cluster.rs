//! Tests of `sequor dev`: the cluster runs in one process, other commands find it, and its data survives a restart.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    os::unix::fs::{PermissionsExt as _, lchown},
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use rustix::process::Signal;
use sequor_cli_common::free_ports::reserve_free_addresses;
use sequor_test_support::mark_skipped;
use serde_json::Value;

use crate::cluster::{send_signal, sequor, stderr_of, wait_for};

/// A running `sequor dev` that is ready. It is killed when dropped.
struct Dev {
    child: Child,
    ready_json: Value,
}

impl Dev {
    /// Starts `sequor dev` in the working directory `working_dir`, and waits for its ready line.
    fn start(working_dir: &Path, args: &[&str]) -> Self {
        let mut command = dev_command(working_dir, args);
        let mut child = command.args(["-o", "json"]).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        match serde_json::from_str(&line) {
            Ok(ready_json) => Self { child, ready_json },
            Err(error) => panic!("{line:?}: {error}: {:?}", child.wait_with_output()),
        }
    }

    fn address(&self, broker: usize) -> SocketAddr {
        self.ready_json["brokers"][broker]["address"].as_str().unwrap().parse().unwrap()
    }

    /// Sends a signal and waits for the process to exit. Returns its exit code, or `None` if the signal killed it.
    fn stop(mut self, signal: Signal) -> Option<i32> {
        send_signal(&self.child, signal);
        wait_for("dev to exit", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ended = self.child.kill();
        let _ended = self.child.wait();
    }
}

fn dev_command(working_dir: &Path, args: &[&str]) -> Command {
    let mut command = sequor();
    command.current_dir(working_dir).arg("dev").args(args).stdin(Stdio::null());
    command
}

/// Runs a `sequor dev` that is expected to fail. Returns its exit code and stderr.
fn run_failing_dev(working_dir: &Path, args: &[&str]) -> (i32, String) {
    let output = dev_command(working_dir, args).output().unwrap();
    assert!(output.stdout.is_empty());
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Runs a command in `working_dir` without any cluster configuration, and asserts that it succeeds.
fn run_in(working_dir: &Path, args: &[&str], input: &str) -> Output {
    let mut command = sequor();
    command
        .current_dir(working_dir)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

fn append(working_dir: &Path, input: &str) -> String {
    let output = run_in(working_dir, &["append", "--producer", "p"], input);
    String::from_utf8(output.stderr).unwrap()
}

fn tail(working_dir: &Path) -> String {
    String::from_utf8(run_in(working_dir, &["tail", "--from", "0"], "").stdout).unwrap()
}

/// Returns the first of three consecutive free ports.
fn free_ports() -> SocketAddr {
    reserve_free_addresses(3).unwrap()[0]
}

fn count_files(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

#[test]
fn detached_cluster_runs_in_the_background_until_it_is_stopped() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports().to_string();
    let dev = |args: &[&str]| {
        // `output()` returns although the cluster keeps running, because no background process inherits the stdout and
        // stderr pipes.
        let output = dev_command(working_dir, args).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout) + &text(output.stderr))
    };
    let (code, text) = dev(&["--stop"]);
    assert!(code == 3 && text.contains("there is no cluster in ./sequor-dev"), "{text}");

    let (code, stderr) = dev(&["--detach", "--listen", &listen]);
    assert!(code == 0 && stderr.starts_with("3 brokers in ./sequor-dev; broker "), "{code} {stderr}");
    assert!(append(working_dir, "a\n").contains("appended 1 in"));
    let (again, stderr_again) = dev(&["--detach"]);
    assert_eq!((again, stderr_again), (0, stderr), "the cluster is already running");
    assert_eq!(dev(&["--stop"]), (0, "./sequor-dev: stopped\n".to_owned()));
    assert_eq!(dev(&["--stop"]), (0, "./sequor-dev: `sequor dev` is not running\n".to_owned()));
    assert!(working_dir.join("sequor-dev/dev.log").exists());
    assert_eq!(count_files(working_dir), 1, "nothing is left beside the directory");
}

#[test]
fn appended_records_survive_a_restart() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports();
    let first = Dev::start(working_dir, &["--listen", &listen.to_string()]);
    assert_eq!(first.ready_json["brokers"].as_array().unwrap().len(), 3);
    assert_eq!((first.address(0), first.address(2).port()), (listen, listen.port() + 2));
    assert_eq!(first.ready_json["context"], "./sequor-dev/context.toml");
    assert!(append(working_dir, "a\nb\n").contains("appended 2 in"));
    assert_eq!(tail(working_dir), "a\nb\n");
    assert_eq!(first.stop(Signal::TERM), Some(0));

    let again = Dev::start(working_dir, &[]);
    assert_eq!(again.address(0), listen, "a cluster keeps its addresses");
    assert_eq!(tail(working_dir), "a\nb\n");
    let summary = append(working_dir, "a\nb\nc\n");
    assert!(summary.contains("2 lines were already there; appended 1 in"), "{summary}");
    assert_eq!(again.stop(Signal::INT), Some(0));
}

#[test]
fn clusters_with_port_0_run_in_parallel_and_keep_their_ports() {
    let temp_dir = tempfile::tempdir().unwrap();
    let outer = temp_dir.path();
    let inner = outer.join("inner");
    fs::create_dir(&inner).unwrap();
    let args = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    let first = Dev::start(outer, &args);
    let _second = Dev::start(&inner, &args);
    append(outer, "a\n");
    append(&inner, "b\n");
    TcpStream::connect(first.ready_json["http"].as_str().unwrap()).unwrap();

    let address = first.address(0);
    assert_eq!(first.stop(Signal::TERM), Some(0));
    let again = Dev::start(outer, &args);
    assert_eq!(again.address(0), address);
    assert_eq!([tail(outer), tail(&inner)], ["a\n", "b\n"]);
}

#[test]
fn cluster_is_used_stopped_and_restarted_from_a_subdirectory() {
    let project = tempfile::tempdir().unwrap();
    let subdirectory = project.path().join("shop/src");
    fs::create_dir_all(&subdirectory).unwrap();
    let _first = Dev::start(project.path(), &["--brokers", "1", "--listen", &free_ports().to_string()]);
    append(&subdirectory, "a\n");
    assert!(run_in(&subdirectory, &["dev", "--stop"], "").stdout.ends_with(b"sequor-dev: stopped\n"));

    let _again = Dev::start(&subdirectory, &[]);
    assert_eq!(tail(project.path()), "a\n");
    assert_eq!(count_files(&subdirectory), 0);
}

#[test]
fn cluster_of_a_parent_never_replaces_a_default_or_an_explicit_context() {
    let project = tempfile::tempdir().unwrap();
    let [subdirectory, config] = ["src", "sequor"].map(|name| project.path().join(name));
    [&subdirectory, &config].into_iter().try_for_each(fs::create_dir).unwrap();
    fs::write(config.join("context.toml"), "").unwrap();
    let _dev = Dev::start(project.path(), &["--brokers", "1", "--listen", "127.0.0.1:0"]);
    let run = |line: &str| {
        let mut command = sequor();
        command.current_dir(&subdirectory).env("XDG_CONFIG_HOME", project.path());
        command.args(line.split(' ')).output().unwrap()
    };

    let refused = run("ids allocate order");
    assert!(stderr_of(&refused).contains("Choose one with --context"), "{refused:?}");
    assert!(!run("--context ../sequor/context.toml dev --stop").status.success());
    assert_eq!(run("--context ../sequor-dev/context.toml ids allocate order").stdout, b"1\n");
    assert!(run("dev --stop").stdout.ends_with(b"sequor-dev: stopped\n"));
}

#[test]
fn context_that_another_user_may_have_put_in_a_parent_is_not_read() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [home, dev_dir] = ["home", "sequor-dev"].map(|name| temp_dir.path().join(name));
    [&home, &dev_dir].into_iter().try_for_each(fs::create_dir).unwrap();
    fs::write(dev_dir.join("context.toml"), "invalid").unwrap();
    let assert_error = |parent_mode: u32, expected: &str| {
        fs::set_permissions(temp_dir.path(), fs::Permissions::from_mode(parent_mode)).unwrap();
        let mut command = sequor();
        command.current_dir(&home).env("HOME", &home).env_remove("XDG_CONFIG_HOME");
        let stderr = stderr_of(&command.arg("status").output().unwrap());
        assert!(stderr.contains(expected), "{stderr}");
    };
    assert_error(0o755, "is not a valid context file");
    assert_error(0o1777, ".config/sequor/context.toml");

    // Only root can give a file to another user.
    if lchown(&dev_dir, Some(rustix::process::geteuid().as_raw() + 1), None).is_ok() {
        assert_error(0o755, "belongs to another user");
    }
}

/// Runs `cp -r project other`.
fn copy(project: &Path, other: &Path) {
    assert!(Command::new("cp").arg("-r").args([project, other]).status().unwrap().success());
}

/// Checks that a write in `working_dir` is rejected because the running cluster belongs to another copy of the
/// directory. Returns the error message.
fn assert_rejected_as_copy(working_dir: &Path) -> String {
    let output = sequor().current_dir(working_dir).args(["kv", "put", "k", "v"]).output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && message.contains("runs from another copy of"), "{message}");
    message
}

#[test]
fn copied_project_directory_never_writes_to_the_cluster_of_the_other_copy() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [project, other] = ["project", "other"].map(|name| temp_dir.path().join(name));
    fs::create_dir(&project).unwrap();
    let original = Dev::start(&project, &["--brokers", "1", "--listen", &free_ports().to_string()]);
    append(&project, "a\n");
    copy(&project, &other);

    let message = assert_rejected_as_copy(&other);
    assert!(message.contains("`sequor dev --stop` in the other directory, then `sequor dev`"), "{message}");
    run_in(&project, &["dev", "--stop"], "");
    drop(original);
    let copied = Dev::start(&other, &[]);
    append(&other, "a\nb\n");

    // Now the original directory must not reach the running cluster.
    let message = assert_rejected_as_copy(&project);
    let dir = project.join("sequor-dev").canonicalize().unwrap();
    assert!(message.contains(&format!("delete {}, which loses the data", dir.display())), "{message}");
    assert!(message.contains("`sequor dev --listen "), "{message}");
    fs::remove_dir_all(dir).unwrap();
    let empty = Dev::start(&project, &["--brokers", "1", "--listen", &free_ports().to_string()]);
    append(&project, "c\n");
    assert_eq!((&*tail(&project), &*tail(&other)), ("c\n", "a\nb\n"));
    drop((copied, empty));
}

#[test]
fn moved_or_symlinked_project_directory_keeps_its_cluster() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [project, moved, linked] = ["project", "moved", "linked"].map(|name| temp_dir.path().join(name));
    [&project, &linked].into_iter().try_for_each(fs::create_dir).unwrap();
    let _running = Dev::start(&project, &["--brokers", "1", "--listen", &free_ports().to_string()]);
    fs::rename(&project, &moved).unwrap();
    append(&moved, "a\n");
    std::os::unix::fs::symlink(moved.join("sequor-dev"), linked.join("sequor-dev")).unwrap();
    assert_eq!(tail(&linked), "a\n");

    // A copy at the original path is still a copy.
    copy(&moved, &project);
    assert_rejected_as_copy(&project);
}

#[test]
fn acknowledged_records_survive_sigkill() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports().to_string();
    let first = Dev::start(working_dir, &["--brokers", "1", "--listen", &listen]);
    append(working_dir, "a\n");
    assert_eq!(first.stop(Signal::KILL), None);
    let again = Dev::start(working_dir, &[]);
    assert_eq!(tail(working_dir), "a\n");
    assert_eq!(again.stop(Signal::TERM), Some(0));
}

#[test]
fn following_tail_reports_when_the_cluster_is_lost_and_back() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports().to_string();
    let first = Dev::start(working_dir, &["--brokers", "1", "--listen", &listen]);
    append(working_dir, "a\n");
    let mut command = sequor();
    command.current_dir(working_dir).args(["tail", "-f"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tail = command.spawn().unwrap();
    let mut printed = BufReader::new(tail.stdout.take().unwrap()).lines();
    let mut stderr = BufReader::new(tail.stderr.take().unwrap()).lines();
    assert_eq!(printed.next().unwrap().unwrap(), "a");
    assert_eq!(first.stop(Signal::TERM), Some(0));
    let lost = stderr.next().unwrap().unwrap();
    assert!(lost.contains("lost the cluster") && lost.contains(&listen), "{lost}");

    let again = Dev::start(working_dir, &[]);
    assert_eq!(stderr.next().unwrap().unwrap(), "the cluster is reachable again");
    append(working_dir, "a\nb\n");
    assert_eq!(printed.next().unwrap().unwrap(), "b");
    tail.kill().unwrap();
    tail.wait().unwrap();
    assert_eq!(again.stop(Signal::TERM), Some(0));
}

#[test]
fn prints_one_status_line_without_a_terminal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports().to_string();
    // Log only errors, because a warning about a slow disk would be legitimate.
    let mut command = dev_command(working_dir, &["--brokers", "1", "--listen", &listen, "--log", "error"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines();
    assert_eq!(stderr.next().unwrap().unwrap(), "1 broker in ./sequor-dev; broker 1 is the leader");

    append(working_dir, "a\n");
    send_signal(&child, Signal::TERM);
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout, stderr.count()), (Some(0), vec![], 0));
}

#[test]
fn running_or_mismatched_cluster_exits_with_code_3() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports().to_string();
    let running = Dev::start(working_dir, &["--brokers", "1", "--listen", &listen]);
    let (code, stderr) = run_failing_dev(working_dir, &[]);
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("./sequor-dev is in use"), "{stderr}");
    append(working_dir, "a\n");
    assert_eq!(running.stop(Signal::TERM), Some(0));

    for (args, found) in [(["--brokers", "3"], "1 broker,"), (["--listen", "127.0.0.1:1"], &*listen)] {
        let (code, stderr) = run_failing_dev(working_dir, &args);
        assert_eq!(code, 3, "{stderr}");
        assert!(stderr.contains(found) && stderr.contains(args[1]), "{stderr}");
    }

    fs::create_dir(working_dir.join("other")).unwrap();
    fs::write(working_dir.join("other/precious"), "x").unwrap();
    let (code, stderr) = run_failing_dev(working_dir, &["--data", "other"]);
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("other is not empty"), "{stderr}");
    assert_eq!(count_files(&working_dir.join("other")), 1, "the directory is unchanged");
}

#[test]
fn port_in_use_is_named_and_no_files_are_created() {
    let temp_dir = tempfile::tempdir().unwrap();
    let working_dir = temp_dir.path();
    let listen = free_ports();
    let second = SocketAddr::new(listen.ip(), listen.port() + 1);
    let taken = UdpSocket::bind(second).unwrap();
    let (code, stderr) = run_failing_dev(working_dir, &["--listen", &listen.to_string()]);
    assert_eq!(code, 1, "{stderr}");
    assert!(
        stderr.contains(&format!("cannot listen on {second}")) && stderr.contains("--listen"),
        "{stderr}"
    );
    assert_eq!(
        count_files(working_dir),
        0,
        "a cluster keeps its addresses, so none may be created with these"
    );
    drop(taken);

    let first_run = Dev::start(working_dir, &["--brokers", "1", "--listen", &listen.to_string()]);
    assert_eq!(first_run.stop(Signal::TERM), Some(0));
    let _taken = UdpSocket::bind(listen).unwrap();
    let (code, stderr) = run_failing_dev(working_dir, &[]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains(&format!("cannot listen on {listen}")) && stderr.contains("--data"), "{stderr}");
}

#[test]
fn invalid_flags_exit_with_code_2_and_create_nothing() {
    let temp_dir = tempfile::tempdir().unwrap();
    let cases: [&[&str]; 4] = [
        &["--brokers", "2"],
        &["--listen", "localhost"],
        &["--listen", "0.0.0.0:7400"],
        &["--brokers", "3", "--listen", "127.0.0.1:65535"],
    ];

    for args in cases {
        let (code, stderr) = run_failing_dev(temp_dir.path(), args);
        assert_eq!(code, 2, "{args:?}: {stderr}");
    }
    assert_eq!(count_files(temp_dir.path()), 0);
}

/// Runs `sequor dev` on a disk of 50 MiB, in a private mount namespace.
const SMALL_DISK: &str = r#"mkdir small && mount -t tmpfs -o size=50m none small || exit 77
exec "$SEQUOR" dev --data small"#;

#[test]
fn too_small_disk_fails_immediately_and_creates_nothing() {
    let working_dir = tempfile::tempdir().unwrap();
    let mut shell = Command::new("unshare");
    shell.args(["--map-root-user", "--mount", "sh", "-c", SMALL_DISK]).current_dir(working_dir.path());
    let output = shell.env("SEQUOR", env!("CARGO_BIN_EXE_sequor")).stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    if output.status.code() == Some(77) || stderr.starts_with("unshare: ") {
        return mark_skipped(&format!("mounting a small disk is not permitted here: {stderr}"));
    }

    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("72 MiB are needed in small, but only 50 are free"), "{stderr}");
    assert!(output.stdout.is_empty(), "no ready line is printed");
}

/// Appends 2 MB in a private network namespace whose loopback interface has the MTU of Ethernet, and prints the status.
const APPEND_AT_ETHERNET_MTU: &str = r#"ip link set lo mtu 1500 up || exit 77
"$SEQUOR" dev --brokers 1 --detach >&2 || exit
trap '"$SEQUOR" dev --stop >&2' EXIT
seq -f %0999.0f 2000 | "$SEQUOR" append > /dev/null && "$SEQUOR" status -o json"#;

#[test]
#[cfg_attr(any(not(target_os = "linux"), sequor_portable), ignore = "only Linux reports the path MTU")]
fn packets_fill_the_mtu_of_a_small_loopback_interface() {
    let working_dir = tempfile::tempdir().unwrap();
    let mut shell = Command::new("unshare");
    shell
        .args(["--map-root-user", "--net", "sh", "-c", APPEND_AT_ETHERNET_MTU])
        .current_dir(working_dir.path());
    let output = shell.env("SEQUOR", env!("CARGO_BIN_EXE_sequor")).stdin(Stdio::null()).output().unwrap();
    let stderr = stderr_of(&output);
    if output.status.code() == Some(77) || stderr.starts_with("unshare: ") {
        return mark_skipped(&format!("a network namespace is not permitted here: {stderr}"));
    }

    assert!(output.status.success(), "{stderr}");
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    let counter = |name: &str| status["brokers"][0]["counters"][name].as_u64().unwrap();
    let mean_bytes = counter("bytes_received") / counter("datagrams_received");
    assert!((1250..=1472).contains(&mean_bytes), "{status}");
}

#[test]
fn settings_apply_to_all_brokers() {
    let working_dir = tempfile::tempdir().unwrap();
    let listen = free_ports().to_string();
    let run_failing = |args: &[&str], variable: Option<&str>| {
        let mut command = dev_command(working_dir.path(), args);
        command.args(["--listen", &listen]);
        let output = command.envs(variable.map(|value| ("SEQUOR_ELECTION_MS", value))).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for (code, stderr) in [run_failing(&["--set", "election_ms=50"], None), run_failing(&[], Some("50"))] {
        assert_eq!(code, Some(1), "{stderr}");
        assert!(stderr.contains("election_ms is 50, but must be at least 3 times heartbeat_ms"), "{stderr}");
    }
    let (code, stderr) = run_failing(&["--set", "listen=127.0.0.1:1"], None);
    assert_eq!(code, Some(2));
    assert!(stderr.contains("`listen` differs between the brokers"), "{stderr}");
}
