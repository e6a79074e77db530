//! Short runs of `sequor bench`. The machine may be busy, so no test expects a minimum rate.

use std::{fs, process::Output};

use serde_json::{Value, json};

use crate::cluster::sequor;

/// Runs `sequor bench` with small segments, which shorten the preallocation.
fn bench(args: &[&str]) -> Output {
    sequor().arg("bench").args(args).env("SEQUOR_SEGMENT_BYTES", "8388608").output().unwrap()
}

fn stdout_of(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the values of a field in all results.
fn column(report: &Value, field: &str) -> Value {
    report["results"].as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

fn assert_limits_hold(report: &Value) {
    for row in report["results"].as_array().unwrap() {
        let number = |field: &str| row[field].as_f64().unwrap();
        assert!(number("records") >= number("batch"), "at least one batch is measured: {row}");
        assert!(number("records_per_second") <= number("limit_records_per_second"), "{row}");
        assert!(number("p50_ms") >= number("rtt_ms") + number("client_rtt_ms"), "{row}");
    }
}

#[test]
fn table_has_a_row_for_each_load() {
    let text =
        stdout_of(bench(&["--batch", "50,1,50", "--in-flight", "4", "--size", "64", "--seconds", "0.1"]));
    let rows = text.lines().skip_while(|line| !line.contains("records/s")).skip(1);
    let loads: Vec<Vec<_>> = rows.map(|row| row.split_whitespace().take(2).collect()).collect();
    assert_eq!(loads, [["1", "4"], ["50", "4"]], "{text}");
}

#[test]
fn round_trips_give_a_table_and_a_report_that_start_with_the_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let kept = dir.path().join("kept");
    let args = ["--rtt", "10ms,2ms", "--batch", "1,10", "--seconds", "0.025"];
    let paths = ["--report", out.to_str().unwrap(), "--keep", kept.to_str().unwrap()];
    let text = stdout_of(bench(&[&args[..], &paths].concat()));
    let [json, chart, page] = ["results.json", "throughput.svg", "index.html"]
        .map(|name| fs::read_to_string(out.join(name)).unwrap());

    let report: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(column(&report, "limit_records_per_second"), json!([500.0, 5000.0, 100.0, 1000.0]));
    assert_eq!(column(&report, "in_flight"), json!([1, 1, 1, 1]));
    assert_limits_hold(&report);

    let rows = text.lines().skip_while(|line| !line.contains("limit 1/RTT")).skip(1).take(2);
    let limits: Vec<Vec<_>> = rows.map(|row| row.split_whitespace().take(3).collect()).collect();
    assert_eq!(limits, [["2", "ms", "500"], ["10", "ms", "100"]], "{text}");
    let warnings = report["warnings"].as_array().unwrap();
    assert!(!warnings.is_empty() || !cfg!(debug_assertions), "a debug build has a warning");
    for (warning, line) in warnings.iter().zip(text.lines()) {
        assert_eq!(line, format!("Warning: {}", warning.as_str().unwrap()));
        assert!(chart.contains(line) && page.contains(line), "{line}");
    }
    assert!(page.contains("sequor bench --rtt 10ms,2ms --batch 1,10") && page.contains("<svg"), "{page}");
    assert!(kept.join("rtt-2000us/context.toml").exists() && kept.join("rtt-10000us/context.toml").exists());
}

/// The only test in which real QUIC connections have a round trip that is longer than the default timeouts.
#[test]
fn brokers_with_default_timeouts_connect_and_commit_at_the_longest_round_trip() {
    let args =
        ["--rtt", "400ms", "--remote-client", "--batch", "1", "--seconds", "0.000000001", "-o", "json"];
    assert_limits_hold(&serde_json::from_str(&stdout_of(bench(&args))).unwrap());
}

#[test]
fn remote_client_adds_a_round_trip_to_each_batch() {
    let args = ["--rtt", "20ms", "--remote-client", "--batch", "1", "--seconds", "0.000000001", "-o", "json"];
    let report: Value = serde_json::from_str(&stdout_of(bench(&args))).unwrap();
    assert_eq!(column(&report, "client_rtt_ms"), json!([20.0]));
    assert_eq!(column(&report, "limit_records_per_second"), json!([25.0]));
    assert_limits_hold(&report);
}

#[test]
fn fixed_rate_reports_the_latency_of_every_scheduled_record() {
    let dir = tempfile::tempdir().unwrap();
    let args =
        ["--rate", "500", "--size", "1024", "--seconds", "0.2", "--report", dir.path().to_str().unwrap()];
    let text = stdout_of(bench(&args));
    assert!(text.contains("p99.9") && text.contains("end-to-end"), "{text}");
    let [json, percentiles, over_time] = ["results.json", "latency-percentiles.svg", "latency-over-time.svg"]
        .map(|name| fs::read_to_string(dir.path().join(name)).unwrap());
    assert!(percentiles.contains("acknowledgement, batch 1") && over_time.contains("max, batch 1"));

    let report: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(report["rate_results"].as_array().unwrap().len(), 1, "{report}");
    let row = &report["rate_results"][0];
    assert_eq!(row["records"], 100, "{row}");
    assert_eq!(row["end_to_end_over_time"].as_array().unwrap().len(), 50, "{row}");
    for latency in ["ack", "end_to_end"] {
        let values =
            ["p50_ms", "p99_ms", "p999_ms", "max_ms"].map(|name| row[latency][name].as_f64().unwrap());
        assert!(values[0] > 0.0 && values.is_sorted(), "{row}");
    }
}

#[test]
fn rate_that_is_not_sustained_gives_a_warning() {
    // No cluster commits and delivers 100 batches within 100 microseconds.
    let args = ["--rate", "10000000", "--batch", "10", "--seconds", "0.0001", "-o", "json"];
    let report: Value = serde_json::from_str(&stdout_of(bench(&args))).unwrap();
    assert_eq!(report["rate_results"][0]["sustained"], false, "{report}");
    assert_eq!(report["rate_results"][0]["records"], 1000, "{report}");
    assert!(report["warnings"].to_string().contains("the rate was not sustained"), "{report}");
}

#[test]
fn invalid_arguments_are_rejected_before_measuring() {
    for (args, code, expected) in [
        (&["--rtt", "5"][..], 2, "expected a duration such as 5ms"),
        (&["--rtt", "1ms,1s"], 2, "must be at most 400ms"),
        (&["--rtt", "5ms", "--existing"], 2, "cannot be used with"),
        (&["--rate", "5", "--in-flight", "1"], 2, "cannot be used with"),
        (&["--rate", "100", "--batch", "1000"], 2, "raise --seconds or --rate"),
        (&["--remote-client"], 2, "--rtt <LIST>"),
        (&["--report", "/dev/null/out"], 1, "cannot write the report /dev/null/out/index.html"),
    ] {
        let output = bench(args);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(code), &b""[..]), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
    }
}
