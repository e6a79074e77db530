//! Command-line tests of `sequor-lab simulate`.

use std::{
    fs,
    process::{Child, Command, Output, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_test_support::wait_for;

/// The profile with the shortest runs, for the tests that do not depend on the faults.
const SHORT_PROFILE: &str = "transactions";

fn simulate(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sequor-lab")).arg("simulate").args(args).output().unwrap()
}

fn stdout(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn seeds_run_on_two_threads_and_report_totals() {
    let text = stdout(&simulate(&["--seeds", "2", "--start", "90", "--threads", "2", "-o", "json"]));
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (&json["start"], &json["seeds"], &json["failure"]),
        (&90.into(), &2.into(), &serde_json::Value::Null)
    );
    assert!(json["acknowledged_batches"].as_u64().unwrap() > 400, "{json}");
    assert!(json["simulated_s"].as_f64().unwrap() > 120.0, "{json}");
    assert!(json["reached"]["acked"].as_u64().unwrap() > 400, "{json}");
}

#[test]
fn replay_prints_the_faults_and_is_deterministic() {
    let replay = || {
        let text = stdout(&simulate(&["--replay", "4711", "--profile", SHORT_PROFILE]));
        // Drop the last line, which contains the wall-clock time.
        let (same, _) = text.trim_end().rsplit_once('\n').unwrap();
        same.to_owned()
    };
    let first = replay();
    assert!(first.contains("Faults:") && first.contains(" s  "), "{first}");
    assert_eq!(first, replay());
}

#[test]
fn out_of_range_seeds_are_rejected() {
    let last = u64::MAX.to_string();
    let cases = [
        (&["--start", &last, "--seeds", "1"][..], "are too many"),
        (&["--replay", &last], "are too many"),
        (&["--seeds", "0"], "0 is not in 1.."),
    ];
    for (args, expected) in cases {
        let out = simulate(args);
        assert_eq!(out.status.code(), Some(2), "{out:?}");
        assert!(String::from_utf8_lossy(&out.stderr).contains(expected), "{out:?}");
    }

    let first = (u64::MAX - 1).to_string();
    stdout(&simulate(&["--start", &first, "--seeds", "1", "--threads", "2", "--profile", SHORT_PROFILE]));
}

#[test]
fn loss_profile_loses_files() {
    let text = stdout(&simulate(&["--seeds", "1", "--profile", "loss", "-o", "json"]));
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    let reached = json["reached"].as_object().unwrap();
    assert!(reached.contains_key("fault: files lost"), "{json}");
}

#[test]
fn quiet_profile_has_no_faults() {
    let text = stdout(&simulate(&["--replay", "1", "--profile", "quiet", "-o", "json"]));
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&json["script"], &json["deaths"]), (&serde_json::json!([]), &0.into()));
}

/// Returns a process's user CPU time in ticks of ten milliseconds.
fn cpu_ticks(running: &Child) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", running.id())).unwrap();
    // User time is the twelfth field after the parenthesized name.
    stat.rsplit_once(')').unwrap().1.split_whitespace().nth(11).unwrap().parse().unwrap()
}

#[test]
fn sigterm_prints_the_results_so_far() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sequor-lab"));
    command.args(["simulate", "--seeds", "1000", "--threads", "2", "--profile", SHORT_PROFILE, "-o", "json"]);
    let running = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the first seeds", || (cpu_ticks(&running) > 20).then_some(()));
    kill_process(Pid::from_child(&running), Signal::TERM).unwrap();

    let out = running.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert_eq!(out.status.code(), Some(143), "{stderr}");
    assert!(stderr.contains("SIGTERM"), "{stderr}");
    let json: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert!((1..1000).contains(&json["seeds"].as_u64().unwrap()), "{json}");
}

#[cfg(sequor_bugs)]
#[test]
fn unknown_injected_bug_is_an_error_and_not_a_violation() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sequor-lab"));
    let output = command.args(["simulate", "--seeds", "1"]).env("SEQUOR_BUG", "NoSuchBug").output().unwrap();

    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("unknown bug \"NoSuchBug\""), "{output:?}");
}
