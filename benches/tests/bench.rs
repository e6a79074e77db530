//! Short runs of the `sequor-lab bench` commands. Each must measure something and print all its results.
//!
//! The tests check counts and not timings, because the test machine may be busy.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::process::ExitStatusExt as _,
    process::{Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_broker::testing::Cluster;
use serde_json::Value;

use crate::process_helpers::lab_command;

/// Runs a benchmark with its own temporary directory, and asserts that it leaves no files behind.
fn run_bench(args: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let output = lab_command().arg("bench").args(args).env("TMPDIR", dir.path()).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{args:?}: no files may be left");
    output
}

fn parse_json_output(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

/// Maximum number of datagrams that three brokers send to commit one request: two entries and their responses, the
/// response to the client, and QUIC's own acknowledgements.
const DATAGRAMS_PER_COMMIT: f64 = 12.0;
/// Maximum number of other datagrams per second, however slow the machine is: heartbeats and their responses.
const IDLE_DATAGRAMS_PER_SECOND: f64 = 500.0;

/// Flags for the smallest segment size, which shortens preallocation.
const SMALL_SEGMENTS: [&str; 2] = ["--set", "segment_bytes=8388608"];

#[test]
fn sweep_reports_each_combination_and_writes_an_html_report() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("out");
    let args = ["append", "--batch", "1,8,65536", "--in-flight", "1,4", "--seconds", "1", "-o", "json"];
    let args = [&args[..], &["--report", out.to_str().unwrap()], &SMALL_SEGMENTS].concat();
    let output = run_bench(&args);
    let report = parse_json_output(&output);
    let results = report["results"].as_array().unwrap();
    assert_eq!(results.len(), 4, "{report}");
    assert_eq!(report["settings"]["skipped"].as_array().unwrap().len(), 1, "65,536 records fit no request");

    for result in results {
        let number = |field: &str| result[field].as_f64().unwrap_or_else(|| panic!("{field}: {result}"));
        assert!(number("requests") > 0.0, "{result}");
        assert_eq!(number("requests"), number("records") / number("batch"), "{result}");
        assert_eq!(number("records_per_s"), number("records") / number("seconds"));
        assert_eq!(number("bytes_per_s"), number("records_per_s") * 256.0);
        assert!(number("p50_us") > 0.0 && number("p50_us") <= number("p99_us"), "{result}");
        assert!(number("p99_us") <= number("p999_us") && number("p999_us") <= number("max_us"), "{result}");
        assert_eq!((number("rtt_us"), number("brokers")), (0.0, 3.0));

        // Each entry is on three disks, and each fsync covers at least one entry.
        assert!(number("fdatasyncs") > 0.0 && number("syncs_per_cycle") > 0.0, "{result}");
        assert!(number("datagrams_per_cycle") > 1.0 && number("sends_per_cycle") > 1.0, "{result}");
        assert!(number("net_bytes_per_payload_byte") > 1.0, "two followers got it: {result}");
        assert!(number("log_bytes_per_payload_byte") > 1.0 && number("rss_bytes") > 100_000.0, "{result}");
        for field in ["broker_cpu_us_per_record", "client_cpu_us_per_record", "disk_bytes_per_payload_byte"] {
            assert!(number(field) >= 0.0, "{field}: {result}");
        }
    }

    let sequential = &results[0];
    assert_eq!((&sequential["batch"], &sequential["in_flight"]), (&1.into(), &1.into()));
    if sequential["elections"] == 0 {
        let number = |field: &str| sequential[field].as_f64().unwrap();
        let cycles = number("cycles");
        for field in ["datagrams_per_cycle", "sends_per_cycle"] {
            let max = DATAGRAMS_PER_COMMIT * cycles + IDLE_DATAGRAMS_PER_SECOND * number("seconds");
            assert!(number(field) * cycles <= max, "{field}: more than {max} in all: {sequential}");
        }
    }

    let limits = report["limits"].as_object().unwrap();
    assert!(limits.values().all(|limit| limit.as_f64() > Some(0.0)), "{report}");
    assert!(report["machine"]["processors"].as_u64() > Some(0), "{report}");
    assert!(
        report["advice"][0].as_str().unwrap().contains("sequential single-record appends reach"),
        "{report}"
    );
    let page = fs::read_to_string(out.join("index.html")).unwrap();
    assert!(page.contains("<svg") && page.contains("sequential single-record appends reach"));
    assert!(!page.contains("http"), "the report is self-contained");
}

#[test]
fn results_so_far_are_printed_after_a_signal() {
    const SIGINT: u8 = 2;

    let dir = tempfile::tempdir().unwrap();
    // The sweep would take twenty seconds, but the test waits only for its first measurement.
    let in_flight: Vec<String> = (1..=20).map(|count| count.to_string()).collect();
    let args = ["bench", "append", "--brokers", "1", "--batch", "1", "--seconds", "1", "-o", "json"];
    let mut sweep = lab_command()
        .args(args)
        .args(["--in-flight", &in_flight.join(",")])
        .args(SMALL_SEGMENTS)
        .env("TMPDIR", dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stderr = BufReader::new(sweep.stderr.take().unwrap()).lines();
    assert!(stderr.any(|line| line.unwrap().contains(": 1 of 20: ")), "the first is done");
    kill_process(Pid::from_child(&sweep), Signal::INT).unwrap();

    let rest: Vec<_> = stderr.map(Result::unwrap).collect();
    let output = sweep.wait_with_output().unwrap();
    assert_eq!(output.status.signal(), Some(SIGINT.into()), "{rest:?}");

    let report = parse_json_output(&output);
    let measured = report["results"].as_array().unwrap().len();
    assert!((1..20).contains(&measured), "{report}");
    let warnings = report["warnings"].as_array().unwrap();
    assert!(warnings.last().unwrap().as_str().unwrap().contains("the results are incomplete"), "{report}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left");
}

#[test]
fn open_loop_keeps_its_rate_and_latency_includes_the_round_trip() {
    let args = ["append", "--rate", "500", "--batch", "5", "--rtt", "10ms", "--seconds", "1", "-o", "csv"];
    let output = run_bench(&[&args[..], &["--brokers", "1", "--remote-client"], &SMALL_SEGMENTS].concat());
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines = text.lines();
    let head: Vec<_> = lines.next().unwrap().split(',').collect();
    let row: Vec<_> = lines.next().unwrap().split(',').collect();
    assert_eq!((lines.next(), head.len()), (None, row.len()), "{text}");

    let cell = |name: &str| row[head.iter().position(|column| *column == name).unwrap()];
    let number = |name: &str| cell(name).parse::<f64>().unwrap();
    assert_eq!((cell("mode"), cell("rate"), cell("in_flight"), cell("rtt_us")), ("open", "500", "", "10000"));
    assert_eq!(cell("client_rtt_us"), "10000");
    assert!(number("p50_us") >= 10_000.0, "no response is faster than the round trip: {text}");

    // Expect at most the requests scheduled in the one-second window, plus those in flight at its start and end.
    assert!((0.0..=200.0).contains(&number("requests")), "{text}");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        stderr.contains("round trip 10.0 ms: heartbeats every 30 ms, election timeout of at least 150 ms"),
        "{stderr}"
    );
}

#[test]
fn overloaded_open_loop_warns_and_ends_soon_after_its_window() {
    // One thread cannot encrypt a million requests per second.
    let args =
        ["append", "--rate", "1000000", "--batch", "1", "--size", "100", "--seconds", "1", "-o", "json"];
    let start = Instant::now();
    let report = parse_json_output(&run_bench(&[&args[..], &["--brokers", "1"], &SMALL_SEGMENTS].concat()));
    assert!(start.elapsed() < Duration::from_secs(60), "the backlog must not be sent in full");

    let result = &report["results"][0];
    let unsent = result["unsent_requests"].as_u64().unwrap();
    assert!(0 < unsent && unsent <= 1_000_000, "{result}");

    // Unsent requests rank slowest, so percentiles that fall on them are null.
    assert_eq!((&result["max_us"], &result["p999_us"]), (&Value::Null, &Value::Null), "{result}");
    assert!(result["records_per_s"].as_f64().unwrap() < 990_000.0, "{result}");
    let warning = report["warnings"][0].as_str().unwrap();
    assert!(warning.contains("% of the target rate was acknowledged in the window"), "{warning}");
    assert!(warning.contains("had not been sent 5 s after its end"), "{warning}");
}

#[test]
fn existing_cluster_is_measured_and_unavailable_metrics_are_null() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime.block_on(Cluster::start(3)).unwrap();
    let context = cluster.dir().context_path();
    let run = |args: &[&str]| {
        let output = lab_command().arg("--context").arg(&context).arg("bench").args(args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        parse_json_output(&output)
    };
    let report =
        run(&["append", "--existing", "--batch", "10", "--in-flight", "2", "--seconds", "1", "-o", "json"]);
    let result = &report["results"][0];
    for absent in
        ["broker_cpu_us_per_record", "rss_bytes", "disk_bytes_per_payload_byte", "election_ms", "rtt_us"]
    {
        assert_eq!(result[absent], Value::Null, "{absent}: {result}");
    }
    assert!(result["fdatasyncs"].as_u64() > Some(0), "the brokers' own counters are available: {result}");
    assert_eq!(report["machine"]["filesystem"], Value::Null);
    assert!(report["advice"][0].as_str().unwrap().contains("in the existing cluster"), "{report}");

    let read = run(&["tail", "--existing", "--consumers", "2", "-o", "json"]);
    let read = &read["results"][0];
    assert!(read["records"].as_u64() >= result["records"].as_u64(), "{read}, {result}");
    assert_eq!((&read["consumers"], &read["broker_cpu_us_per_record"]), (&2.into(), &Value::Null));
    assert_eq!(read["rtt_us"], Value::Null, "the round-trip time is unknown");
}

#[test]
fn tail_consumers_read_the_whole_log() {
    let args =
        ["tail", "--consumers", "1,3", "--bytes", "1000000", "--size", "100", "--batch", "50", "-o", "json"];
    let report = parse_json_output(&run_bench(&[&args[..], &SMALL_SEGMENTS].concat()));
    let results = report["results"].as_array().unwrap();
    let consumers: Vec<_> = results.iter().map(|result| result["consumers"].as_u64().unwrap()).collect();
    assert_eq!(consumers, [1, 3]);

    for result in results {
        assert_eq!(result["records"], 10_000, "{result}");
        let values = &result["bytes_per_s"];
        let batches = &result["batch_bytes_per_s"];
        assert!(batches.as_f64() > values.as_f64() && values.as_f64() > Some(0.0), "{result}");
    }
}

#[test]
fn stall_reports_per_window_statistics() {
    let args = ["stall", "--rate", "2000", "--batch", "10", "--size", "100", "--seconds", "2", "-o", "json"];
    let report = parse_json_output(&run_bench(&[&args[..], &SMALL_SEGMENTS].concat()));
    let windows = report["windows"].as_array().unwrap();
    assert_eq!(windows.len(), 20);
    let completed: u64 = windows.iter().map(|window| window["requests"].as_u64().unwrap()).sum();
    assert_eq!(report["requests"].as_u64(), Some(completed), "{report}");
    assert_eq!(report["records"].as_u64(), Some(completed * 10), "{report}");

    // 200 requests per second were scheduled, and all complete. Some that were sent before the window complete within
    // it.
    assert!((380..=800).contains(&completed), "{completed}");
    assert!(report["longest_gap_us"].as_u64() > Some(0) && report["max_us"].as_u64() > Some(0), "{report}");

    let busy = windows.iter().filter(|window| window["requests"].as_u64() > Some(0)).count() as u64;
    let binned: u64 =
        report["histogram"].as_array().unwrap().iter().map(|bin| bin["windows"].as_u64().unwrap()).sum();
    assert_eq!((binned, report["stalled_windows"].as_u64()), (busy, Some(20 - busy)), "{report}");
}

#[test]
fn invalid_arguments_are_rejected() {
    for (args, expected) in [
        (&["append", "--batch", "65536"][..], "do not fit one request"),
        (&["failover", "--batch", "10000", "--size", "4096"], "do not fit one request"),
        (&["append", "--rate", "5", "--in-flight", "1"], "cannot be used with"),
        (&["append", "--rtt", "5"], "time unit needed"),
        (&["append", "--existing", "--rtt", "5ms"], "cannot be used with"),
        (&["append", "--remote-client"], "--rtt <LIST>"),
        (&["tail", "--consumers", "0"], "must be an integer from 1 to 256"),
        (&["append", "--rtt", "1ns"], "must be 0 or at least 1us"),
        (&["append", "--dir", "/no/such/disk"], "directory /no/such/disk does not exist: create it"),
    ] {
        let output = lab_command().arg("bench").args(args).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
    }
}

#[test]
fn invalid_broker_config_fails_fast_with_the_brokers_reason() {
    for command in ["append", "failover"] {
        let dir = tempfile::tempdir().unwrap();
        let args = ["bench", command, "--set", "election_ms=1"];
        let start = Instant::now();
        let output = lab_command().args(args).env("TMPDIR", dir.path()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && stderr.contains("exited unexpectedly"), "{command}: {stderr}");
        assert!(stderr.contains("election_ms"), "{command}: the broker's reason is shown: {stderr}");
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "the command must not wait for a timeout: {:?}",
            start.elapsed()
        );
    }
}

#[test]
fn unwritable_report_path_fails_before_measuring() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    let output = lab_command().args(["bench", "append", "--report"]).arg(&file).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("cannot write the report"), "{stderr}");
    assert!(!stderr.contains("1 of 12"), "nothing was measured: {stderr}");
}

#[test]
fn hol_blocking_runs_every_case() {
    let sizes = ["--keys", "50", "--transactions", "1", "--watchers", "2", "--values", "5", "--missed", "1"];
    let args = [&["hol-blocking", "--quick", "--reads", "2", "--waiters", "3"], &sizes[..]].concat();
    let output = run_bench(&args);
    let text = String::from_utf8(output.stdout).unwrap();
    let rows: Vec<Vec<&str>> = text.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(rows.len(), 9, "{text}");
    let (limits, others) = rows.split_last().unwrap();
    assert!(others.iter().all(|row| row[1] == "all"), "{text}");
    assert_eq!(limits[0], "quotas", "how much its clients get done depends on the machine: {text}");
}
