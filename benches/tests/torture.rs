//! Small runs of `sequor-lab torture` and `sequor-lab bench failover`, with a few kills and a few thousand records.
//! Also runs the checker on tampered histories.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

use serde_json::{Value, json};

use crate::process_helpers::lab_command;

/// Returns a `torture` command with JSON output and a fixed seed.
fn torture_command(args: &[&str]) -> Command {
    let mut command = lab_command();
    command.args(["torture", "-o", "json", "--seed", "7"]).args(args);
    command
}

fn parse_report(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

fn check_history(history: &Path) -> (Output, Value) {
    let output = lab_command().args(["torture", "-o", "json", "--check"]).arg(history).output().unwrap();
    let report = parse_report(&output);
    (output, report)
}

/// Returns a history in which `tamper` has changed or removed lines.
fn tampered_history(lines: &[Value], tamper: impl Fn(&Value) -> Option<Value>) -> String {
    lines.iter().filter_map(tamper).map(|line| line.to_string() + "\n").collect()
}

#[test]
fn small_run_passes_and_checker_detects_a_tampered_history() {
    let dir = tempfile::tempdir().unwrap();
    let history = dir.path().join("history.ndjson");
    let faults = "leader,cluster,pause,one-way,network";
    let mut command =
        torture_command(&["--kills", "2", "--records", "4000", "--faults", faults, "--history"]);
    let output = command.arg(&history).env("TMPDIR", dir.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let json_report = parse_report(&output);
    assert_eq!(
        (&json_report["holds"], &json_report["violations"]),
        (&json!(true), &json!(0)),
        "{json_report}"
    );
    assert!(json_report["faults"]["leader"].as_u64() >= Some(2), "{json_report}");
    let stats = &json_report["history"];
    assert!(
        stats["records"].as_u64() >= Some(4000) && stats["log_records"].as_u64() >= stats["records"].as_u64(),
        "{json_report}"
    );
    assert_eq!((&stats["logs"], &stats["incomparable"]), (&json!(3), &json!(0)), "{json_report}");
    assert_eq!(
        stats["read"].as_u64(),
        stats["log_records"].as_u64().map(|held| held * 2),
        "both readers read all: {json_report}"
    );
    if fs::read_to_string("/proc/self/status").is_ok_and(|status| status.contains("RssAnon:")) {
        let held =
            ["open_files", "threads", "memory_bytes"].map(|what| json_report["footprint"][what].as_u64());
        assert!(held.iter().all(|held| *held > Some(0)), "{json_report}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing else is left");

    let (checked, again) = check_history(&history);
    assert!(checked.status.success(), "{checked:?}");
    assert_eq!(again["history"], json_report["history"], "checking the file gives the same statistics");

    let lines: Vec<Value> = fs::read_to_string(&history)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let written = lines.iter().find(|line| line["event"] == "written").unwrap();
    let offset = &written["ranges"][0]["offset"];
    let tampered_path = dir.path().join("tampered.ndjson");
    let violations_in = |text: String| {
        fs::write(&tampered_path, text).unwrap();
        let (output, json_report) = check_history(&tampered_path);
        assert_eq!((output.status.code(), &json_report["holds"]), (Some(1), &json!(false)), "{json_report}");
        json_report["violation_messages"].to_string()
    };
    // Remove an acknowledged batch from all disks.
    let lost = violations_in(tampered_history(&lines, |line| {
        (line["event"] != "log_batch" || line["offset"] != *offset).then(|| line.clone())
    }));
    assert!(lost.contains("LOST: "), "{lost}");
    // Report a written batch as rejected.
    let rejected = violations_in(tampered_history(&lines, |line| {
        let rejected =
            json!({ "at_us": line["at_us"], "event": "rejected", "id": written["id"], "reason": "no" });
        Some(if line == written { rejected } else { line.clone() })
    }));
    assert!(rejected.contains("REJECTED BUT WRITTEN: "), "{rejected}");
    // Give one broker different content for a batch.
    let other = violations_in(tampered_history(&lines, |line| {
        let mut line = line.clone();
        if line["event"] == "log_batch" && line["broker"] == 2 && line["offset"] == *offset {
            line["digest"] = json!("0000000000000001");
        }
        Some(line)
    }));
    assert!(other.contains("LOGS DIFFER: "), "{other}");
}

#[test]
fn unavailable_fault_is_skipped_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = torture_command(&["--records", "200", "--faults", "sync,leader"]);
    let output = command.env("PATH", dir.path()).env("TMPDIR", dir.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let json_report = parse_report(&output);
    assert!(json_report["skipped"]["sync"].as_str().unwrap().contains("strace"), "{json_report}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left");
}

/// With this seed the first round has a fault, so each fault is injected at least once.
#[test]
fn privileged_faults_run_where_permitted() {
    // The runs mostly wait, so running them in parallel takes half the time.
    let runs = ["full", "sync"].map(|fault| {
        let mut command = lab_command();
        command.args(["torture", "-o", "json", "--seed", "2", "--seconds", "1", "--faults", fault]);
        (fault, command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    });
    for (fault, run) in runs {
        let output = run.wait_with_output().unwrap();
        if output.status.code() == Some(2) {
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(stderr.contains(fault) && stderr.contains("needs"), "{stderr}");
            sequor_test_support::mark_skipped(stderr.trim());
            continue;
        }

        assert!(output.status.success(), "{output:?}");
        let json_report = parse_report(&output);
        assert!(
            json_report["faults"][fault].as_u64() >= Some(1) && json_report["holds"] == true,
            "{json_report}"
        );
    }
}

#[test]
fn run_without_any_available_fault_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = torture_command(&["--faults", "sync"]);
    let output = command.env("PATH", dir.path()).env("TMPDIR", dir.path()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{stderr}");
    assert!(
        stderr
            .contains("none of the faults in --faults is available on this machine (`sync`: it needs strace"),
        "{stderr}"
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing was started");
}

#[test]
fn invalid_arguments_are_rejected() {
    for (args, expected) in [
        (&["--kills", "3", "--faults", "pause"][..], "add it to --faults"),
        (&["--faults", "leader,earthquake"], "the faults are leader, broker, "),
        (&["--brokers", "4"], "must be 3 or 5"),
        (&["--check", "/nonexistent", "--kills", "1"], "cannot be used with"),
    ] {
        let output = lab_command().arg("torture").args(args).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
    }

    let missing = lab_command().args(["torture", "--check", "/nonexistent"]).output().unwrap();
    assert_eq!(missing.status.code(), Some(1), "{missing:?}");
}

#[test]
fn failover_time_is_measured() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = lab_command();
    command.args(["bench", "failover", "--kills", "2", "-o", "json"]).env("TMPDIR", dir.path());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let json_report = parse_report(&output);
    let each: Vec<_> =
        json_report["each_ms"].as_array().unwrap().iter().map(|ms| ms.as_f64().unwrap()).collect();
    let longest = each.iter().copied().fold(0.0, f64::max);
    assert_eq!(each.len(), 2);

    // The followers wait at least one election timeout, counted from the last heartbeat.
    assert!(each.iter().all(|ms| *ms > 50.0), "{json_report}");
    assert!((json_report["max_ms"].as_f64().unwrap() - longest).abs() <= longest / 500.0, "{json_report}");
    assert!(json_report["batches"].as_u64() >= Some(200), "{json_report}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left");
}
