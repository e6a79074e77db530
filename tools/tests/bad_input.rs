//! Invalid input on the command line, in files and on disk. Checks the exact message, the exit code, and that the
//! cluster keeps serving. Invalid network input is tested in `broker/tests/bad_input/`.

use std::{
    fs,
    net::UdpSocket,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Instant,
};

use sequor_test_support::mark_skipped;
use tempfile::TempDir;

use crate::{
    cluster::{Cluster, WAIT_TIMEOUT, exit_code_of, free_listen_addresses, sequor, stderr_of},
    log_fixture::fingerprint,
};

/// The files of a single-broker cluster that is not running.
struct StoppedCluster {
    dir: TempDir,
}

impl StoppedCluster {
    /// Creates a cluster with this listen address.
    fn new(listen: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut init = sequor();
        let output =
            init.args(["certs", "init", "--brokers", "1", "--listen", listen]).arg(dir.path().join("made"));
        let output = output.output().unwrap();
        assert_eq!(exit_code_of(&output), 0, "{}", stderr_of(&output));
        Self { dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("made").join(name)
    }

    /// Writes a copy of a file with `from` replaced by `to`, and returns its path.
    fn write_edited_copy(&self, name: &str, from: &str, to: &str) -> PathBuf {
        let text = fs::read_to_string(self.path(name)).unwrap();
        assert!(text.contains(from), "{from} is not in {text}");
        let changed = self.path("changed.toml");
        fs::write(&changed, text.replacen(from, to, 1)).unwrap();
        changed
    }

    /// Runs the broker with this configuration, which is expected to fail.
    fn run_failing_broker(&self, config: &Path) -> Output {
        sequor().args(["serve", "--config"]).arg(config).stdin(Stdio::null()).output().unwrap()
    }
}

/// Asserts the exit code, and that stderr has these lines in this order, one for each cause.
fn assert_error(case: &str, output: &Output, exit: i32, file: &Path, lines: &[&str]) {
    let stderr = stderr_of(output);
    assert_eq!(exit_code_of(output), exit, "{case}: {stderr}");
    assert!(output.stdout.is_empty(), "{case}: {output:?}");

    let mut rest = stderr.lines();
    for line in lines {
        let line = line.replace("FILE", &file.display().to_string());
        assert!(
            rest.any(|found| found.starts_with(&line)),
            "{case}: {line:?} is missing or out of order: {stderr}"
        );
    }
}

#[test]
fn invalid_broker_configuration_is_reported_and_leaves_the_data_untouched() {
    let stopped = StoppedCluster::new("127.0.0.1:9");
    let not_valid =
        ["sequor: cannot start the broker", "  because: FILE is not a valid broker configuration"];
    let start = not_valid[0];
    let cases: [(&str, &str, &str, &[&str]); 9] = [
        (
            "an unknown key",
            "data = ",
            "dada = ",
            &[
                not_valid[0],
                not_valid[1],
                "  because: TOML parse error at line 4, column 1",
                "unknown field `dada`, expected one of `data`, `listen`, ",
            ],
        ),
        (
            "an unknown key in a table",
            "cert = ",
            "crt = ",
            &[
                not_valid[0],
                not_valid[1],
                "  because: TOML parse error at line 25, column 1",
                "unknown field `crt`, expected one of `ca_peers`, `ca_clients`, `cert`, `key`",
            ],
        ),
        (
            "a text for a number",
            "# tick_ms = 10",
            "tick_ms = \"ten\"",
            &[
                not_valid[0],
                not_valid[1],
                "  because: TOML parse error at line 7, column 11",
                "invalid type: string \"ten\", expected u64",
            ],
        ),
        (
            "a number for an address",
            "\"127.0.0.1:9\"",
            "9",
            &[
                not_valid[0],
                not_valid[1],
                "  because: TOML parse error at line 5, column 10",
                "invalid type: integer `9`, expected a string",
            ],
        ),
        (
            "no TOML",
            "data = ",
            "data ",
            &[
                not_valid[0],
                not_valid[1],
                "  because: TOML parse error at line 4, column 6",
                "key with no value, expected `=`",
            ],
        ),
        (
            "a number out of its bounds",
            "# mtu = 6500",
            "mtu = 9000",
            &[start, "  because: invalid configuration: mtu is 9000, but must be between 1200 and 6550"],
        ),
        (
            "two numbers that do not fit",
            "# election_ms = 150",
            "election_ms = 50",
            &[
                start,
                "  because: invalid configuration: election_ms is 50, but must be at least 3 times heartbeat_ms, \
                 which is 30: otherwise one lost packet triggers an election",
            ],
        ),
        (
            "a key that is missing",
            "data = ",
            "# data = ",
            &[start, "  because: `data` is not set: give it in the configuration file, or as SEQUOR_DATA"],
        ),
        ("a configuration that is too long", "data = ", LONG.as_str(), &[start, "  because: FILE has "]),
    ];
    let before = fingerprint(&stopped.path("broker-1"));
    for (case, from, to, lines) in cases {
        let file = stopped.write_edited_copy("broker-1.toml", from, to);
        assert_error(case, &stopped.run_failing_broker(&file), 2, &file, lines);
        assert!(fingerprint(&stopped.path("broker-1")) == before, "{case}: the data were touched");
    }
    let nowhere = stopped.path("nowhere.toml");
    let lines = [
        start,
        "  because: cannot read the broker's configuration FILE",
        "  because: No such file or directory",
    ];
    assert_error(
        "a configuration that is not there",
        &stopped.run_failing_broker(&nowhere),
        2,
        &nowhere,
        &lines,
    );

    let config = stopped.path("broker-1.toml");
    let mut command = sequor();
    let output = command.env("SEQUOR_MTU", "big").args(["serve", "--config"]).arg(&config).output().unwrap();
    let line = "  because: SEQUOR_MTU=big in the environment: the value is not a number of bytes below 65536";
    assert_error("a variable of the wrong type", &output, 2, &config, &[start, line]);
    for (set, line) in [
        ("mtu=big", "sequor: --set mtu: the value is not a number of bytes below 65536"),
        (
            "mut=1",
            "error: invalid value 'mut=1' for '--set <KEY=VALUE>': there is no key `mut`; the keys are data, ",
        ),
    ] {
        let output = sequor().args(["serve", "--set", set, "--config"]).arg(&config).output().unwrap();
        assert_error(set, &output, 2, &config, &[line]);
    }
    assert!(fingerprint(&stopped.path("broker-1")) == before);
}

/// A configuration that exceeds the size limit.
static LONG: std::sync::LazyLock<String> =
    std::sync::LazyLock::new(|| format!("{}\ndata = ", "#".repeat(1 << 20)));

#[test]
fn invalid_certificates_and_context_files_are_reported() {
    let stopped = StoppedCluster::new("127.0.0.1:9");
    let no_file = "  because: I/O error: No such file or directory";
    let cases: [(&str, &str, &str, &[&str]); 3] = [
        (
            "an authority that is not there",
            "ca-peers.pem",
            "nowhere.pem",
            &[
                "sequor: the broker configured in FILE failed",
                "  because: cannot read the peer CA from ",
                no_file,
            ],
        ),
        (
            "a key of another certificate",
            "broker-1.key",
            "ca-peers.key",
            &[
                "sequor: the broker configured in FILE failed",
                "  because: the certificates cannot be used: `tls.cert` and `tls.key`",
            ],
        ),
        (
            "a certificate of somebody else",
            "broker-1.pem",
            "client.pem",
            &[
                "sequor: the broker configured in FILE failed",
                "  because: `data` and `tls.cert` do not match: the data directory belongs to broker 1 of",
            ],
        ),
    ];
    for (case, from, to, lines) in cases {
        let file = stopped.write_edited_copy("broker-1.toml", from, to);
        assert_error(case, &stopped.run_failing_broker(&file), 1, &file, lines);
    }

    let not_valid = "sequor: FILE is not a valid context file";
    let cases: [(&str, &str, &str, i32, &[&str]); 6] = [
        ("a misspelt key", "\ncluster =", "\nkluster =", 2, &[not_valid, "missing field `cluster`"]),
        (
            "a text for a number",
            "id = 1",
            "id = \"one\"",
            2,
            &[
                not_valid,
                "  because: TOML parse error at line 6, column 6",
                "invalid type: string \"one\", expected u64",
            ],
        ),
        ("no brokers", "[[brokers]]", "[[borkers]]", 2, &[not_valid, "missing field `brokers`"]),
        (
            "an id of no cluster",
            "cluster = \"",
            "cluster = \"zz",
            2,
            &["sequor: invalid cluster id in the context file FILE: cluster = \"zz"],
        ),
        (
            "an authority that is not there",
            "ca-peers.pem",
            "nowhere.pem",
            1,
            &[
                "sequor: cannot set up TLS",
                "  because: cannot read the CA certificate of the brokers from ",
                no_file,
            ],
        ),
        (
            "a key of another certificate",
            "client.key",
            "ca-peers.key",
            1,
            &[
                "sequor: cannot set up TLS",
                "  because: the client's certificate and key (tls.cert, tls.key) cannot be used",
            ],
        ),
    ];

    for (case, from, to, exit, lines) in cases {
        let file = stopped.write_edited_copy("context.toml", from, to);
        let output =
            sequor().args(["--request-timeout", "200ms", "status", "--context"]).arg(&file).output().unwrap();
        assert_error(case, &output, exit, &file, lines);
    }
}

#[test]
fn port_in_use_is_reported() {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let stopped = StoppedCluster::new(&address);
    let config = stopped.path("broker-1.toml");
    let lines = [
        "sequor: the broker configured in FILE failed",
        &format!("  because: cannot listen on {address}"),
        "  because: Address already in use",
    ];
    assert_error("a port that is taken", &stopped.run_failing_broker(&config), 1, &config, &lines);
}

/// Mounts a small disk for a broker in a private mount namespace, and fills it. Kills and restarts the broker while the
/// disk is full. Then enlarges the disk, continues with the same broker, and reads the whole log. The last line of
/// output has the exit codes.
const FULL_DISK: &str = r#"
set -u
exec 3<&0
mount -t tmpfs -o size=33m none made/broker-1 && cp -r kept/. made/broker-1 || exit 77
serve() { exec "$SEQUOR" serve --die-with-stdin --config made/broker-1.toml --set segment_bytes=8388608 <&3; }
remote() { "$SEQUOR" --context made/context.toml "$@"; }
serve 2> first.log & broker=$!
remote --request-timeout 5s append --producer p lines > /dev/null 2> append.log; append=$?
remote status > status.log 2>&1
kill -9 $broker; wait $broker
serve 2> second.log & broker=$!
until grep -q "cannot grow" second.log || [ ${looks:=0} -ge 600 ]; do looks=$((looks + 1)); sleep 0.1; done
remote --request-timeout 2s append --producer p lines > /dev/null 2> killed.log; killed=$?
mount -o remount,size=200m none made/broker-1
remote append --producer p lines > /dev/null 2> again.log; again=$?
remote tail --from 0 > read 2> tail.log; tail=$?
remote status >> status.log 2>&1
kill $broker; wait $broker; second=$?
echo append $append, after a kill $killed, with room $again, tail $tail, serve $second
"#;
/// The exit code of the script if mounting is not permitted.
const MAY_NOT_MOUNT: i32 = 77;

#[test]
fn full_disk_rejects_writes_until_space_is_freed_and_loses_nothing() {
    let stopped = StoppedCluster::new(&free_listen_addresses(1));
    let dir = stopped.dir.path();
    let copied = Command::new("cp").args(["-r", "made/broker-1", "kept"]).current_dir(dir).status().unwrap();
    assert!(copied.success());

    let lines: String = (0..20_000).map(|n| format!("{n:01000}\n")).collect();
    fs::write(dir.join("lines"), &lines).unwrap();
    let mut shell = Command::new("unshare");
    shell.args(["--map-root-user", "--mount", "sh", "-c", FULL_DISK]).current_dir(dir);
    shell.env("SEQUOR", env!("CARGO_BIN_EXE_sequor")).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut shell = shell.stdin(Stdio::piped()).spawn().unwrap();

    // The brokers run for as long as this stdin stays open.
    let _stdin = shell.stdin.take();
    let output = shell.wait_with_output().unwrap();
    let log = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    if exit_code_of(&output) == MAY_NOT_MOUNT || stderr_of(&output).starts_with("unshare: ") {
        return mark_skipped(&format!("mounting a small disk is not permitted here: {}", stderr_of(&output)));
    }

    let codes = String::from_utf8_lossy(&output.stdout).into_owned();
    let names = ["first.log", "append.log", "second.log", "killed.log", "again.log", "status.log"];
    let logs = names.map(|name| format!("{name}:\n{}", log(name))).join("\n") + &stderr_of(&output);
    assert_eq!(codes.trim(), "append 4, after a kill 4, with room 0, tail 0, serve 0", "{logs}");

    for (name, expected_text) in [
        ("first.log", "the log cannot grow: as the leader, this broker rejects writes; its disk is full"),
        (
            "append.log",
            "writes are rejected, because the log of a broker cannot grow by 8388608 bytes: its disk is full",
        ),
        ("second.log", "the log can grow again"),
    ] {
        assert!(log(name).contains(expected_text), "{expected_text} is not in {logs}");
    }

    let disks: Vec<_> = log("status.log")
        .lines()
        .filter_map(|line| line.split_whitespace().last().map(str::to_owned))
        .collect();
    assert_eq!(disks, ["resources", "full", "resources", "ok"], "{logs}");
    assert!(log("read") == lines, "every line once, in its order: {logs}");
}

/// Appends one line and reads the log back, to assert that the cluster serves and has every line so far.
fn assert_served_after(case: &str, cluster: &Cluster, lines: &mut Vec<String>) {
    lines.push(format!("after {case}"));
    let path = cluster.path("good.txt");
    fs::write(&path, lines.join("\n") + "\n").unwrap();
    cluster.run_ok(&["append", "--producer", "good", path.to_str().unwrap()]);
    let read = cluster.run_ok(&["tail", "--from", "0", "-o", "json"]);
    assert_eq!(String::from_utf8(read).unwrap().lines().count(), lines.len(), "after {case}");
}

#[test]
fn invalid_commands_fail_clearly_and_the_cluster_keeps_serving() {
    let mut cluster = Cluster::start();
    let mut lines = Vec::new();
    assert_served_after("nothing", &cluster, &mut lines);
    let long = cluster.path("long.txt");
    fs::write(&long, "x".repeat(2 << 20) + "\n").unwrap();
    let long = long.to_str().unwrap().to_owned();
    let name = "n".repeat(256);
    let cases: [(&str, &[&str], i32, &str); 6] = [
        (
            "a line over its limit",
            &["append", "--producer", "bad", &long],
            1,
            "sequor: line 1 of the input, which starts at byte 0, is longer than 1113984 bytes, the limit for one batch",
        ),
        (
            "an offset out of range",
            &["tail", "--from", "1000"],
            3,
            "sequor: the log has no offset 1000: it starts at offset 0, and its end offset is 2",
        ),
        (
            "a name over its limit",
            &["append", "--producer", &name, &long],
            2,
            "for '--producer <NAME>': must be 1 to 255 bytes long, but is 256",
        ),
        ("a name without a letter", &["append", "--producer", "", &long], 2, "for '--producer <NAME>': "),
        ("a file that is not there", &["append", "--producer", "bad", "/nowhere"], 1, "/nowhere"),
        ("an offset that is none", &["tail", "--from", "middle"], 2, "'middle' for '--from <OFFSET>'"),
    ];
    for (case, args, exit, expected) in cases {
        let output = cluster.run(args);
        assert_error_contains(case, &output, exit, expected);
        assert_served_after(case, &cluster, &mut lines);
    }

    // Valid certificates, but the id of another cluster.
    let text = fs::read_to_string(cluster.path("made/context.toml")).unwrap();
    let id = text.split('"').nth(1).unwrap().to_owned();
    let other = "0123456789abcdef0123456789abcdef";
    let context = cluster.path("made/other.toml");
    fs::write(&context, text.replace(&id, other)).unwrap();
    let output = sequor()
        .args(["--request-timeout", "10min", "append", "--producer", "bad", &long, "--context"])
        .arg(&context)
        .output();
    let expected = format!(
        "the client expects cluster {other}, but this broker belongs to cluster {id}: use the context file of \
         this cluster"
    );
    assert_error_contains("the id of another cluster", &output.unwrap(), 4, &expected);
    assert_served_after("the id of another cluster", &cluster, &mut lines);

    // The certificate of another cluster's client.
    let stopped = StoppedCluster::new("127.0.0.1:9");
    for file in ["client.pem", "client.key"] {
        fs::copy(stopped.path(file), cluster.path("made").join(format!("other-{file}"))).unwrap();
    }
    fs::write(&context, text.replace("client.", "other-client.")).unwrap();
    let output = sequor()
        .args(["--request-timeout", "10min", "append", "--producer", "bad", &long, "--context"])
        .arg(&context)
        .output();
    let expected = "other-client.pem: it is signed by an unknown CA";
    assert_error_contains("another cluster's certificate", &output.unwrap(), 4, expected);
    assert_served_after("another cluster's certificate", &cluster, &mut lines);

    let leader = cluster.wait_for_leader();
    let others: Vec<_> = (0..3).filter(|broker| *broker != leader).collect();
    others.iter().for_each(|broker| cluster.kill(*broker));
    let short = cluster.path("short.txt");
    fs::write(&short, "short\n").unwrap();
    let started = Instant::now();
    let output =
        cluster.run(&["--request-timeout", "2s", "append", "--producer", "bad", short.to_str().unwrap()]);
    assert_error_contains("no majority", &output, 4, "timed out");
    assert!(started.elapsed() < WAIT_TIMEOUT / 2, "the command ended at its timeout");
    others.iter().for_each(|broker| cluster.launch(*broker));
    assert_served_after("no majority", &cluster, &mut lines);
}

#[test]
fn programs_that_cannot_be_executed_are_diagnosed() {
    let dir = tempfile::tempdir().unwrap();
    // A program whose loader is missing.
    let mut foreign = fs::read("/bin/true").unwrap();
    let loader = foreign.windows(4).position(|bytes| bytes == b"/ld-").expect("it has a loader");
    foreign[loader + 1] = b'x';

    let cases: [(&str, Option<&[u8]>, &str); 5] = [
        (
            "a program for another system",
            Some(&foreign),
            "the file exists, but its dynamic loader does not: it was built for another system",
        ),
        (
            "a script from Windows",
            Some(b"#!/bin/sh\r\ntrue\r\n"),
            "it has Windows (CRLF) line endings: save it with LF line endings",
        ),
        (
            "a script for a shell that is missing",
            Some(b"#! /nowhere/zsh -e\n"),
            "its interpreter /nowhere/zsh does not exist",
        ),
        ("a program that is missing", None, "No such file or directory (os error 2)"),
        ("a folder", Some(b""), "Permission denied (os error 13)"),
    ];

    for (case, text, because) in cases {
        let program = dir.path().join(case);
        match text {
            Some(b"") => fs::create_dir(&program).unwrap(),
            Some(text) => {
                fs::write(&program, text).unwrap();
                fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
            }
            None => {}
        }

        let parent = std::process::id().to_string();
        let output = sequor().args(["watchdog", &parent, "--exec", "--"]).arg(&program).output().unwrap();
        let expected = format!("sequor: cannot start {}\n  because: {because}\n", program.display());
        assert_eq!(stderr_of(&output), expected, "{case}");
        assert_eq!(
            exit_code_of(&output),
            if because.starts_with("Permission") { 126 } else { 127 },
            "{case}"
        );
    }
}

/// Asserts the exit code, and that stderr contains `expected_text`.
fn assert_error_contains(case: &str, output: &Output, exit: i32, expected_text: &str) {
    assert_eq!(exit_code_of(output), exit, "{case}: {}", stderr_of(output));
    assert!(
        stderr_of(output).contains(expected_text),
        "{case}: {expected_text} is not in {}",
        stderr_of(output)
    );
}
