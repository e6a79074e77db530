//! `append` and `tail` without faults: `tail` returns what `append` was given, and both reject invalid input.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::{Child, Stdio},
    time::{Duration, SystemTime},
};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::{
    Cluster,
    append_process::{AppendProcess, Input, append, assert_log_is},
    run_suggested_line, send_signal, sequor, shell_exit_code, wait_for,
};

fn json_lines(text: &[u8]) -> Vec<Value> {
    text.split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

#[test]
fn every_input_comes_back_byte_for_byte() {
    let cluster = Cluster::start_single();
    let inputs: [&[u8]; 8] = [
        b"",
        b"\n",
        b"a\nb\n",
        b"\n\n\n",
        b"crlf\r\n\r\n",
        b"\0\xff\xfe\n\xc3(\n",
        b"a\n\nno newline",
        &[&[b'x'; 900_000][..], b"\n", &[b'y'; 900_000]].concat(),
    ];

    let mut start = 0;
    for (number, input) in inputs.iter().enumerate() {
        let (code, _, stderr) = append(
            &cluster,
            &["--producer", &format!("input/{number}"), "--batch", "2", "--partial-line", "accept"],
            input,
        );
        assert_eq!(code, 0, "{stderr}");
        let tailed = cluster.run_ok(&["tail", "--from", &start.to_string(), "-o", "raw"]);
        assert!(tailed == *input, "input {number} came back as {} bytes, not {}", tailed.len(), input.len());
        start += input.split_inclusive(|byte| *byte == b'\n').count();
    }
}

#[test]
fn second_run_resumes_and_a_different_input_is_rejected() {
    let cluster = Cluster::start_single();
    let run = |producer: &str, input: &str| {
        append(
            &cluster,
            &["--producer", producer, "-o", "json", "--partial-line", "accept"],
            input.as_bytes(),
        )
    };

    let (code, printed, stderr) = run("p", "a\nb\nc\n");
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("0 lines were already there"), "{stderr}");
    let batches = json_lines(printed.as_bytes());
    assert_eq!(batches.iter().map(|batch| batch["records"].as_u64().unwrap()).sum::<u64>(), 3);
    assert_eq!(batches[0]["first_offset"], 0);
    assert_eq!(batches.last().unwrap()["last_offset"], 2);
    assert!(batches.iter().all(|batch| batch["duplicate"] == false));

    let (code, printed, stderr) = run("p", "a\nb\nc\nd\ne");
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("3 lines were already there"), "{stderr}");
    assert_eq!(json_lines(printed.as_bytes())[0]["first_offset"], 3);

    for (input, words) in [
        ("a\nb\nc\nd\nE", ["line 5", "sequence 4"]),
        ("a\nb\nc\nd\nef\n", ["line 5", "offset 4"]),
        ("a\nb\n", ["ends after 2 lines", "has written 5"]),
    ] {
        let (code, printed, stderr) = run("p", input);
        assert_eq!(code, 3, "{stderr}");
        assert_eq!(printed, "");
        assert!(words.iter().all(|word| stderr.contains(word)), "{words:?} are not in: {stderr}");
    }
    assert_eq!(run("another", "a\nb\n").0, 0, "another producer has its own sequence numbers");
    assert_log_is(&cluster, b"a\nb\nc\nd\ne\na\nb\n");
}

#[test]
fn tail_starts_and_ends_at_the_requested_offsets() {
    let cluster = Cluster::start_single();
    let lines: String = (0..100).map(|number| format!("{number}\n")).collect();
    assert_eq!(append(&cluster, &["--producer", "p", "--batch", "7"], lines.as_bytes()).0, 0);
    let tail = |args: &[&str]| String::from_utf8(cluster.run_ok(&[&["tail"], args].concat())).unwrap();
    assert_eq!(tail(&[]), "90\n91\n92\n93\n94\n95\n96\n97\n98\n99\n", "the newest ten");
    for newest in [&["-n", "3"][..], &["-3"], &["-n3"], &["--count", "3"], &["--from", "-3"], &["--from=-3"]]
    {
        assert_eq!(tail(newest), "97\n98\n99\n", "{newest:?}");
    }
    assert_eq!(tail(&["-n", "1000"]).len(), lines.len(), "more than there are");
    assert_eq!(tail(&["--from", "0"]), lines);
    assert_eq!(tail(&["--from", "98"]), "98\n99\n");
    assert_eq!(tail(&["--from", "42", "-n", "2"]), "42\n43\n");
    assert_eq!(tail(&["--from", "-2", "-1"]), "98\n");
    assert_eq!(tail(&["--from", "-1000", "-n", "1"]), "0\n");
    for nothing in [&["-n", "0"][..], &["--from", "end"], &["--from", "100"], &["--from", "12", "-n", "0"]] {
        assert_eq!(tail(nothing), "", "{nothing:?}");
    }

    for args in [&["tail", "--from", "101"][..], &["tail", "--from", "101", "-f"]] {
        let output = cluster.run(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!((output.status.code(), output.stdout), (Some(3), vec![]), "{stderr}");
        assert!(
            stderr.contains("no offset 101: it starts at offset 0, and its end offset is 100"),
            "{stderr}"
        );
    }

    let printed = json_lines(&cluster.run_ok(&["tail", "--from", "42", "-n", "1", "-o", "json"]));
    let timestamp = printed[0]["timestamp"].as_i64().unwrap();
    assert!(timestamp > 1_700_000_000_000, "milliseconds since 1970");
    let expected = json!({ "offset": 42, "producer": "p", "sequence": 42, "timestamp": timestamp, "key": null,
                           "value": "42" });
    assert_eq!(printed, [expected]);
}

#[test]
fn tail_filters_by_producer_and_key_prefix() {
    let cluster = Cluster::start_single();
    for (name, lines) in [("p", "a=1\nb=2\na=3\n"), ("q", "a=4\nb=5\n"), ("p", "a=1\nb=2\na=3\na=6\n")] {
        let appended = append(&cluster, &["--producer", name, "--key-separator", "="], lines.as_bytes());
        assert_eq!(appended.0, 0, "{}", appended.2);
    }

    let tail = |args: &[&str]| {
        String::from_utf8(cluster.run_ok(&[&["tail", "--from", "0"], args].concat()))
            .unwrap()
            .replace('\n', " ")
    };
    assert_eq!(tail(&["--producer", "p"]), "1 2 3 6 ");
    assert_eq!(tail(&["--key", "a"]), "1 3 4 6 ");
    assert_eq!(tail(&["--key", "a", "--producer", "p", "-n", "2"]), "1 3 ");
    assert_eq!(tail(&["--producer", "q", "--key", "c"]), "");
    assert_eq!(cluster.run_ok(&["tail", "--key", "a", "--from", "-4"]), b"1\n3\n4\n6\n");

    let unknown = cluster.run(&["tail", "--producer", "nobody"]);
    let message = String::from_utf8_lossy(&unknown.stderr);
    assert_eq!(unknown.status.code(), Some(3), "{message}");
    assert!(message.contains("there is no producer \"nobody\""), "{message}");
}

#[test]
fn tail_starts_at_a_timestamp() {
    let cluster = Cluster::start_single();
    assert_eq!(append(&cluster, &["--producer", "p"], b"before\n").0, 0);

    // Wait for a timestamp that is later than the first record, and not later than the next ones.
    let moment = SystemTime::now() + Duration::from_millis(2);
    wait_for("the moment", || (SystemTime::now() > moment).then_some(()));
    assert_eq!(append(&cluster, &["--producer", "p"], b"before\nafter\nlast\n").0, 0);

    let tail =
        |args: &[&str]| String::from_utf8(cluster.run_ok(&[&["tail", "--since"], args].concat())).unwrap();
    let moment = humantime::format_rfc3339_millis(moment).to_string();
    assert_eq!(tail(&[&moment]), "after\nlast\n");
    assert_eq!(tail(&[&moment, "-n", "1"]), "after\n");
    assert_eq!(tail(&[&moment, "-f", "-1"]), "after\n");
    assert_eq!(json_lines(tail(&[&moment, "-o", "json"]).as_bytes())[0]["offset"], 1);
    assert_eq!(tail(&["1h"]), "before\nafter\nlast\n");
    assert_eq!(tail(&["2099-01-01T00:00:00Z"]), "");
}

#[test]
fn tail_follow_prints_new_records() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let mut tail =
        cluster.command(&["tail", "-f", "--from", "0", "-n", "2"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    assert_eq!(append(&cluster, &["--producer", "p"], b"first\n").0, 0);
    assert_eq!(lines.next().unwrap().unwrap(), "first", "it is printed before the second one exists");
    assert_eq!(append(&cluster, &["--producer", "p"], b"first\nsecond\n").0, 0);
    assert_eq!(lines.next().unwrap().unwrap(), "second");
    assert!(tail.wait().unwrap().success());
}

#[test]
fn records_of_several_inputs_stay_separate_without_trailing_newlines() {
    let cluster = Cluster::start_single();
    for input in [&br#"{"id":1}"#[..], br#"{"id":2}"#] {
        assert_eq!(append(&cluster, &[], input).0, 0);
    }
    assert_eq!(cluster.run_ok(&["tail"]), b"{\"id\":1}\n{\"id\":2}\n");
    assert_eq!(
        cluster.run_ok(&["tail", "-o", "raw"]),
        b"{\"id\":1}\n{\"id\":2}",
        "the last one as it was given"
    );

    // A line-based reader gets the newest record before the next one exists.
    let command = cluster.command(&["tail", "-f", "-1"]).stdout(Stdio::piped()).spawn();
    let mut tail = KillOnDrop(command.unwrap());
    let mut line = String::new();
    BufReader::new(tail.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "{\"id\":2}\n");
}

#[test]
fn closed_stdout_pipe_is_not_an_error() {
    let cluster = Cluster::start_single();
    let lines: String = (0..50_000).map(|number| format!("line {number}\n")).collect();
    assert_eq!(append(&cluster, &["--producer", "p", "--batch", "1000"], lines.as_bytes()).0, 0);

    let mut tail = cluster
        .command(&["tail", "--from", "0"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut first = String::new();
    BufReader::new(tail.stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert_eq!(first, "line 0\n");
    let output = tail.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), vec![]), "quiet, and with code 0");
}

#[test]
fn idle_tail_exits_when_its_stdout_is_closed() {
    let cluster = Cluster::start_single();
    assert_eq!(append(&cluster, &["--producer", "p"], b"first\n").0, 0);
    let mut tail = KillOnDrop(
        cluster.command(&["tail", "-f"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap(),
    );
    let mut line = String::new();
    BufReader::new(tail.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "first\n");

    // The pipe is closed now, and nothing more is appended.
    let status = wait_for("tail to exit", || tail.0.try_wait().unwrap());
    let mut stderr = String::new();
    tail.0.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!((status.code(), &*stderr), (Some(0), ""), "quiet, and with code 0");
}

/// A child process that is killed when dropped.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ended = self.0.kill();
        let _ended = self.0.wait();
    }
}

#[test]
fn append_writes_all_lines_even_if_its_stdout_is_closed() {
    let cluster = Cluster::start_single();
    cluster.wait_for_leader();
    let mut child = cluster
        .command(&["append", "--producer", "p", "--batch", "1", "-o", "json"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());

    let lines: String = (0..1000).map(|number| format!("line {number}\n")).collect();
    child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert!(stderr.contains("appended 1000 "), "{stderr}");
    assert_log_is(&cluster, lines.as_bytes());
}

#[test]
fn opening_a_producer_fences_the_previous_writer() {
    let cluster = Cluster::start_single();
    let input = Input::new(b"a\nb\nc\nd\n".to_vec());
    let mut first = AppendProcess::start(&cluster, "p", 1, &input);
    first.feed(2);
    first.wait_for_offset(2);
    let (code, _, stderr) = append(&cluster, &["--producer", "p"], b"a\nb\nc\n");
    assert_eq!(code, 0, "{stderr}");
    let stderr = first.expect_failure(3);
    assert!(stderr.contains("fenced"), "{stderr}");
    assert_log_is(&cluster, b"a\nb\nc\n");
}

#[test]
fn broker_transfers_leadership_and_exits_cleanly_on_sigterm() {
    let mut cluster = Cluster::start();
    let leader = cluster.wait_for_leader();
    assert_eq!(append(&cluster, &["--producer", "p"], b"a\n").0, 0);

    let mut child = cluster.take_process(leader);
    send_signal(&child, Signal::TERM);
    let status = wait_for("the broker to exit", || child.try_wait().unwrap());
    assert_eq!(status.code(), Some(0), "{}", cluster.broker_log_tails());
    assert_ne!(cluster.wait_for_leader(), leader);
    assert_eq!(append(&cluster, &["--producer", "p"], b"a\nb\n").0, 0);
    assert_log_is(&cluster, b"a\nb\n");
}

#[test]
fn quickstart_verifies_exactly_once() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("lines");
    let lines: String = (0..5_000).map(|number| format!("line {number}\n")).collect();
    fs::write(&file, lines).unwrap();
    let kept = dir.path().join("it's kept");
    let mut command = sequor();
    // `SEQUOR_LISTEN` is meant for the user's own broker, and must not affect the quickstart.
    command.env("SEQUOR_LISTEN", "127.0.0.1:1");
    let output = command.args(["quickstart", "--keep"]).arg(&kept).arg(&file).output().unwrap();
    let message = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{message}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(message.lines().last().unwrap().starts_with("exactly once"), "{message}");
    assert_eq!(message.contains("those of a debug build"), cfg!(debug_assertions), "{message}");
    assert!(kept.join("context.toml").exists(), "it was asked to keep the cluster");
    let command = message
        .lines()
        .find(|line| line.contains("append --topic"))
        .expect("the output has a command to paste");
    assert_eq!(
        run_suggested_line(command).status.code(),
        Some(4),
        "the cluster is found, and does not run: {command}"
    );

    let short = dir.path().join("short");
    fs::write(&short, "a\nb\n").unwrap();
    let output = sequor().arg("quickstart").arg(&short).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(!String::from_utf8_lossy(&output.stdout).contains("exactly once"));
}

#[test]
fn quickstart_runs_to_the_end_even_if_its_stdout_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = sequor()
        .args(["quickstart", "--keep"])
        .arg(dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), vec![]));
    let dump = sequor().args(["wal", "dump", "--values"]).arg(dir.path().join("broker-1")).output().unwrap();
    assert!(String::from_utf8_lossy(&dump.stdout).contains("10FFFD;"), "the log has the file's last line");
}

#[test]
fn interrupted_quickstart_leaves_no_files() {
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)] {
        let dir = tempfile::tempdir().unwrap();
        let mut child = sequor()
            .arg("quickstart")
            .env("TMPDIR", dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let message = lines.find(|line| line.as_ref().unwrap().contains("is the leader"));
        assert!(message.is_some(), "the quickstart is running");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the cluster is created in TMPDIR");

        send_signal(&child, signal);
        let output = child.wait_with_output().unwrap();
        assert_eq!(shell_exit_code(output.status), Some(code), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{signal:?} leaves nothing");
    }
}
