//! Tests `sequor-lab growth` with tiny loads.

use std::{env, fs, path::Path, process::Command};

use sequor_test_support::{mark_skipped, require_program};
use serde_json::Value;

use crate::process_helpers::lab_command;

/// Returns the directory with the programs of this build.
fn programs_dir() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_sequor-lab")).parent().unwrap()
}

#[test]
fn growth_measures_every_row_and_deletes_its_files() {
    let help = std::process::Command::new(programs_dir().join("sequor")).args(["help", "gateway"]).output();
    if !help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--listen")) {
        return mark_skipped("`sequor` is not built with its gateway: run `cargo test --workspace`");
    }
    require_program("etcd");

    let temporary = tempfile::tempdir().unwrap();
    let output = lab_command()
        .args(["growth", "--short", "-o", "json"])
        .env("TMPDIR", temporary.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 16);

    for row in rows {
        let point = &row["points"][0];
        assert!(point["this_build"].as_f64().unwrap() > 0.0 || row["row"] == "idle-leases", "{row}");
        assert_eq!(point["etcd"].is_f64(), row["target"].as_str().unwrap().ends_with("etcd"), "{row}");
    }
    assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0, "the run left files behind");
}

#[test]
fn growth_runs_the_baseline_program_and_reports_its_failed_points() {
    let dir = tempfile::tempdir().unwrap();
    // The shell writes the script: a file that this process has open for writing could not be executed.
    let script = r#"#!/bin/sh
case "$*" in *"--point 2 "*) echo 1e9 ;; *) exit 9 ;; esac"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"echo "$0" > sequor-lab && chmod +x sequor-lab"#, script]).current_dir(dir.path());
    assert!(shell.status().unwrap().success());

    let mut growth = lab_command();
    growth.args([
        "growth",
        "--short",
        "--only",
        "clients",
        "--sizes",
        "1,2",
        "--baseline",
        ".",
        "--report",
        ".",
    ]);
    let output = growth.current_dir(dir.path()).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(stdout.contains("the measurement of clients at 1, baseline failed"), "{stdout}");
    let verdict: Vec<_> = stdout.lines().last().unwrap().split_whitespace().collect();
    assert_eq!(
        verdict.join(" "),
        "clients 1.00 0.00 - at most 0.5 times the baseline",
        "a short run has no verdict"
    );
    let chart = fs::read_to_string(dir.path().join("clients.svg")).unwrap();
    assert!(chart.contains("\nbaseline\n") && chart.contains("\nthis build\n"), "{chart}");
}
