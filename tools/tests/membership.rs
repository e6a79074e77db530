//! Membership changes with real processes.

use std::fs;

use serde_json::Value;

use crate::cluster::{
    Cluster,
    append_process::{AppendProcess, Input, assert_log_is},
    free_listen_addresses, sequor, stderr_of, wait_for,
};

/// Runs a `member` command that has the cluster's directory as its first argument.
fn member_command(cluster: &Cluster, command: &str, rest: &[&str]) -> String {
    let output = sequor().args(["member", command]).arg(cluster.path("made")).args(rest).output().unwrap();
    assert!(output.status.success(), "{command} {rest:?}: {output:?}\n{}", cluster.broker_log_tails());
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the id and the role of each member.
fn member_roles(cluster: &Cluster) -> Vec<(u64, String)> {
    let listed = String::from_utf8(cluster.run_ok(&["member", "list", "-o", "json"])).unwrap();
    let members = listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    members
        .map(|member| (member["id"].as_u64().unwrap(), member["role"].as_str().unwrap().to_owned()))
        .collect()
}

fn voters(ids: &[u64]) -> Vec<(u64, String)> {
    ids.iter().map(|id| (*id, "Voter".to_owned())).collect()
}

/// Waits until the process of a broker has exited by itself.
fn wait_for_exit(cluster: &mut Cluster, id: usize) {
    let mut child = cluster.take_process(id - 1);
    wait_for("a removed broker to exit", || child.try_wait().unwrap());
}

#[test]
fn broker_with_a_lost_disk_is_replaced_by_a_new_one() {
    let mut cluster = Cluster::start();
    let input = Input::new((0..2_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    assert_eq!(AppendProcess::start(&cluster, "p", 100, &input).finish(), 2_000);
    let lost = (cluster.wait_for_leader() + 1) % 3;
    let old = lost as u64 + 1;
    cluster.kill(lost);
    fs::remove_dir_all(cluster.path(&format!("made/broker-{old}"))).unwrap();

    let printed = member_command(&cluster, "replace", &[&old.to_string()]);
    assert!(printed.contains("member promote 4"), "{printed}");
    cluster.launch_new_member();
    cluster.run_ok(&["member", "promote", "4"]);
    cluster.run_ok(&["member", "promote", "4"]);
    let left: Vec<u64> = (1..=4).filter(|id| *id != old).collect();
    assert_eq!(member_roles(&cluster), voters(&left));
    cluster.wait_until_converged();
    assert_log_is(&cluster, &input.bytes);

    // With another of the original brokers down, the quorum needs the new broker.
    cluster.kill((lost + 1) % 3);
    let more = Input::new(b"one more\n".to_vec());
    assert_eq!(AppendProcess::start(&cluster, "q", 1, &more).finish(), 2_001);
}

#[test]
fn cluster_grows_to_five_and_shrinks_to_three_despite_leader_kills() {
    let mut cluster = Cluster::start();
    let input = Input::new((0..8_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    let mut appending = AppendProcess::start(&cluster, "p", 20, &input);
    let mut fed = 0;
    let mut append_more = |appending: &mut AppendProcess| {
        fed += 1_000;
        appending.feed(fed);
        appending.wait_for_offset(fed - 500);
    };
    append_more(&mut appending);
    for id in ["4", "5"] {
        member_command(&cluster, "add", &[&free_listen_addresses(1)]);
        cluster.launch_new_member();
        let leader = cluster.wait_for_leader();
        cluster.kill(leader);
        cluster.run_ok(&["member", "promote", id]);
        cluster.launch(leader);
        append_more(&mut appending);
    }
    assert_eq!(member_roles(&cluster), voters(&[1, 2, 3, 4, 5]));
    for id in [1, 2] {
        // Remove the current leader, which transfers leadership first.
        cluster.run_ok(&["member", "transfer", &id.to_string()]);
        cluster.run_ok(&["member", "remove", &id.to_string()]);
        wait_for_exit(&mut cluster, id);
        append_more(&mut appending);
    }
    assert_eq!(appending.finish(), 8_000);
    assert_eq!(member_roles(&cluster), voters(&[3, 4, 5]));
    cluster.wait_until_converged();
    assert_log_is(&cluster, &input.bytes);

    cluster.launch(0);
    wait_for_exit(&mut cluster, 1);
    let log = fs::read_to_string(cluster.path("made/broker-1.log")).unwrap();
    assert!(log.contains("this broker was removed from the cluster"), "{log}");
}

#[test]
fn invalid_membership_change_is_rejected_with_the_reason() {
    let cluster = Cluster::start();
    cluster.wait_for_leader();
    for (args, code, reason) in [
        (&["member", "promote", "9"][..], 3, "broker 9 is not a member of this cluster"),
        (&["member", "transfer", "9"], 3, "broker 9 is not a member of this cluster"),
        (&["member", "move", "2", "nowhere"], 2, "HOST:PORT"),
    ] {
        let output = cluster.run(args);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
        assert!(stderr_of(&output).contains(reason), "{args:?}: {}", stderr_of(&output));
    }

    let output = sequor().args(["member", "replace"]).arg(cluster.path("made")).arg("7").output().unwrap();
    assert!(stderr_of(&output).contains("the cluster has no broker 7"), "{output:?}");
}

#[test]
fn repeated_replace_says_how_to_continue_without_the_new_brokers_files() {
    let cluster = Cluster::start();
    member_command(&cluster, "replace", &["3"]);
    fs::remove_dir_all(cluster.path("made/member-4")).unwrap();

    let output = sequor().args(["member", "replace"]).arg(cluster.path("made")).arg("3").output().unwrap();
    assert!(stderr_of(&output).contains("run `sequor member remove 4`"), "{output:?}");
    cluster.run_ok(&["member", "remove", "4"]);
    assert!(member_command(&cluster, "replace", &["3"]).contains("member promote 5"));
}

#[test]
fn check_reports_a_broker_at_the_address_of_another_one() {
    let mut cluster = Cluster::start();
    let status = cluster.status();
    let address = |broker: usize| status[broker]["address"].as_str().unwrap();
    cluster.kill(1);
    cluster.kill(2);
    let config = cluster.path("made/broker-3.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace(address(2), address(1))).unwrap();
    cluster.launch(2);

    let expected = format!("another broker responds at {}, the address of broker 2", address(1));
    wait_for("the finding", || String::from_utf8(cluster.run(&["check"]).stdout).unwrap().find(&expected));
}
