//! `sequor consumer`: each record is processed exactly once, whichever process is killed.
//!
//! The size of the workload comes from the environment, so that one test serves as both a quick check and a long one:
//!
//! | variable | default | |
//! |---|---|---|
//! | `SEQUOR_TEST_RECORDS` | 2000 | records to process |
//! | `SEQUOR_TEST_KILLS` | 6 | number of kills of the command, its runner or the leader |

use std::{
    fs,
    process::{Child, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use sequor_test_support::python;
use serde_json::Value;

use super::{DOUBLE, record_values, run_json};
use crate::cluster::{Cluster, env_number_or, wait_for};

fn double_run() -> [&'static str; 11] {
    ["consumer", "run", "double", "--producer", "numbers", "--ttl", "1s", "--", python(), "-c", DOUBLE]
}

/// The `tail` flags that select the results of the group `double`.
const DOUBLED: [&str; 2] = ["--producer", "consumer/double"];

/// Starts a member whose command does not write to the output of the tests.
fn start_member(cluster: &Cluster, args: &[&str]) -> Child {
    cluster.command(args).stdout(Stdio::null()).spawn().unwrap()
}

/// Waits until `count` records are processed. Restarts the runner if it exits, as a supervisor would.
fn wait_until_processed(cluster: &Cluster, runner: &mut Child, args: &[&str], count: u64) {
    let mut poller = cluster.poller();
    wait_for("some records to be processed", || {
        if runner.try_wait().unwrap().is_some() {
            *runner = start_member(cluster, args);
        }
        let groups = poller.poll(|client| async move { Some(client.groups().list().await.ok()?.items) })?;
        (groups.first()?.position.0 >= count).then_some(())
    });
}

/// Returns the first child of a process, if it has one yet.
fn child_of(process: Pid) -> Option<Pid> {
    let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children")).ok()?;
    Pid::from_raw(children.split_whitespace().next()?.parse().ok()?)
}

/// Returns the handler process of a runner, which is the child of its watchdog.
fn handler_pid(runner: &Child) -> Option<Pid> {
    child_of(Pid::from_child(runner)).and_then(child_of)
}

#[test]
fn group_processes_each_record_once_whichever_process_is_killed() {
    let records = env_number_or("SEQUOR_TEST_RECORDS", 2000);
    let kills = env_number_or("SEQUOR_TEST_KILLS", 6);
    let mut cluster = Cluster::start();
    let input = cluster.path("numbers");
    fs::write(&input, (0..records).map(|number| format!("{number}\n")).collect::<String>()).unwrap();
    cluster.run_ok(&["append", "--producer", "numbers", input.to_str().unwrap()]);

    let mut runner = start_member(&cluster, &double_run());
    for kill in 0..kills {
        // The log also contains the results, so the group's offset may be ahead of its number of processed records.
        let enough = records * (kill + 1) / (kills + 1);
        wait_until_processed(&cluster, &mut runner, &double_run(), enough);

        match kill % 3 {
            0 => runner.kill().unwrap(),
            1 => {
                let leader = cluster.wait_for_leader();
                cluster.kill(leader);
                wait_until_processed(&cluster, &mut runner, &double_run(), enough);
                cluster.launch(leader);
                continue;
            }
            _ => {
                let command = wait_for("the command", || handler_pid(&runner));
                // The handler may have just exited by itself.
                let _gone = kill_process(command, Signal::KILL);
            }
        }

        runner.wait().unwrap();
        runner = start_member(&cluster, &double_run());
    }

    wait_until_processed(&cluster, &mut runner, &double_run(), records);
    let log = String::from_utf8(cluster.run_ok(&["tail", "--from", "start", "-o", "json"])).unwrap();
    let log = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let results = log.filter(|record| record["producer"] == "consumer/double");
    let results: Vec<u64> =
        results.map(|record| record["value"].as_str().unwrap().parse().unwrap()).collect();
    assert!(results.iter().copied().eq((0..records).map(|number| 2 * number)), "{} results", results.len());

    // After a seek, the active member continues from the new offset. Deleting the group stops the member.
    cluster.run_ok(&["consumer", "seek", "double", "0", "--yes"]);
    wait_for("the group to start again", || {
        (record_values(&cluster, &DOUBLED).len() > results.len()).then_some(())
    });
    cluster.run_ok(&["consumer", "delete", "double", "--yes"]);
    assert_eq!(runner.wait().unwrap().code(), Some(3));
    assert_eq!(run_json(&cluster, &["consumer", "list"]).len(), 0, "the group is not recreated");
}

#[test]
fn frozen_member_rejoins_its_group() {
    let cluster = Cluster::start_single();
    let append = |numbers: &str| {
        let input = cluster.path("numbers");
        fs::write(&input, numbers).unwrap();
        cluster.run_ok(&["append", "--producer", "numbers", "--continue", input.to_str().unwrap()]);
    };

    let doubled = |expected: &[&str]| {
        wait_for("the results", || (record_values(&cluster, &DOUBLED).len() >= expected.len()).then_some(()));
        assert_eq!(record_values(&cluster, &DOUBLED), expected);
    };
    append("1\n");
    let mut frozen = start_member(&cluster, &double_run());
    doubled(&["2"]);
    kill_process(Pid::from_child(&frozen), Signal::STOP).unwrap();

    let mut other = start_member(&cluster, &double_run());
    append("2\n");
    doubled(&["2", "4"]);
    kill_process(Pid::from_child(&frozen), Signal::CONT).unwrap();
    other.kill().unwrap();
    other.wait().unwrap();
    append("3\n");
    doubled(&["2", "4", "6"]);
    assert_eq!(frozen.try_wait().unwrap(), None, "the member that was frozen is still running");
    frozen.kill().unwrap();
    frozen.wait().unwrap();
}

#[test]
fn member_exits_on_sigterm_while_the_cluster_is_down() {
    let mut cluster = Cluster::start();
    let stderr = cluster.path("said");
    let input = cluster.path("numbers");
    fs::write(&input, "1\n").unwrap();
    cluster.run_ok(&["append", "--producer", "numbers", input.to_str().unwrap()]);

    // The member queries the cluster every second. With the longer TTL, it is already waiting for a response when it
    // loses its lock.
    let run = double_run().map(|arg| if arg == "1s" { "4s" } else { arg });
    let mut member = cluster.command(&[&["--request-timeout", "10min"], &run[..]].concat());
    let mut member = member.stdout(Stdio::null()).stderr(fs::File::create(&stderr).unwrap()).spawn().unwrap();
    wait_for("the result", || (record_values(&cluster, &DOUBLED) == ["2"]).then_some(()));
    cluster.kill_all();
    wait_for("the member to notice", || {
        fs::read_to_string(&stderr).unwrap().contains("lost the cluster").then_some(())
    });
    kill_process(Pid::from_child(&member), Signal::TERM).unwrap();
    assert_eq!(wait_for("the member to exit", || member.try_wait().unwrap()).code(), Some(143));
}

#[test]
fn invoice_numbers_are_gapless_whichever_process_is_killed() {
    let orders = env_number_or("SEQUOR_TEST_RECORDS", 2000);
    let kills = env_number_or("SEQUOR_TEST_KILLS", 6);
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../client/examples/invoices.py");
    let run = ["consumer", "run", "invoices", "--producer", "orders", "--ttl", "3s", "--state", "1", "--"];
    let run = [&run[..], &[python(), program]].concat();
    let cluster = Cluster::start_single();
    let input = cluster.path("orders");

    let mut runner = start_member(&cluster, &run);
    for kill in 0..=kills {
        // Append new orders in each round, so that every kill happens while orders are still unprocessed.
        let end = orders * (kill + 1) / (kills + 1);
        fs::write(&input, (0..end).map(|number| format!("{number}\n")).collect::<String>()).unwrap();
        let written = record_values(&cluster, &["--producer", "consumer/invoices"]).len();
        cluster.run_ok(&["append", "--producer", "orders", input.to_str().unwrap()]);
        if kill == kills {
            break;
        }

        let has_new_invoice = |runner: &mut Child| {
            if runner.try_wait().unwrap().is_some() {
                *runner = start_member(&cluster, &run);
            }
            let newest = cluster.run_ok(&["tail", "--producer", "consumer/invoices", "-n", "1"]);
            let newest = serde_json::from_slice::<Value>(&newest).ok()?["invoice"].as_u64()?;
            (newest > written as u64).then_some(())
        };
        wait_for("an invoice", || has_new_invoice(&mut runner));

        let victim = match kill % 3 {
            0 => handler_pid(&runner),
            1 => child_of(Pid::from_child(&runner)),
            _ => None,
        };

        // The victim may have just exited by itself.
        let _gone = kill_process(victim.unwrap_or(Pid::from_child(&runner)), Signal::KILL);
        runner.wait().unwrap();
        runner = start_member(&cluster, &run);
    }

    let invoices = wait_for("all invoices", || {
        if runner.try_wait().unwrap().is_some() {
            runner = start_member(&cluster, &run);
        }
        let invoices = record_values(&cluster, &["--producer", "consumer/invoices"]);
        (invoices.len() as u64 >= orders).then_some(invoices)
    });

    runner.kill().unwrap();
    runner.wait().unwrap();
    let expected = (0..orders).map(|order| format!("{{\"invoice\": {}, \"order\": \"{order}\"}}", order + 1));
    assert!(invoices.into_iter().eq(expected));
}
