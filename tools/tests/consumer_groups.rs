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
use sequor_client::{Client, Config, Record, protocol::Offset};
use sequor_test_support::python;
use serde_json::Value;

use crate::cluster::{Cluster, env_number_or, wait_for};

/// A handler that doubles numbers. Records that arrive together are acknowledged together.
const DOUBLE: &str = "
import json, os
rest = b''
while data := os.read(0, 1 << 16):
    *lines, rest = (rest + data).split(b'\\n')
    records = [json.loads(line) for line in lines]
    if records:
        results = [str(2 * int(record['value'])) for record in records]
        print(json.dumps({'ack': records[-1]['offset'], 'results': results}), flush=True)
";

/// A handler that appends its own name to each value, and fails or hangs if the value asks for it.
const HANDLER: &str = "
import json, os, signal, sys, time
for line in sys.stdin:
    record = json.loads(line)
    value = record['value']
    if 'bad' in value and not os.path.exists('fixed'):
        open('failed', 'a').write(value + '\\n')
        sys.exit('cannot read ' + value)
    if 'unlucky' in value and not os.path.exists('killed'):
        open('killed', 'w')
        os.kill(os.getpid(), signal.SIGKILL)
    if 'slow' in value and not os.path.exists('fixed'):
        time.sleep(600)
    print(json.dumps({'ack': record['offset'], 'results': [value + '>' + sys.argv[1]]}), flush=True)
";

fn double_run() -> [&'static str; 11] {
    ["consumer", "run", "double", "--producer", "numbers", "--ttl", "1s", "--", python(), "-c", DOUBLE]
}

/// The `tail` flags that select the results of the group `double`.
const DOUBLED: [&str; 2] = ["--producer", "consumer/double"];

/// Starts a member whose command does not write to the output of the tests.
fn start_member(cluster: &Cluster, args: &[&str]) -> Child {
    cluster.command(args).stdout(Stdio::null()).spawn().unwrap()
}

/// Runs a group with the handler `HANDLER` in the cluster's directory. Returns its exit code and stderr.
fn run_handler(cluster: &Cluster, group: &str, flags: &[&str]) -> (i32, String) {
    let command = ["--until-end", "--", python(), "-c", HANDLER, group];
    let mut command = cluster.command(&[&["consumer", "run", group], flags, &command].concat());
    let output = command.current_dir(cluster.path("")).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Returns the JSON objects that a command prints.
fn run_json(cluster: &Cluster, args: &[&str]) -> Vec<Value> {
    let printed = String::from_utf8(cluster.run_ok(&[args, &["-o", "json"]].concat())).unwrap();
    printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the values of the records that match the `tail` flags in `filter`.
fn record_values(cluster: &Cluster, filter: &[&str]) -> Vec<String> {
    let all = cluster.run(&[&["tail", "--from", "start"], filter].concat());
    // Code 3 means that the group has not started yet, so there is no producer with this name.
    assert!(matches!(all.status.code(), Some(0 | 3)), "{all:?}");
    String::from_utf8(all.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Returns the committed offset of the first group, or 0 if the cluster does not respond.
fn committed_offset(cluster: &Cluster) -> u64 {
    let listed = cluster.run(&["consumer", "list", "-o", "json"]);
    let groups = String::from_utf8(listed.stdout).unwrap();
    let group = groups.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    group.filter_map(|group| group["position"].as_u64()).next().unwrap_or_default()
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
fn read_only_command_runs_in_the_requested_delivery_mode() {
    let cluster = Cluster::start_single();
    let input = cluster.path("numbers");
    fs::write(&input, "1\n2\n3\n").unwrap();
    cluster.run_ok(&["append", input.to_str().unwrap()]);

    let count = |mode: &str, command: &str| {
        let args = ["consumer", "run", "count", "--until-end", "--mode", mode, "--", "sh", "-c", command];
        let output = cluster.run(&args);
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, stderr) = count("exactly-once", "wc -l");
    assert!(code == 1 && stderr.contains('3'), "the command's output is not an acknowledgement: {stderr}");
    let (code, stderr) = count("at-most-once", "wc -l >&2");
    assert!(code == 0 && stderr.contains('3'), "{stderr}");

    for (moment, expected) in [("1h", 0), ("2099-01-01T00:00:00Z", 3)] {
        cluster.run_ok(&["consumer", "seek", "count", "--since", moment, "--yes"]);
        assert_eq!(committed_offset(&cluster), expected, "{moment}");
    }
    cluster.run_ok(&["consumer", "delete", "count", "--yes"]);
    assert_eq!(cluster.run(&["consumer", "lag", "count"]).status.code(), Some(3));
}

#[test]
fn group_advances_past_filtered_records_and_reports_trimmed_ones() {
    let cluster = Cluster::start_single();
    let input = cluster.path("keyed");
    fs::write(&input, "a\t1\nb\t2\nb\t3\nb\t4\n").unwrap();
    cluster.run_ok(&["append", "--key-separator", "\t", "--producer", "p", input.to_str().unwrap()]);
    let args = ["consumer", "run", "g", "--key", "a", "--until-end", "--", python(), "-c", DOUBLE];
    cluster.run_ok(&args);
    let position = committed_offset(&cluster);
    assert!(position >= 4, "the group should have skipped the last three records, but is at {position}");
    cluster.run_ok(&["trim", "--before", "4"]);
    cluster.run_ok(&args);

    cluster.run_ok(&["consumer", "seek", "g", "4", "--yes"]);
    fs::write(&input, "a\t5\n").unwrap();
    cluster.run_ok(&["append", "--key-separator", "\t", "--producer", "q", input.to_str().unwrap()]);
    let end = String::from_utf8(cluster.run_ok(&["tail", "--from", "-1", "-o", "json"])).unwrap();
    let end = serde_json::from_str::<Value>(&end).unwrap()["offset"].as_u64().unwrap() + 1;
    cluster.run_ok(&["trim", "--before", &end.to_string(), "--yes"]);
    let rejected = cluster.run(&args);
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert!(
        rejected.status.code() == Some(1) && stderr.contains("consumer seek g --skip-trimmed"),
        "{stderr}"
    );
    let lag = String::from_utf8(cluster.run_ok(&["consumer", "lag", "g", "-o", "json"])).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&lag).unwrap()["trimmed"], 1, "{lag}");
    assert_eq!(cluster.run(&["consumer", "seek", "g", "0"]).status.code(), Some(3), "offset 0 is trimmed");
}

#[test]
async fn library_consumer_recovers_its_state_and_dead_letters() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "a\nb\nc\n").unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);

    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    let builder = || client.consumer("invoices").producer("orders");
    for expected in [1, 2] {
        let mut orders = builder().join().await.unwrap();
        let number =
            orders.state().map_or(Ok(1), |state| String::from_utf8_lossy(state).parse::<u64>()).unwrap();
        assert_eq!(number, expected);

        let order = orders.recv().await.unwrap();
        orders.set_state((number + 1).to_string());
        orders
            .commit_with(&order, [Record::new(format!("invoice {number}: {}", order.offset))])
            .await
            .unwrap();

        // Uncommitted progress is discarded, including its state.
        orders.recv().await.unwrap();
        orders.set_state("100");
        orders.leave().await.unwrap();
    }

    let mut orders = builder().join().await.unwrap();
    let last = orders.recv().await.unwrap();
    assert_eq!(orders.record_failure().await.unwrap(), 1);

    orders.dead_letter(last.offset, "no price").await.unwrap();
    assert!(orders.next_retry().await.unwrap().is_none());
    assert!(client.dead_letters().retry("invoices", last.offset).await.unwrap());
    assert_eq!(orders.next_retry().await.unwrap(), Some(last.clone()));

    orders.commit_with(&last, [Record::new("invoice 3")]).await.unwrap();
    assert_eq!(client.dead_letters().list("invoices", Offset(0)).await.unwrap(), []);
    orders.leave().await.unwrap();
    assert_eq!(
        record_values(&cluster, &["--producer", "consumer/invoices"]),
        ["invoice 1: 0", "invoice 2: 1", "invoice 3"]
    );
}

#[test]
fn trimming_other_producers_records_does_not_stop_a_filtered_group() {
    let cluster = Cluster::start_single();
    let append = |producer: &str, count: u64| {
        let input = cluster.path(producer);
        fs::write(&input, (0..count).map(|number| format!("{number}\n")).collect::<String>()).unwrap();
        cluster.run_ok(&["append", "--producer", producer, input.to_str().unwrap()]);
    };
    let end = || run_json(&cluster, &["tail", "-n", "1"])[0]["offset"].as_u64().unwrap() + 1;
    let trim = |before: u64| cluster.run_ok(&["trim", "--no-wait", "--before", &before.to_string()]);
    let run = || run_handler(&cluster, "g", &["--producer", "orders"]);
    append("orders", 2);
    append("others", 5);
    assert_eq!(run().0, 0);

    // Append an order after many records of other producers.
    append("others", 10);
    let order = end();
    append("orders", 3);
    trim(order);
    assert_eq!(run().0, 0);
    assert_eq!(record_values(&cluster, &["--producer", "consumer/g"]), ["2>g"]);

    // Only records of other producers are trimmed.
    append("others", 15);
    trim(end());
    assert_eq!(run_json(&cluster, &["consumer", "lag", "g"])[0]["lag"], 0);
    assert_eq!(run().0, 0);

    // An unprocessed order is trimmed.
    append("orders", 4);
    append("others", 20);
    cluster.run_ok(&["trim", "--no-wait", "--before", &end().to_string(), "--yes"]);
    let (code, stderr) = run();
    assert!(code == 1 && stderr.contains("were trimmed before this group had processed them"), "{stderr}");
}

#[test]
fn results_still_being_read_are_not_deleted_and_harmless_trims_stop_no_group() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("orders"), "1\n2\n").unwrap();
    fs::write(cluster.path("keyed"), "eu/1\ta\n").unwrap();
    cluster.run_ok(&["append", "--producer", "orders", cluster.path("orders").to_str().unwrap()]);
    let keyed = ["append", "--producer", "keyed", "--key-separator", "\t"];
    cluster.run_ok(&[&keyed[..], &[cluster.path("keyed").to_str().unwrap()]].concat());
    assert_eq!(run_handler(&cluster, "eu", &["--key", "eu/"]).0, 0);
    assert_eq!(run_handler(&cluster, "bills", &["--producer", "orders"]).0, 0);

    // Another group has started on the results of `bills`, but has not finished.
    let mails = ["--producer", "consumer/bills"];
    let run = [&["consumer", "run", "mails"][..], &mails, &["--until-end", "--", "false"]].concat();
    assert!(!cluster.run(&run).status.success());
    for rejected in [
        &["consumer", "delete", "bills", "--yes"][..],
        &["producer", "retire", "consumer/bills", "--delete", "--yes"],
    ] {
        let rejected = cluster.run(rejected);
        let stderr = String::from_utf8(rejected.stderr).unwrap();
        assert_eq!(rejected.status.code(), Some(3), "{stderr}");
        assert!(
            stderr.contains("group mails filters by the producer name consumer/bills, and has unprocessed"),
            "{stderr}"
        );
    }
    assert_eq!(run_handler(&cluster, "mails", &mails).0, 0);
    assert_eq!(
        record_values(&cluster, &["--producer", "consumer/mails"]),
        ["1>bills>mails", "2>bills>mails"]
    );

    // No group needs these records any more. The groups can continue after the trim, although they have not committed
    // past the records.
    let end = run_json(&cluster, &["tail", "-n", "1"])[0]["offset"].as_u64().unwrap() + 1;
    cluster.run_ok(&["trim", "--no-wait", "--before", &end.to_string()]);
    for (group, flags) in [("eu", ["--key", "eu/"]), ("mails", mails)] {
        assert_eq!(run_json(&cluster, &["consumer", "lag", group])[0]["lag"], 0);
        assert_eq!(run_handler(&cluster, group, &flags), (0, String::new()));
    }
    cluster.run_ok(&["consumer", "delete", "bills", "--yes"]);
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

#[test]
fn groups_that_consume_each_others_results_terminate() {
    let cluster = Cluster::start_single();
    fs::write(cluster.path("hello"), "hello\n").unwrap();
    cluster.run_ok(&["append", cluster.path("hello").to_str().unwrap()]);

    let mut all = Vec::new();
    loop {
        for group in ["a", "b", "c"] {
            assert_eq!(run_handler(&cluster, group, &[]).0, 0);
        }
        let before = std::mem::replace(&mut all, record_values(&cluster, &[]));
        assert!(all.len() <= 16, "a group processes its own results in a cycle: {all:?}");
        if all == before {
            break;
        }
    }

    // Each group has processed each result of the other groups exactly once.
    let mut all: Vec<_> = all.iter().map(|value| value.replace(['>'], "")).collect();
    all.sort();
    let chains =
        ["", "a", "ab", "abc", "ac", "acb", "b", "ba", "bac", "bc", "bca", "c", "ca", "cab", "cb", "cba"];
    assert_eq!(all, chains.map(|chain| format!("hello{chain}")));

    // No group has any lag, although all groups have appended results since.
    for group in run_json(&cluster, &["consumer", "list"]) {
        assert_eq!(group["lag"], 0, "{group}");
    }
}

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
fn group_skips_or_repeats_records_only_on_explicit_request() {
    let cluster = Cluster::start_single();
    for producer in ["a", "b"] {
        fs::write(cluster.path(producer), format!("{producer}1\n{producer}2\n")).unwrap();
        cluster.run_ok(&["append", "--producer", producer, cluster.path(producer).to_str().unwrap()]);
    }
    let rejected = |args: &[&str]| {
        let output = cluster.run(args);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(3), "{stderr}");
        stderr
    };
    let results = || record_values(&cluster, &["--producer", "consumer/g"]);

    // With a typo in the producer name, the group skips all records.
    let (code, stderr) = run_handler(&cluster, "g", &["--producer", "bb"]);
    assert!(code == 0 && stderr.contains("producer bb does not exist"), "{stderr}");
    let (code, stderr) = run_handler(&cluster, "g", &["--producer", "b"]);
    assert!(
        code == 3 && stderr.contains("with --producer bb") && stderr.contains("--change-filter"),
        "{stderr}"
    );
    assert_eq!(run_handler(&cluster, "g", &["--producer", "b", "--change-filter"]).0, 0);
    assert_eq!(results(), [""; 0]);
    let stderr = rejected(&["consumer", "seek", "g", "0"]);
    assert!(stderr.contains("again") && stderr.contains("--yes"), "{stderr}");
    cluster.run_ok(&["consumer", "seek", "g", "0", "--yes"]);
    let forward = String::from_utf8(cluster.run(&["consumer", "seek", "g", "3"]).stderr).unwrap();
    assert!(forward.contains("skips 1 record that it has not processed, starting at offset 2"), "{forward}");
    assert_eq!(run_handler(&cluster, "g", &["--producer", "b"]).0, 0);
    assert_eq!(results(), ["b2>g"]);
    assert_eq!(run_handler(&cluster, "g", &[]).0, 3);

    // The member exits with an error, so that a supervisor restarts it.
    let left = cluster.run(&["consumer", "run", "h", "--", "true"]);
    let stderr = String::from_utf8(left.stderr).unwrap();
    assert!(left.status.code() == Some(1) && stderr.contains("the command exited"), "{stderr}");
    let stderr = rejected(&["trim", "--before", "99999999"]);
    assert!(stderr.contains("has not processed 5 records, starting at offset 0"), "{stderr}");
}

/// Appends lines after the producer's existing records.
fn append(cluster: &Cluster, producer: &str, lines: &str) {
    let input = cluster.path("input");
    fs::write(&input, lines).unwrap();
    cluster.run_ok(&[
        "append",
        "--producer",
        producer,
        "--continue",
        "--key-separator",
        "\t",
        input.to_str().unwrap(),
    ]);
}

/// Trims the whole log without regard to the groups, as retention does.
async fn trim_all(cluster: &Cluster) {
    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    let before = client.end().await.unwrap().end;
    client.call(sequor_client::protocol::TrimRequest { before, reclaim_now: true }).await.unwrap();
    client.close().await.unwrap();
}

/// Returns the findings of `check` about consumer groups.
fn findings(cluster: &Cluster, flags: &[&str]) -> Vec<String> {
    let report = cluster.run(&[&["check", "-o", "json"], flags].concat());
    let report: Value = serde_json::from_slice(&report.stdout).unwrap();
    let all = report["findings"].as_array().unwrap().iter();
    all.filter_map(|it| Some(it["message"].as_str()?.strip_prefix("the consumer group ")?.to_owned()))
        .collect()
}

#[test]
async fn only_a_group_that_missed_records_stops_and_it_resumes_without_duplicates() {
    let cluster = Cluster::start_single();
    let groups = [
        ("parted", &["--producer", "daily", "--partitions", "2"][..]),
        ("keyed", &["--key", "eu"]),
        ("starred", &["--producer", "dai*"]),
        ("plain", &["--producer", "daily"]),
    ];
    append(&cluster, "daily", "eu\tmonday\n");
    for (group, flags) in groups {
        assert_eq!(run_handler(&cluster, group, flags).0, 0);
    }
    append(&cluster, "noise", &"us\tnoise\n".repeat(50));
    trim_all(&cluster).await;
    assert_eq!(findings(&cluster, &["--group-wait", "0s"]), [""; 0]);
    for (group, flags) in groups {
        assert_eq!(run_handler(&cluster, group, flags), (0, String::new()), "{group} has missed nothing");
    }

    // A new producer reuses the name, and writes as many records as the first one.
    cluster.run_ok(&["producer", "retire", "daily", "--delete", "--yes"]);
    append(&cluster, "daily", "eu\ttuesday\n");
    trim_all(&cluster).await;
    append(&cluster, "daily", "eu\twednesday\n");
    let found = findings(&cluster, &[]);
    assert!(found.len() == 4 && found.iter().all(|it| it.contains("has lost 1 record:")), "{found:?}");
    for (group, flags) in groups {
        let (code, stderr) = run_handler(&cluster, group, flags);
        assert!(
            code == 1 && stderr.contains(&format!("`sequor consumer seek {group} --skip-trimmed`")),
            "{stderr}"
        );

        let skipped =
            String::from_utf8(cluster.run(&["consumer", "seek", group, "--skip-trimmed"]).stderr).unwrap();
        assert!(skipped.contains("skips 1 record that"), "{skipped}");
        assert_eq!(run_handler(&cluster, group, flags).0, 0);
        assert_eq!(
            record_values(&cluster, &["--producer", &format!("consumer/{group}*")]),
            [format!("wednesday>{group}")]
        );
    }
    assert_eq!(findings(&cluster, &["--group-wait", "0s"]), [""; 0]);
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
async fn filtered_tail_overtaken_by_a_trim_fails_only_if_it_missed_a_record() {
    let mut cluster = Cluster::start();
    append(&cluster, "orders", "k\t1\n");
    let printed = cluster.path("printed");
    let mut tail = cluster.command(&["tail", "-f", "--producer", "orders"]);
    let tail = tail.stdout(fs::File::create(&printed).unwrap()).stderr(Stdio::piped()).spawn().unwrap();
    let has =
        |lines: &str| wait_for(lines, || (fs::read_to_string(&printed).unwrap() == lines).then_some(()));
    has("1\n");

    for is_missed in [false, true] {
        // The tail is stopped while the log advances, and its connections are broken by a restart of the brokers.
        kill_process(Pid::from_child(&tail), Signal::STOP).unwrap();
        cluster.kill_all();
        (0..3).for_each(|broker| cluster.launch(broker));
        append(&cluster, if is_missed { "orders" } else { "noise" }, "k\tgone\n");
        trim_all(&cluster).await;
        append(&cluster, "orders", "k\t2\n");
        kill_process(Pid::from_child(&tail), Signal::CONT).unwrap();
        has("1\n2\n");
    }

    let ended = tail.wait_with_output().unwrap();
    let stderr = String::from_utf8(ended.stderr).unwrap();
    assert!(
        ended.status.code() == Some(3) && stderr.contains("from offset 3 to 3 were trimmed"),
        "{}: {stderr}",
        ended.status
    );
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
fn sigterm_closes_the_input_of_the_commands_of_partitions() {
    let cluster = Cluster::start_single();
    let run =
        ["consumer", "run", "g", "--partitions", "1", "--", "sh", "-c", "trap '' TERM; touch started; cat"];
    let mut member = cluster.command(&run).current_dir(cluster.path("")).spawn().unwrap();
    wait_for("the command", || cluster.path("started").exists().then_some(()));
    kill_process(Pid::from_child(&member), Signal::TERM).unwrap();
    wait_for("the member to exit", || member.try_wait().unwrap());
}

#[test]
fn members_share_partitions_and_rebalance() {
    let cluster = Cluster::start_single();
    let orders: Vec<_> = (0..300).map(|number| format!("order {number:03}")).collect();
    let lines =
        orders.iter().enumerate().map(|(number, order)| format!("customer {}\t{order}\n", number % 20));
    fs::write(cluster.path("orders"), lines.collect::<String>()).unwrap();
    let file = cluster.path("orders");
    cluster.run_ok(&["append", "--producer", "orders", "--key-separator", "\t", file.to_str().unwrap()]);
    let slow = HANDLER.replace("    value =", "    time.sleep(0.02)\n    value =");
    let run = |partitions: &'static str, command: &str| {
        let flags = ["--producer", "orders", "--ttl", "1s", "--prefetch", "2", "--until-end"];
        let partitions = ["--partitions", partitions].into_iter().filter(|_| !partitions.is_empty());
        let command = ["--", python(), "-c", command, "bill"].into_iter();
        let args: Vec<_> =
            ["consumer", "run", "bill"].into_iter().chain(flags).chain(partitions).chain(command).collect();
        let mut member = cluster.command(&args);
        member.current_dir(cluster.path("")).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    // Returns the process that owns each partition.
    let holders = || {
        let groups = String::from_utf8(cluster.run_ok(&["consumer", "list"])).unwrap();
        let member = |line: &str| line.rsplit_once("process ").map(|(_, member)| member.trim().to_owned());
        groups.lines().filter_map(member).collect::<Vec<_>>()
    };
    let shares = |expected: &[usize]| {
        wait_for("the members to share the work", || {
            let holders = holders();
            let mut names = holders.clone();
            names.sort_unstable();
            names.dedup();
            let count = |name: &String| holders.iter().filter(|holder| *holder == name).count();
            let mut shares: Vec<_> = names.iter().map(count).collect();
            shares.sort_unstable();
            (shares == expected).then_some(())
        });
    };
    let mut first = run("4", &slow);
    shares(&[4]);
    let second = run("4", &slow);
    let third = run("4", &slow);
    shares(&[1, 1, 2]);
    first.kill().unwrap();
    first.wait().unwrap();
    for member in [second, third] {
        let output = member.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let mut results = record_values(&cluster, &["--producer", "consumer/bill/*"]);
    results.sort_unstable();
    let expected: Vec<_> = orders.iter().map(|order| format!("{order}>bill")).collect();
    assert_eq!(results, expected);
    let lag = &run_json(&cluster, &["consumer", "lag", "bill"])[0];
    assert!(lag["group"] == "bill" && lag["lag"] == 0, "{lag}");

    let alone = run("", HANDLER).wait_with_output().unwrap();
    let stderr = String::from_utf8(alone.stderr).unwrap();
    assert!(alone.status.code() == Some(3) && stderr.contains("--partitions 4"), "{stderr}");
    let later: String = (0..20).map(|number| format!("customer {number}\tlater order\n")).collect();
    fs::write(&file, format!("customer 1\tbad order\n{later}")).unwrap();
    cluster.run_ok(&[
        "append",
        "--producer",
        "orders",
        "--continue",
        "--key-separator",
        "\t",
        file.to_str().unwrap(),
    ]);
    wait_for("another partition to pass the bad order", || {
        let failed = run("4", HANDLER).wait_with_output().unwrap();
        assert_eq!(failed.status.code(), Some(1), "{failed:?}");
        (record_values(&cluster, &["--producer", "consumer/bill/*"]).len() > 300).then_some(())
    });
    assert_eq!(
        run("8", HANDLER).wait().unwrap().code(),
        Some(3),
        "a partition has not processed its last record"
    );
    fs::write(cluster.path("fixed"), "").unwrap();
    for partitions in ["4", "8"] {
        let output = run(partitions, HANDLER).wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(run_json(&cluster, &["consumer", "list"]).len(), 8);
    assert_eq!(record_values(&cluster, &["--producer", "consumer/bill/*"]).len(), 321);
    cluster.run_ok(&["consumer", "delete", "bill", "--yes"]);
    assert_eq!(run_json(&cluster, &["consumer", "list"]).len(), 0);
}
