//! Members that come and go, as real processes.

use std::fs;

use serde_json::Value;

use crate::cluster::{
    Cluster,
    appending::{Appending, Input, assert_log_is},
    free_listen, said, sequor, wait_for,
};

/// Runs a `member` command that has the cluster's directory as its first argument.
fn make(cluster: &Cluster, command: &str, rest: &[&str]) -> String {
    let output = sequor().args(["member", command]).arg(cluster.path("made")).args(rest).output().unwrap();
    assert!(output.status.success(), "{command} {rest:?}: {output:?}\n{}", cluster.logs());
    String::from_utf8(output.stdout).unwrap()
}

/// Each member's id, and its part.
fn seats(cluster: &Cluster) -> Vec<(u64, String)> {
    let listed = String::from_utf8(cluster.ok(&["member", "list", "-o", "json"])).unwrap();
    let members = listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    members
        .map(|member| (member["id"].as_u64().unwrap(), member["seat"].as_str().unwrap().to_owned()))
        .collect()
}

fn voters(ids: &[u64]) -> Vec<(u64, String)> {
    ids.iter().map(|id| (*id, "Voter".to_owned())).collect()
}

/// Waits until the process of a broker has ended by itself.
fn ends(cluster: &mut Cluster, id: usize) {
    let mut child = cluster.take(id - 1);
    wait_for("a removed broker to end", || child.try_wait().unwrap());
}

#[test]
fn a_lost_disk_is_replaced_by_a_new_broker() {
    let mut cluster = Cluster::start();
    let input = Input::new((0..2_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    assert_eq!(Appending::start(&cluster, "p", 100, &input).finish(), 2_000);
    let lost = (cluster.leader() + 1) % 3;
    let old = lost as u64 + 1;
    cluster.kill(lost);
    fs::remove_dir_all(cluster.path(&format!("made/broker-{old}"))).unwrap();

    let told = make(&cluster, "replace", &[&old.to_string()]);
    assert!(told.contains("member promote 4"), "{told}");
    cluster.launch_newcomer();
    cluster.ok(&["member", "promote", "4"]);
    cluster.ok(&["member", "promote", "4"]);
    let left: Vec<u64> = (1..=4).filter(|id| *id != old).collect();
    assert_eq!(seats(&cluster), voters(&left));
    cluster.whole();
    assert_log_is(&cluster, &input.bytes);

    // Without another one of the first three, the newcomer is needed for a majority.
    cluster.kill((lost + 1) % 3);
    let more = Input::new(b"one more\n".to_vec());
    assert_eq!(Appending::start(&cluster, "q", 1, &more).finish(), 2_001);
}

#[test]
fn three_become_five_and_three_others_while_leaders_die() {
    let mut cluster = Cluster::start();
    let input = Input::new((0..8_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    let mut appending = Appending::start(&cluster, "p", 20, &input);
    let mut fed = 0;
    let mut go_on = |appending: &mut Appending| {
        fed += 1_000;
        appending.feed(fed);
        appending.reach(fed - 500);
    };
    go_on(&mut appending);
    for id in ["4", "5"] {
        make(&cluster, "add", &[&free_listen(1)]);
        cluster.launch_newcomer();
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.ok(&["member", "promote", id]);
        cluster.launch(leader);
        go_on(&mut appending);
    }
    assert_eq!(seats(&cluster), voters(&[1, 2, 3, 4, 5]));
    for id in [1, 2] {
        // The one that leads, too: it hands over first.
        cluster.ok(&["member", "transfer", &id.to_string()]);
        cluster.ok(&["member", "remove", &id.to_string()]);
        ends(&mut cluster, id);
        go_on(&mut appending);
    }
    assert_eq!(appending.finish(), 8_000);
    assert_eq!(seats(&cluster), voters(&[3, 4, 5]));
    cluster.whole();
    assert_log_is(&cluster, &input.bytes);

    cluster.launch(0);
    ends(&mut cluster, 1);
    let log = fs::read_to_string(cluster.path("made/broker-1.log")).unwrap();
    assert!(log.contains("this broker was removed from the cluster"), "{log}");
}

#[test]
fn what_cannot_be_changed_is_refused_with_its_reason() {
    let cluster = Cluster::start();
    cluster.leader();
    for (args, code, reason) in [
        (&["member", "promote", "9"][..], 3, "broker 9 is not a member of this cluster"),
        (&["member", "transfer", "9"], 3, "broker 9 is not a member of this cluster"),
        (&["member", "move", "2", "nowhere"], 2, "HOST:PORT"),
    ] {
        let output = cluster.run(args);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
        assert!(said(&output).contains(reason), "{args:?}: {}", said(&output));
    }
    let output = sequor().args(["member", "replace"]).arg(cluster.path("made")).arg("7").output().unwrap();
    assert!(said(&output).contains("the cluster has no broker 7"), "{output:?}");
}
