//! `sequor producer` against a cluster of processes: list, show, abort sequence numbers, and retire.

use std::{
    io::Write as _,
    process::{Output, Stdio},
};

use serde_json::{Value, json};

use crate::cluster::{Cluster, append_process};

/// Appends with a named producer. Returns the exit code and stderr.
fn append(cluster: &Cluster, producer: &str, input: &str) -> (Option<i32>, String) {
    let (code, _, stderr) = append_process::append(cluster, &["--producer", producer], input.as_bytes());
    (Some(code), stderr)
}

fn run_json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.run_ok(args)).unwrap()
}

fn run_text(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run_ok(args)).unwrap()
}

/// Returns the exit code and stderr of a finished process.
fn code_and_stderr(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn producers_are_listed_and_shown() {
    let cluster = Cluster::start_single();
    assert_eq!(run_text(&cluster, &["producer", "list", "-o", "json"]), "", "no producer, no line");
    for (name, input) in [("b", "1\n2\n"), ("a", "1\n"), ("c\u{1b}[31m", "1\n")] {
        assert_eq!(append(&cluster, name, input).0, Some(0));
    }

    let listed = run_text(&cluster, &["producer", "list", "-o", "json"]);
    let listed: Vec<Value> = listed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let names: Vec<_> = listed.iter().map(|producer| producer["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["a", "b", "c\u{1b}[31m"]);
    assert_eq!(
        listed[1],
        json!({"name": "b", "id": 1, "epoch": 1, "next_sequence": 2, "aborted": 0, "retired": false})
    );

    let table = run_text(&cluster, &["producer", "list", "--after", "a"]);
    assert_eq!(table.lines().count(), 3, "{table}");
    assert!(!table.contains('\u{1b}'), "a name cannot inject terminal escape sequences: {table}");
    let info = run_json(&cluster, &["producer", "show", "b", "-o", "json"]);
    assert_eq!((&info["next_sequence"], &info["batches"][0]["records"]), (&json!(2), &json!(2)));

    cluster.run_ok(&["producer", "annotate", "b", "ask the billing team"]);
    assert_eq!(run_json(&cluster, &["producer", "show", "b", "-o", "json"])["note"], "ask the billing team");
    let (_, stderr) = code_and_stderr(&cluster.run(&["producer", "annotate", "b", &"x".repeat(1025)]));
    assert!(stderr.contains("producer note is 1025 bytes, but the limit is 1024"), "{stderr}");
    let (_, stderr) = code_and_stderr(&cluster.run(&["producer", "list"]));
    assert!(stderr.contains("counts sequence numbers, not records"), "{stderr}");
    let (code, stderr) = code_and_stderr(&cluster.run(&["producer", "show", "nobody"]));
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("nobody"), "{stderr}");
}

#[test]
fn aborted_sequence_number_is_never_written() {
    let cluster = Cluster::start_single();
    assert_eq!(append(&cluster, "p", "1\n2\n").0, Some(0));
    let resolve = |number: &str, abort_flags: &[&str]| {
        run_json(&cluster, &[&["producer", "resolve", "p", number, "-o", "json"], abort_flags].concat())
    };
    assert_eq!(resolve("1", &[]), json!({"sequence": 1, "outcome": "committed", "offset": 1, "epoch": 1}));
    assert_eq!(
        resolve("3", &[]),
        json!({"sequence": 3, "outcome": "unwritten", "offset": null, "epoch": null})
    );
    assert_eq!(
        resolve("3", &["--abort", "--yes"]),
        json!({"sequence": 3, "outcome": "aborted", "offset": null, "epoch": null})
    );
    assert_eq!(
        resolve("2", &["--abort", "--yes"]),
        json!({"sequence": 2, "outcome": "aborted", "offset": null, "epoch": null})
    );
    assert_eq!(run_text(&cluster, &["producer", "resolve", "p", "1"]), "committed at offset 1 by epoch 1\n");

    let (code, stderr) = append(&cluster, "p", "1\n2\n3\n4\n5\n");
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("lines 3 to 4 can never be written"), "{stderr}");
    assert_eq!(run_json(&cluster, &["producer", "show", "p", "-o", "json"])["aborted"], json!([[2, 4]]));
}

#[test]
fn retired_name_is_closed_permanently() {
    let cluster = Cluster::start_single();
    assert_eq!(append(&cluster, "p", "1\n2\n").0, Some(0));
    let (code, stderr) = code_and_stderr(&cluster.run(&["producer", "retire", "p"]));
    assert_eq!(code, Some(2), "not without --yes: {stderr}");
    assert!(stderr.contains("permanently prevents opening it") && stderr.contains("--yes"), "{stderr}");

    let (_, stderr) = code_and_stderr(&cluster.run(&["producer", "retire", "p", "--delete"]));
    assert!(
        stderr.contains("discards its deduplication state") && stderr.contains("every record again"),
        "{stderr}"
    );

    let printed = run_text(&cluster, &["producer", "retire", "p", "--yes"]);
    assert_eq!(printed, "p is retired: 2 sequence numbers used, and none will follow\n");
    assert_eq!(run_text(&cluster, &["producer", "retire", "p", "--yes"]), printed, "retiring is idempotent");
    let (code, stderr) = append(&cluster, "p", "1\n2\n3\n");
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("retired"), "{stderr}");

    let (code, stderr) = append(&cluster, "p", "");
    assert_eq!(code, Some(3), "{stderr}");
    assert!(stderr.contains("retired"), "the retirement is reported before the input mismatch: {stderr}");
    assert_eq!(cluster.run_ok(&["tail"]), b"1\n2\n", "its records stay");
    assert_eq!(run_json(&cluster, &["producer", "show", "p", "-o", "json"])["retired"], json!(true));
}

/// Appends one line, runs the command `meanwhile`, and appends two more. Returns the exit code and stderr.
fn append_around_command(cluster: &Cluster, args: &[&str], meanwhile: &[&str]) -> (Option<i32>, String) {
    let mut command = cluster.command(&["append"]);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let end = cluster.status().iter().filter_map(|row| row["end_offset"].as_u64()).max().unwrap();
    stdin.write_all(b"a1\n").unwrap();
    cluster.wait_for_offset(end + 1);
    cluster.run_ok(meanwhile);
    stdin.write_all(b"a2\na3\n").unwrap();
    drop(stdin);
    code_and_stderr(&child.wait_with_output().unwrap())
}

#[test]
fn append_aborted_or_retired_midway_advises_against_rerunning() {
    let cluster = Cluster::start_single();
    for (args, meanwhile) in [
        (&["--continue", "--producer", "p"], &["producer", "resolve", "p", "2", "--abort", "--yes"][..]),
        (&["--verify", "--producer", "q"], &["producer", "resolve", "q", "2", "--abort", "--yes"]),
        (&["--continue", "--producer", "r"], &["producer", "retire", "r", "--yes"]),
    ] {
        let (code, stderr) = append_around_command(&cluster, args, meanwhile);
        assert_eq!(code, Some(3), "{stderr}");
        assert!(
            stderr.contains("only the first 1 ") && stderr.contains("do not run the same command again"),
            "{stderr}"
        );
    }
}
