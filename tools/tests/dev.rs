//! `sequor dev` as a developer has it: a process, other processes beside it, and the same data the next time.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, UdpSocket},
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use rustix::process::Signal;
use sequor_cli_common::ports::free_addresses;
use serde_json::Value;

use crate::cluster::{interrupt, send, sequor, wait_for};

/// A `dev` that is ready, killed when it is dropped.
struct Dev {
    child: Child,
    ready: Value,
}

impl Dev {
    /// Starts one in the working directory `here`, and waits for the line that says that it is ready.
    fn start(here: &Path, args: &[&str]) -> Self {
        let mut command = dev(here, args);
        let mut child = command.args(["-o", "json"]).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        match serde_json::from_str(&line) {
            Ok(ready) => Self { child, ready },
            Err(error) => panic!("{line:?}: {error}: {:?}", child.wait_with_output()),
        }
    }

    fn address(&self, broker: usize) -> SocketAddr {
        self.ready["brokers"][broker]["address"].as_str().unwrap().parse().unwrap()
    }

    /// Sends a signal and waits for the end; the exit code, if it was none that ended it.
    fn end(mut self, signal: Signal) -> Option<i32> {
        send(&self.child, signal);
        wait_for("dev to end", || self.child.try_wait().unwrap()).code()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // One that has ended already is none to end.
        let _ended = self.child.kill();
        let _ended = self.child.wait();
    }
}

fn dev(here: &Path, args: &[&str]) -> Command {
    let mut command = sequor();
    command.current_dir(here).arg("dev").args(args).stdin(Stdio::null());
    command
}

/// A `dev` that is to refuse: its exit code, and what it said.
fn refused(here: &Path, args: &[&str]) -> (i32, String) {
    let output = dev(here, args).output().unwrap();
    assert!(output.stdout.is_empty());
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// A command beside it, which is told nothing about the cluster.
fn beside(here: &Path, args: &[&str], input: &str) -> Output {
    let mut command = sequor();
    command.current_dir(here).args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

fn append(here: &Path, input: &str) -> String {
    let output = beside(here, &["append", "--producer", "p"], input);
    String::from_utf8(output.stderr).unwrap()
}

fn tail(here: &Path) -> String {
    String::from_utf8(beside(here, &["tail", "--from", "0"], "").stdout).unwrap()
}

/// The first of three free ports in a row.
fn free_ports() -> SocketAddr {
    free_addresses(3).unwrap()[0]
}

fn files(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

#[test]
fn it_runs_in_the_background_until_it_is_stopped() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports().to_string());
    let dev = |args: &[&str]| {
        // It ends although the cluster goes on: nothing of it holds these pipes.
        let output = dev(here, args).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout) + &text(output.stderr))
    };
    let (code, said) = dev(&["--stop"]);
    assert!(code == 3 && said.contains("there is no cluster in ./sequor-dev"), "{said}");
    let (code, said) = dev(&["--detach", "--listen", &listen]);
    assert!(code == 0 && said.starts_with("3 brokers in ./sequor-dev; broker "), "{code} {said}");
    assert!(append(here, "a\n").contains("appended 1 in"));
    let (again, said_again) = dev(&["--detach"]);
    assert_eq!((again, said_again), (0, said), "it is there already");
    assert_eq!(dev(&["--stop"]), (0, "./sequor-dev: stopped\n".to_owned()));
    assert_eq!(dev(&["--stop"]), (0, "./sequor-dev: no `sequor dev` runs there\n".to_owned()));
    assert!(here.join("sequor-dev/dev.log").exists());
    assert_eq!(files(here), 1, "nothing is left beside the directory");
}

#[test]
fn what_was_appended_beside_it_is_there_the_next_time() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports());
    let first = Dev::start(here, &["--listen", &listen.to_string()]);
    assert_eq!(first.ready["brokers"].as_array().unwrap().len(), 3);
    assert_eq!((first.address(0), first.address(2).port()), (listen, listen.port() + 2));
    assert_eq!(first.ready["context"], "./sequor-dev/context.toml");
    assert!(append(here, "a\nb\n").contains("appended 2 in"));
    assert_eq!(tail(here), "a\nb\n");
    assert_eq!(first.end(Signal::TERM), Some(0));

    let again = Dev::start(here, &[]);
    assert_eq!(again.address(0), listen, "a cluster keeps its addresses");
    assert_eq!(tail(here), "a\nb\n");
    let told = append(here, "a\nb\nc\n");
    assert!(told.contains("2 lines were already there; appended 1 in"), "{told}");
    assert_eq!(again.end(interrupt()), Some(0));
}

/// Runs `cp -r project other`.
fn copy(project: &Path, other: &Path) {
    assert!(Command::new("cp").arg("-r").args([project, other]).status().unwrap().success());
}

/// Checks that a write in `here` is rejected because another copy runs. Returns the error message.
fn rejected_as_a_copy(here: &Path) -> String {
    let output = sequor().current_dir(here).args(["kv", "put", "k", "v"]).output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && message.contains("runs from another copy of"), "{message}");
    message
}

#[test]
fn a_copied_project_folder_never_writes_to_the_cluster_of_the_other_copy() {
    let place = tempfile::tempdir().unwrap();
    let [project, other] = ["project", "other"].map(|name| place.path().join(name));
    fs::create_dir(&project).unwrap();
    let original = Dev::start(&project, &["--brokers", "1", "--listen", &free_ports().to_string()]);
    append(&project, "a\n");
    copy(&project, &other);

    let message = rejected_as_a_copy(&other);
    assert!(message.contains("`sequor dev --stop` in the other folder, then `sequor dev`"), "{message}");
    beside(&project, &["dev", "--stop"], "");
    drop(original);
    let copied = Dev::start(&other, &[]);
    append(&other, "a\nb\n");

    // Now the original is the folder that must not reach the running cluster.
    let (message, dir) = (rejected_as_a_copy(&project), project.join("sequor-dev").canonicalize().unwrap());
    assert!(message.contains(&format!("delete {}, which loses the data", dir.display())), "{message}");
    assert!(message.contains("`sequor dev --listen "), "{message}");
    fs::remove_dir_all(dir).unwrap();
    let empty = Dev::start(&project, &["--brokers", "1", "--listen", &free_ports().to_string()]);
    append(&project, "c\n");
    assert_eq!((&*tail(&project), &*tail(&other)), ("c\n", "a\nb\n"));
    drop((copied, empty));
}

#[test]
fn a_moved_or_symlinked_project_folder_keeps_its_cluster() {
    let place = tempfile::tempdir().unwrap();
    let [project, moved, linked] = ["project", "moved", "linked"].map(|name| place.path().join(name));
    [&project, &linked].into_iter().try_for_each(fs::create_dir).unwrap();
    let _running = Dev::start(&project, &["--brokers", "1", "--listen", &free_ports().to_string()]);
    fs::rename(&project, &moved).unwrap();
    append(&moved, "a\n");
    std::os::unix::fs::symlink(moved.join("sequor-dev"), linked.join("sequor-dev")).unwrap();
    assert_eq!(tail(&linked), "a\n");
    // A copy at the original path is still a copy.
    copy(&moved, &project);
    rejected_as_a_copy(&project);
}

#[test]
fn what_was_acknowledged_survives_its_death() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports().to_string());
    let first = Dev::start(here, &["--brokers", "1", "--listen", &listen]);
    append(here, "a\n");
    assert_eq!(first.end(Signal::KILL), None);
    let again = Dev::start(here, &[]);
    assert_eq!(tail(here), "a\n");
    assert_eq!(again.end(Signal::TERM), Some(0));
}

#[test]
fn a_tail_that_follows_says_that_the_cluster_is_gone_and_that_it_is_back() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports().to_string());
    let first = Dev::start(here, &["--brokers", "1", "--listen", &listen]);
    append(here, "a\n");
    let mut command = sequor();
    command.current_dir(here).args(["tail", "-f"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tail = command.spawn().unwrap();
    let mut printed = BufReader::new(tail.stdout.take().unwrap()).lines();
    let mut said = BufReader::new(tail.stderr.take().unwrap()).lines();
    assert_eq!(printed.next().unwrap().unwrap(), "a");
    assert_eq!(first.end(Signal::TERM), Some(0));
    let lost = said.next().unwrap().unwrap();
    assert!(lost.contains("lost the cluster") && lost.contains(&listen), "{lost}");

    let again = Dev::start(here, &[]);
    assert_eq!(said.next().unwrap().unwrap(), "the cluster is back");
    append(here, "a\nb\n");
    assert_eq!(printed.next().unwrap().unwrap(), "b");
    tail.kill().unwrap();
    tail.wait().unwrap();
    assert_eq!(again.end(Signal::TERM), Some(0));
}

#[test]
fn it_says_one_line_where_there_is_no_terminal() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports().to_string());
    // That the disk is slow would be said, and rightly.
    let mut command = dev(here, &["--brokers", "1", "--listen", &listen, "--log", "error"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "1 broker in ./sequor-dev; broker 1 leads");
    append(here, "a\n");
    send(&child, Signal::TERM);
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout, said.count()), (Some(0), vec![], 0));
}

#[test]
fn a_cluster_that_runs_or_is_another_is_code_3() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports().to_string());
    let running = Dev::start(here, &["--brokers", "1", "--listen", &listen]);
    let (code, said) = refused(here, &[]);
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("./sequor-dev is in use"), "{said}");
    append(here, "a\n");
    assert_eq!(running.end(Signal::TERM), Some(0));

    for (args, found) in [(["--brokers", "3"], "1 broker,"), (["--listen", "127.0.0.1:1"], &*listen)] {
        let (code, said) = refused(here, &args);
        assert_eq!(code, 3, "{said}");
        assert!(said.contains(found) && said.contains(args[1]), "{said}");
    }

    fs::create_dir(here.join("other")).unwrap();
    fs::write(here.join("other/precious"), "x").unwrap();
    let (code, said) = refused(here, &["--data", "other"]);
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("other is not empty"), "{said}");
    assert_eq!(files(&here.join("other")), 1, "it is left alone");
}

#[test]
fn a_port_that_is_taken_is_named_and_nothing_is_made() {
    let place = tempfile::tempdir().unwrap();
    let (here, listen) = (place.path(), free_ports());
    let second = SocketAddr::new(listen.ip(), listen.port() + 1);
    let taken = UdpSocket::bind(second).unwrap();
    let (code, said) = refused(here, &["--listen", &listen.to_string()]);
    assert_eq!(code, 1, "{said}");
    assert!(said.contains(&format!("cannot listen on {second}")) && said.contains("--listen"), "{said}");
    assert_eq!(files(here), 0, "a cluster keeps its addresses, so there must be none with these");
    drop(taken);

    let made = Dev::start(here, &["--brokers", "1", "--listen", &listen.to_string()]);
    assert_eq!(made.end(Signal::TERM), Some(0));
    let _taken = UdpSocket::bind(listen).unwrap();
    let (code, said) = refused(here, &[]);
    assert_eq!(code, 1, "{said}");
    assert!(said.contains(&format!("cannot listen on {listen}")) && said.contains("--data"), "{said}");
}

#[test]
fn what_makes_no_sense_is_code_2_and_makes_nothing() {
    let place = tempfile::tempdir().unwrap();
    let cases: [&[&str]; 4] = [
        &["--brokers", "2"],
        &["--listen", "localhost"],
        &["--listen", "0.0.0.0:7400"],
        &["--brokers", "3", "--listen", "127.0.0.1:65535"],
    ];
    for args in cases {
        let (code, said) = refused(place.path(), args);
        assert_eq!(code, 2, "{args:?}: {said}");
    }
    assert_eq!(files(place.path()), 0);
}

/// Runs it on a disk of 50 MiB, in a mount namespace of its own.
const SMALL_DISK: &str = r#"mkdir small && mount -t tmpfs -o size=50m none small || exit 77
exec "$SEQUOR" dev --data small"#;

#[test]
fn on_a_disk_that_is_too_small_it_says_so_at_once_and_makes_nothing() {
    let here = tempfile::tempdir().unwrap();
    let mut shell = Command::new("unshare");
    shell.args(["--map-root-user", "--mount", "sh", "-c", SMALL_DISK]).current_dir(here.path());
    let output = shell.env("SEQUOR", env!("CARGO_BIN_EXE_sequor")).stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    if output.status.code() == Some(77) || said.starts_with("unshare: ") {
        return eprintln!("skipped: nobody may mount a small disk here: {said}");
    }
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("72 MiB are needed in small, and 50 are free"), "{said}");
    assert!(output.stdout.is_empty(), "nothing says that it is ready");
}

#[test]
fn what_is_set_for_all_brokers_is_heeded() {
    let here = tempfile::tempdir().unwrap();
    let listen = free_ports().to_string();
    let refuse = |args: &[&str], variable: Option<&str>| {
        let mut command = dev(here.path(), args);
        command.args(["--listen", &listen]);
        let output = command.envs(variable.map(|value| ("SEQUOR_ELECTION_MS", value))).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for (code, said) in [refuse(&["--set", "election_ms=50"], None), refuse(&[], Some("50"))] {
        assert_eq!(code, Some(1), "{said}");
        assert!(said.contains("election_ms is 50, it has to be at least 3 times heartbeat_ms"), "{said}");
    }
    let (code, said) = refuse(&["--set", "listen=127.0.0.1:1"], None);
    assert_eq!(code, Some(2));
    assert!(said.contains("`listen` is different for each broker"), "{said}");
}
