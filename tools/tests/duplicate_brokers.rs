//! Copies of brokers that run beside the originals, as after cloning virtual machines.

use std::fs;

use rustix::process::Signal;

use crate::cluster::{
    CHECK, Cluster,
    append_process::{AppendProcess, Input, assert_log_is},
    exit_code_of, send_signal, wait_for,
};

/// Returns a running cluster, and stopped copies of its brokers.
fn start_with_copies() -> (Cluster, Cluster) {
    let mut cluster = Cluster::start();
    cluster.run_ok(&["kv", "put", "key", "before the copy"]);
    cluster.wait_until_converged();
    cluster.kill_all();
    let copies = cluster.copy();
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.wait_until_converged();
    (cluster, copies)
}

/// Returns the report about a process at `source` that has the identity of the broker with this index.
fn report(cluster: &Cluster, broker: usize, source: &str, responder: &str) -> String {
    format!(
        "a process at {source} claims to be broker {}, but {responder} responds at its registered address {}",
        broker + 1,
        cluster.address(broker)
    )
}

#[test]
fn originals_survive_rolling_restarts_beside_their_copies() {
    let (mut cluster, mut copies) = start_with_copies();
    let sources = [0, 1, 2].map(|broker| copies.launch_at_free_address(broker));
    let input = Input::new((0..300).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    let mut appending = AppendProcess::start(&cluster, "p", 1, &input);
    for (broker, lines) in [(0, 100), (1, 200), (2, 300)] {
        cluster.run_ok(&["member", "transfer", &(broker + 1).to_string()]);
        appending.feed(lines);
        let mut process = cluster.take_process(broker);
        send_signal(&process, Signal::TERM);
        assert!(wait_for("the broker to stop", || process.try_wait().unwrap()).success());
        appending.wait_for_offset(lines - 50);
        cluster.launch(broker);
        cluster.run_ok(&["status", "--wait", "30s"]);
    }
    assert_eq!(appending.finish(), 300);
    assert_log_is(&cluster, &input.bytes);

    for (broker, source) in sources.iter().enumerate() {
        let report = report(&cluster, broker, source, "another process");
        cluster.wait_for_critical_finding(&report);
        assert!(String::from_utf8(cluster.run_ok(&["status"])).unwrap().contains(&report));
        cluster.wait_for_log((broker + 1) % 3, &format!("rejected a peer: a process at {source}"));
        copies.wait_for_log(broker, &report);
        assert!(!copies.log(broker).contains("is the leader"), "{}", copies.log(broker));
    }

    copies.kill_all();
    wait_for("the reports to end", || cluster.run(CHECK).status.success().then_some(()));
}

#[test]
fn copies_form_no_quorum_while_their_originals_are_down() {
    let (mut cluster, mut copies) = start_with_copies();
    let sources = [1, 2].map(|broker| {
        cluster.kill(broker);
        copies.launch_at_free_address(broker)
    });

    let findings = cluster.wait_for_critical_finding(&report(&cluster, 1, &sources[0], "nothing"));
    for expected in ["there is no leader", "broker 2 is unreachable", "broker 3 is unreachable"] {
        assert!(findings.contains(expected), "{findings}");
    }
    assert_ne!(exit_code_of(&cluster.run(&["kv", "put", "key", "x", "--request-timeout", "1s"])), 0);

    cluster.launch(1);
    cluster.run_ok(&["kv", "put", "key", "afterwards"]);
}

#[test]
fn repairs_neither_serve_nor_consult_a_copy() {
    let (mut cluster, mut copies) = start_with_copies();
    cluster.kill(0);
    cluster.kill(1);
    fs::remove_file(cluster.path("made/broker-1/vote")).unwrap();
    fs::remove_file(copies.path("made/broker-2/vote")).unwrap();
    cluster.launch(0);
    let source = copies.launch_at_free_address(1);

    // Broker 1 is repairing itself, and broker 3 is serving.
    for broker in [0, 2] {
        cluster.wait_for_log(broker, &report(&cluster, 1, &source, "nothing"));
    }
    let recovered = "all members have reported their terms; this broker votes";
    assert!(!cluster.log(0).contains(recovered) && !copies.log(1).contains(recovered));

    cluster.launch(1);
    cluster.wait_until_converged();
}

#[test]
fn copy_that_starts_before_the_original_is_not_pinned() {
    let mut cluster = Cluster::create("127.0.0.1");
    let mut copies = cluster.copy();
    cluster.launch(0);
    let source = copies.launch_at_free_address(1);
    copies.wait_for_log(1, "connected to peer");

    cluster.launch(1);
    cluster.run_ok(&["kv", "put", "key", "value"]);
    cluster.wait_for_critical_finding(&report(&cluster, 1, &source, "another process"));

    let count_connections = || cluster.log(0).matches("connected").count();
    let before = count_connections();
    copies.kill(1);
    let source = copies.launch_at_free_address(1);
    cluster.wait_for_log(0, &report(&cluster, 1, &source, "another process"));
    assert_eq!(count_connections(), before, "a copy interrupts no connection of the original");
}

#[test]
fn old_machine_of_a_moved_broker_is_rejected() {
    let (mut cluster, mut copies) = start_with_copies();
    let old = cluster.address(1);
    cluster.kill(1);
    let new = cluster.launch_at_free_address(1);
    cluster.run_ok(&["member", "move", "2", &new]);
    wait_for("broker 1 to apply the move", || cluster.path("made/broker-1/addresses").exists().then_some(()));

    // The checkpoint from which broker 1 restarts has the old address.
    cluster.kill_all();
    copies.launch(1);
    cluster.launch(0);
    cluster.wait_for_log(
        0,
        &format!("{old} claims to be broker 2, but nothing responds at its registered address {new}"),
    );
    assert!(!copies.log(1).contains("is the leader"), "{}", copies.log(1));
}
