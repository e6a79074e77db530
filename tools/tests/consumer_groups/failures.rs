//! A command that fails: error messages, retries and dead letters.

use std::{fs, process::Stdio};

use rustix::process::{Pid, Signal, kill_process};
use sequor_test_support::python;
use serde_json::Value;

use super::{HANDLER, append, findings, record_values, run_handler, run_json};
use crate::cluster::{Cluster, wait_for};

#[test]
fn failing_record_is_dead_lettered_and_can_be_retried() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "1\nunlucky\n2\nbad\n3\n").unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);
    let dead_letters =
        |flags: &[&str]| run_json(&cluster, &[&["consumer", "dead-letters", "g"], flags].concat());
    let results = || record_values(&cluster, &["--producer", "consumer/g"]);
    let orders = ["--producer", "orders", "--max-attempts", "2"];

    let (code, stderr) = run_handler(&cluster, "g", &orders);
    assert!(code == 1 && stderr.contains("this run dead-lettered 1 record"), "{stderr}");
    assert_eq!(results(), ["1>g", "unlucky>g", "2>g", "3>g"]);
    let failed = || fs::read_to_string(cluster.path("failed")).unwrap().lines().count();
    let all = dead_letters(&[]);
    assert_eq!((all.len(), &all[0]["record"]["value"]), (1, &Value::from("bad")), "{all:?}");
    assert!(all[0]["reason"].as_str().unwrap().ends_with("exited with code 1: cannot read bad"), "{all:?}");
    assert_eq!(run_json(&cluster, &["consumer", "lag", "g"])[0]["dead_letters"], 1);
    let check = String::from_utf8(cluster.run(&["check"]).stdout).unwrap();
    assert!(check.contains("the consumer group g has dead-lettered 1 record"), "{check}");

    // After a seek backwards, the group processes the dead letter like any other record.
    cluster.run_ok(&["consumer", "seek", "g", "3", "--yes"]);
    assert_eq!(dead_letters(&[]).len(), 0);
    assert_eq!((run_handler(&cluster, "g", &orders).0, dead_letters(&[]).len()), (1, 1));

    // A retry fails again, and the record stays a dead letter. The group keeps it even after a trim.
    let end = run_json(&cluster, &["tail", "-n", "1"])[0]["offset"].as_u64().unwrap() + 1;
    cluster.run_ok(&["trim", "--no-wait", "--before", &end.to_string()]);
    cluster.run_ok(&["consumer", "dead-letters", "g", "3", "--retry"]);
    let before = failed();
    assert_eq!(run_handler(&cluster, "g", &orders).0, 1);
    assert_eq!((failed(), dead_letters(&[]).len()), (before + 1, 1));

    fs::write(cluster.path("fixed"), "").unwrap();
    cluster.run_ok(&["consumer", "dead-letters", "g", "--retry"]);
    assert_eq!(run_handler(&cluster, "g", &orders).0, 0);
    assert_eq!((results(), dead_letters(&[]).len()), (vec!["bad>g".to_owned()], 0));
    assert_eq!(cluster.run(&["consumer", "dead-letters", "g", "3", "--retry"]).status.code(), Some(3));
}

#[test]
fn failures_are_counted_across_members_and_only_if_the_record_causes_them() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "bad\n").unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);
    let run = ["consumer", "run", "g", "--producer", "orders", "--max-attempts", "100"];
    let run = [&run[..], &["--", python(), "-c", HANDLER, "g"]].concat();
    let mut first =
        cluster.command(&run).current_dir(cluster.path("")).stderr(Stdio::null()).spawn().unwrap();
    let failures = || run_json(&cluster, &["consumer", "list"]).first()?["failures"].as_u64();
    wait_for("two failures", || failures().filter(|failures| *failures >= 2));
    kill_process(Pid::from_child(&first), Signal::TERM).unwrap();
    assert_eq!(
        first.wait().unwrap().code(),
        Some(143),
        "the member exits immediately, without another retry"
    );
    let before = failures().unwrap();
    let (code, stderr) =
        run_handler(&cluster, "g", &["--producer", "orders", "--max-attempts", &(before + 1).to_string()]);
    assert!(code == 1 && stderr.contains("dead-lettered") && !stderr.contains("retrying in"), "{stderr}");

    // A command that fails even without a record causes no dead letter.
    cluster.run_ok(&["consumer", "seek", "g", "0", "--yes"]);
    let broken = ["--producer", "orders", "--max-attempts", "1", "--until-end", "--", "sh", "-c", "exit 7"];
    let broken = cluster.run(&[&["consumer", "run", "g"], &broken[..]].concat());
    let stderr = String::from_utf8(broken.stderr).unwrap();
    assert!(broken.status.code() == Some(7) && stderr.contains("also fails on empty input"), "{stderr}");
    assert_eq!(run_json(&cluster, &["consumer", "lag", "g"])[0]["position"], 0);
}

#[test]
fn failing_member_reports_the_cause_and_how_to_continue() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "0\n1\n2\n").unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);

    let script = |program: &str| format!("import sys, json, os, time\nfor line in sys.stdin:\n  {program}");
    let large =
        "print(json.dumps({'ack': json.loads(line)['offset'], 'results': ['x' * 600000] * 2}), flush=True)";
    let unordered = "(line[10] == '2') and print('{\"ack\":2}\\n{\"ack\":0}', flush=True)";
    for (flags, program, code, expected) in [
        (
            &[][..],
            "sys.exit(5)",
            5,
            &["exited with code 5", "g is at offset 0", "--max-attempts", "seek g 1` skips offset 0"][..],
        ),
        (&[], "os.kill(os.getpid(), 9)", 137, &["signal 9 (SIGKILL)", "g is at offset 0\n"]),
        (&[], large, 1, &["the results for offset 0", "total 1200", "the limit is 982016", "seek g 1`"]),
        (&["--timeout", "300ms"], "time.sleep(600)", 1, &["nothing for 300ms", "seek g 1`"]),
        (&[], "print('{\"ack\":0,\"state\":1}', flush=True)", 1, &["--state INITIAL"]),
        (&[], unordered, 1, &["offset 0 after offset 2", "is at offset 3", "seek g 0 --yes` rewinds it"]),
    ] {
        let command = ["--until-end", "--", python(), "-c", &script(program)];
        let output = cluster.run(&[&["consumer", "run", "g"], flags, &command].concat());
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{stderr}");
        assert!(expected.iter().all(|expected| stderr.contains(expected)), "{stderr}");
    }
}

#[test]
fn check_reports_a_stalled_group_and_lag_counts_only_its_records() {
    let cluster = Cluster::start_single();
    let noise = || append(&cluster, "b", &"k\tnoise\n".repeat(100));
    noise();
    append(&cluster, "a", &"k\torder\n".repeat(10));
    assert_eq!(
        cluster.run(&["consumer", "run", "g", "--producer", "a", "--", "false"]).status.code(),
        Some(1)
    );
    noise();
    assert_eq!(run_json(&cluster, &["consumer", "list"])[0]["lag"], 10);
    let found = findings(&cluster, &["--group-wait", "25h"]);
    assert!(found.len() == 1 && found[0].ends_with("the command exited with code 1"), "{found:?}");

    assert_eq!(run_handler(&cluster, "g", &["--producer", "a"]).0, 0);
    noise();
    assert_eq!(findings(&cluster, &["--group-wait", "0s"]), [""; 0]);
    append(&cluster, "a", "k\torder\n");
    let found = findings(&cluster, &["--group-wait", "0s"]);
    assert!(
        found.len() == 1 && found[0].contains("1 record to process") && found[0].ends_with("has no members"),
        "{found:?}"
    );
    assert_eq!(findings(&cluster, &[]), [""; 0], "the restart of a consumer is no problem");
}

#[test]
fn largest_record_can_be_dead_lettered_and_survives_a_trim() {
    let cluster = Cluster::start_single();
    let input = cluster.path("large");
    let value = format!("bad{}", "x".repeat(982_909));
    fs::write(&input, format!("{value}\n")).unwrap();
    cluster.run_ok(&["append", "--producer", "large", input.to_str().unwrap()]);

    let run = |program: &str| {
        let flags =
            ["--producer", "large", "--until-end", "--max-attempts", "1", "--", python(), "-c", program];
        cluster.run(&[&["consumer", "run", "g"], &flags[..]].concat())
    };
    let stderr = String::from_utf8(run("import sys; sys.exit(bool(sys.stdin.readline()))").stderr).unwrap();
    assert!(stderr.contains("dead-lettered 1 record") && !stderr.contains("--max-attempts"), "{stderr}");

    cluster.run_ok(&["trim", "--no-wait", "--before", "1"]);
    assert!(run_json(&cluster, &["consumer", "dead-letters", "g"])[0]["record"]["value"] == value);
    cluster.run_ok(&["consumer", "dead-letters", "g", "--retry"]);
    let measure = "import sys, json\nfor line in sys.stdin: \
        print(json.dumps({'ack': 0, 'results': [str(len(json.loads(line)['value']))]}), flush=True)";
    assert!(run(measure).status.success());
    assert_eq!(record_values(&cluster, &["--producer", "consumer/g"]), ["982912"]);
    assert_eq!(findings(&cluster, &["--group-wait", "0s"]), [""; 0]);
}

#[test]
fn command_that_fails_after_its_last_record_is_restarted() {
    let cluster = Cluster::start_single();
    let flags = ["consumer", "run", "g", "--until-end", "--max-attempts", "3", "--", "sh", "-c"];
    let mut member =
        cluster.command(&[&flags[..], &["[ -e failed ] && touch done; ! mkdir failed"]].concat());
    assert!(member.current_dir(cluster.path("")).output().unwrap().status.success());
    assert!(cluster.path("done").exists());
}

#[test]
fn run_until_the_end_gives_up_on_a_command_that_fails_without_a_record() {
    let cluster = Cluster::start_single();
    let output = cluster.run(&["consumer", "run", "g", "--until-end", "--max-attempts", "1", "--", "false"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn paused_member_commits_an_acknowledgement_that_has_arrived_in_time() {
    let cluster = Cluster::start_single();
    append(&cluster, "orders", "a\n");
    // The command stops its idle member for longer than the timeout, and acknowledges during that time.
    let command = r#"read record || exit 0
        until test -s member.pid; do sleep 0.1; done
        sleep 0.2; kill -STOP "$(cat member.pid)"; sleep 0.5; echo '{"ack":0,"results":["done"]}'
        sleep 3; kill -CONT "$(cat member.pid)"; cat"#;
    let run = ["consumer", "run", "g", "--producer", "orders", "--until-end", "--max-attempts", "1"];
    let run = [&run[..], &["--timeout", "3s", "--", "sh", "-c", command]].concat();
    let mut member = cluster.command(&run).current_dir(cluster.path("")).spawn().unwrap();
    fs::write(cluster.path("member.pid"), member.id().to_string()).unwrap();
    assert!(member.wait().unwrap().success());
    assert_eq!(record_values(&cluster, &["--producer", "consumer/g"]), ["done"]);
}
