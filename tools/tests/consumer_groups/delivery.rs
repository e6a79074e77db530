//! What a group delivers: delivery modes, state, seeks, and the results of other groups.

use std::fs;

use sequor_client::{Client, Config, HandlerError, Record, TailRecord, protocol::Offset};

use super::{committed_offset, record_values, run_handler, run_json};
use crate::cluster::Cluster;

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
    orders.dead_letter(last.offset, "no price").await.unwrap();
    orders.leave().await.unwrap();

    let bill = async |order: TailRecord, number: u64| -> Result<_, HandlerError> {
        Ok(([Record::new(format!("invoice {number}: {}", order.offset))], number + 1))
    };
    let run = || builder().handler_loop().until_offset(Offset(3)).run_with_state(&bill);
    assert_eq!(run().await.unwrap().processed, 0, "the dead letter is not queued for retry");
    assert!(client.dead_letters().retry("invoices", last.offset).await.unwrap());
    assert_eq!(run().await.unwrap().processed, 1);
    assert_eq!(client.dead_letters().list("invoices", Offset(0)).await.unwrap(), []);
    assert_eq!(
        record_values(&cluster, &["--producer", "consumer/invoices"]),
        ["invoice 1: 0", "invoice 2: 1", "invoice 3: 2"]
    );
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
