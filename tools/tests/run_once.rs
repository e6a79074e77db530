//! Tests of what is specific to `sequor once`. `once_behaviours.rs` tests what it shares with the library.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

use rustix::{
    process::{Pid, Signal, kill_process},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
};
use serde_json::Value;

use crate::cluster::{CHECK, Cluster, run_advised_command, sequor};

fn command(cluster: &Cluster, flags: &[&str], script: &str) -> Command {
    let mut command = cluster.command(&[&["once"], flags, &["--", "sh", "-c", script]].concat());
    command.current_dir(cluster.path(""));
    command
}

/// Runs `sequor once`. Returns its exit code, stdout and stderr.
fn once(cluster: &Cluster, flags: &[&str], script: &str) -> (i32, String, String) {
    let output = command(cluster, flags, script).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Returns how often a script has executed `echo >> runs`.
fn count_runs(cluster: &Cluster) -> usize {
    fs::read(cluster.path("runs")).unwrap_or_default().len()
}

fn task_states(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let listed = String::from_utf8(cluster.run_ok(&["once", "--list", prefix, "-o", "json"])).unwrap();
    let state = |line| serde_json::from_str::<Value>(line).unwrap()["state"].as_str().unwrap().to_owned();
    listed.lines().map(state).collect()
}

#[test]
fn advice_for_an_unknown_outcome_resolves_it() {
    const SCRIPT: &str = "echo >> runs; [ -e fixed ] || timeout 0.01 sleep 600";

    let cluster = Cluster::start_single();
    let first = once(&cluster, &["it's 1"], SCRIPT);
    let second = once(&cluster, &["it's 2"], SCRIPT);
    assert_eq!(
        (first.0, second.0, once(&cluster, &["it's 1"], SCRIPT).0, count_runs(&cluster)),
        (124, 124, 3, 2)
    );

    fs::write(cluster.path("fixed"), "").unwrap();
    assert!(run_advised_command(&cluster, &first.2, "--resolve again").status.success());
    let report = String::from_utf8(cluster.run(CHECK).stdout).unwrap();
    assert!(run_advised_command(&cluster, &report, "--resolve done").status.success());
    assert_eq!((once(&cluster, &["it's 1"], SCRIPT).0, once(&cluster, &["it's 2"], SCRIPT).0), (0, 0));
    assert_eq!(count_runs(&cluster), 3);

    let rejected = cluster.run(&["once", "it's 1", "--resolve", "again"]);
    assert!(
        run_advised_command(&cluster, &String::from_utf8_lossy(&rejected.stderr), "--delete")
            .status
            .success()
    );
    assert_eq!(cluster.run_ok(&["once", "it", "--delete-prefix"]), b"deleted 1 task\n");
}

#[test]
fn only_a_missing_program_leaves_the_name_unused() {
    let cluster = Cluster::start_single();
    assert_eq!(cluster.run(&["once", "a", "--", "./no-such-program"]).status.code(), Some(127));
    assert_eq!(task_states(&cluster, "a").len(), 0);
    assert_eq!(once(&cluster, &["a"], "echo >> runs; ./no-such-program").0, 127);
    assert_eq!(task_states(&cluster, "a"), ["unknown"]);
}

#[test]
fn command_on_a_terminal_writes_to_a_terminal() {
    const SCRIPT: &str = "[ -t 1 ] && seq 3000";

    let cluster = Cluster::start_single();
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&terminal).and_then(|()| unlockpt(&terminal)).unwrap();
    let name = ptsname(&terminal, Vec::new()).unwrap().into_string().unwrap();
    let stdout = fs::File::options().write(true).open(name).unwrap();
    let mut call = command(&cluster, &["a"], SCRIPT).stdout(stdout).spawn().unwrap();
    let shown = BufReader::new(fs::File::from(terminal));
    let expected: Vec<_> = (1..=3000).map(|number| number.to_string()).collect();
    let mut lines = shown.lines();
    assert_eq!(lines.by_ref().take(3000).map_while(Result::ok).collect::<Vec<_>>(), expected);
    assert!(call.wait().unwrap().success());
    assert_eq!(once(&cluster, &["a"], SCRIPT).1, expected.join("\n") + "\n");
}

#[test]
fn concurrent_call_waits_for_the_outcome() {
    const SCRIPT: &str = "echo >> runs; echo begun; read line; echo $line";

    let cluster = Cluster::start_single();
    for (name, is_killed) in [("ends", false), ("dies", true)] {
        let mut first = command(&cluster, &[name, "--ttl", "3s"], SCRIPT);
        let mut first = first.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut printed = BufReader::new(first.stdout.take().unwrap()).lines();
        assert_eq!(printed.next().unwrap().unwrap(), "begun", "the output is streamed immediately");

        let mut second = command(&cluster, &[name], SCRIPT);
        let mut second = second.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr = BufReader::new(second.stderr.take().unwrap()).lines();
        assert!(stderr.next().unwrap().unwrap().ends_with(&format!("process {}", first.id())));
        assert_eq!(task_states(&cluster, name), ["running"]);
        assert_eq!(once(&cluster, &[name, "--no-wait"], SCRIPT).0, 3);

        // Close the pipe before the command prints its last line.
        drop(printed);
        if is_killed {
            first.kill().unwrap();
        }
        assert_eq!(first.wait().unwrap().success(), !is_killed);

        let second = second.wait_with_output().unwrap();
        let expected = if is_killed { (Some(3), &b""[..]) } else { (Some(0), &b"begun\n\n"[..]) };
        assert_eq!((second.status.code(), &second.stdout[..]), expected);
    }
    assert_eq!(count_runs(&cluster), 2);
}

#[test]
fn command_is_done_even_if_its_output_cannot_be_written() {
    let cluster = Cluster::start_single();
    let full =
        command(&cluster, &["full"], "echo").stdout(fs::File::create("/dev/full").unwrap()).output().unwrap();
    assert!(
        !full.status.success() && String::from_utf8_lossy(&full.stderr).contains("full is done"),
        "{full:?}"
    );
    assert_eq!(once(&cluster, &["full"], "echo").1, "\n");
}

#[test]
fn terminated_command_has_an_unknown_outcome_whatever_its_exit_code() {
    let cluster = Cluster::start_single();
    for code in ["0", "1"] {
        let script = format!("trap 'exit {code}' TERM; echo begun; while sleep 0.05; do :; done");
        let mut call = command(&cluster, &[code], &script).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(call.stdout.take().unwrap()).lines().next();
        kill_process(Pid::from_child(&call), Signal::TERM).unwrap();
        assert_eq!(call.wait().unwrap().code(), Some(143));
        assert_eq!(task_states(&cluster, code), ["unknown"]);
    }
}

#[test]
fn usage_that_could_duplicate_work_or_deadlock_runs_nothing() {
    const SCRIPT: &str = "echo >> runs; exit 7";

    let cluster = Cluster::start_single();
    assert_eq!(once(&cluster, &["a", "--check", "cat ledger | grep -q 9"], SCRIPT).0, 2);
    assert_eq!((once(&cluster, &["a", "--resolve", "again"], SCRIPT).0, count_runs(&cluster)), (2, 0));
    assert_eq!((once(&cluster, &["--mistyped"], SCRIPT).0, count_runs(&cluster)), (2, 0));
    let resolved = cluster.run(&["once", "-x7", "--resolve", "done"]);
    assert!(String::from_utf8_lossy(&resolved.stderr).contains("there is no task -x7"), "{resolved:?}");

    let nested = format!("'{0}' once c -- '{0}' once b -- true", env!("CARGO_BIN_EXE_sequor"));
    let (code, _, stderr) = once(&cluster, &["b"], &nested);
    assert!(code == 2 && stderr.contains("would deadlock"), "{stderr}");
}

#[test]
fn check_that_fails_with_exit_code_1_permits_no_attempt() {
    let cluster = Cluster::start_single();
    let flags = ["pay", "--grace", "0s", "--check", "cat missing-ledger"];
    assert_eq!(once(&cluster, &flags, "echo >> runs; exit 28").0, 28);
    let (code, _, stderr) = once(&cluster, &flags, "echo >> runs; exit 28");
    assert!(stderr.contains("does not count as not done: cat: missing-ledger"), "{stderr}");
    assert_eq!((code, count_runs(&cluster)), (3, 1));
}

#[test]
fn acl_or_quota_rejection_of_the_outcome_does_not_block_the_caller() {
    let cluster = Cluster::start_single();
    let mut add = sequor();
    assert!(
        add.args(["certs", "add-client"]).arg(cluster.path("made")).arg("one").status().unwrap().success()
    );
    cluster.run_ok(&["access", "grant", "one", "once a/*, limit keys:500kB"]);
    let as_one = |name| [name, "--context", "made/one.toml"];

    const LONG: &str = "echo >> runs; yes | head -c 900000";
    let first = once(&cluster, &as_one("a/1"), LONG);
    let second = once(&cluster, &as_one("a/1"), LONG);
    assert_eq!((first.0, first.1.len(), second.0, count_runs(&cluster)), (0, 900_000, 7, 1));
    assert!(
        first.2.contains("is not stored") && second.2.contains("is not stored"),
        "{} {}",
        first.2,
        second.2
    );

    let revoke = format!(
        "'{}' --context made/context.toml access revoke one 'once a/*'",
        env!("CARGO_BIN_EXE_sequor")
    );
    let (code, _, stderr) = once(&cluster, &as_one("a/2"), &revoke);
    assert!(code == 6 && stderr.contains("a/2 is done, but"), "{stderr}");
}

#[test]
fn retries_repeat_only_the_failures_that_are_declared_safe() {
    let cluster = Cluster::start_single();
    let script = "echo >> attempts; exit $(wc -l < attempts)";
    let exit_code = |flags: &[&str]| {
        let mut once = cluster.command(&["once", "mail", "--retries", "9", "--backoff", "1ms"]);
        once.args(flags)
            .args(["--", "sh", "-c", script])
            .current_dir(cluster.path(""))
            .output()
            .unwrap()
            .status
            .code()
    };
    assert_eq!(exit_code(&[]), Some(2), "nothing could permit a retry");
    assert_eq!(exit_code(&["--retry-on", "1,2,3,4"]), Some(5));
}
