//! `sequor reboot-lock`: machines that go down and come back, while brokers die, and the units of the documentation.

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use serde_json::Value;

use crate::cluster::{Cluster, wait_for};

const PAGE: &str = include_str!("../../docs/locks.md");

/// Asks for a machine whether it may go down, and waits for that.
fn ask(cluster: &Cluster, machine: &str) -> Child {
    let take = ["reboot-lock", "take", "--machine", machine];
    cluster.command(&take).stdout(Stdio::null()).spawn().unwrap()
}

/// The exit code of a command, and what it said.
fn run(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let output = cluster.run(&[&["reboot-lock"], args].concat());
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// The machines that may be down, and those that wait.
fn list(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    let listed = String::from_utf8(cluster.ok(&["reboot-lock", "list", "-o", "json"])).unwrap();
    let (mut down, mut waiting) = (Vec::new(), Vec::new());
    for line in listed.lines() {
        let shown: Value = serde_json::from_str(line).unwrap();
        let name = shown["machine"].as_str().unwrap().to_owned();
        if shown["down_since_ms"].is_null() { waiting.push(name) } else { down.push(name) }
    }
    (down, waiting)
}

#[test]
fn one_machine_is_down_at_a_time_until_it_is_well_again_whatever_dies() {
    let mut cluster = Cluster::start();
    assert!(ask(&cluster, "web-1").wait().unwrap().success());
    // The process that asked is gone, as with a reboot. The others wait in their order.
    let mut others = Vec::new();
    for machine in ["web-2", "web-3", "web-4"] {
        others.push(ask(&cluster, machine));
        wait_for("it to wait", || (list(&cluster).1.len() == others.len()).then_some(()));
    }
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.launch(leader);
    // One dies while it waits.
    others[1].kill().unwrap();
    others[1].wait().unwrap();
    assert_eq!(list(&cluster).0, ["web-1"]);
    assert_eq!(run(&cluster, &["take", "--machine", "web-1"]).0, 0, "it keeps what it has");
    let (code, said) = run(&cluster, &["take", "--machine", "web-5", "--no-wait"]);
    assert!(code == 3 && said.contains("web-1 may be down now"), "{code} {said}");

    assert_eq!(run(&cluster, &["release", "--machine", "web-1"]).0, 0);
    assert!(others[0].wait().unwrap().success());
    assert_eq!(list(&cluster).0, ["web-2"]);
    assert!(others[2].try_wait().unwrap().is_none());
    // It does not come back.
    cluster.kill_all();
    (0..3).for_each(|broker| cluster.launch(broker));
    assert_eq!(run(&cluster, &["remove", "web-2"]).0, 2);
    assert_eq!(list(&cluster).0, ["web-2"]);
    assert_eq!(run(&cluster, &["remove", "web-2", "--yes"]).0, 0);
    assert!(others[2].wait().unwrap().success());
    assert_eq!(list(&cluster), (vec!["web-4".to_owned()], vec![]));
    assert_eq!(run(&cluster, &["remove", "web-2", "--yes"]).0, 3, "it has no slot");
}

#[test]
fn all_machines_of_a_fleet_say_the_same_number_of_slots() {
    let cluster = Cluster::start();
    let take = |machine, slots| {
        run(&cluster, &["take", "--machine", machine, "--slots", slots, "--fleet", "db", "--no-wait"])
    };
    assert_eq!((take("a", "2").0, take("b", "2").0), (0, 0));
    assert_eq!(take("c", "2").0, 3);
    let (code, said) = take("c", "3");
    assert!(code == 2 && said.contains("the lock has 2 slots"), "{code} {said}");
    assert_eq!(run(&cluster, &["take", "--machine", "c", "--no-wait"]).0, 0, "another fleet has its own");
}

#[test]
fn the_units_of_the_documentation_are_units() {
    let dir = tempfile::tempdir().unwrap();
    let mut units = Vec::new();
    for text in PAGE.split("```ini\n").skip(1).map(|rest| rest.split("```").next().unwrap()) {
        let name = text.lines().next().unwrap().rsplit('/').next().unwrap();
        let text = text.replace("/usr/bin/sequor", env!("CARGO_BIN_EXE_sequor"));
        // What is verified is not whether these are installed here.
        let text = text.replace("/usr/bin/curl", "/bin/true").replace("/usr/bin/systemctl", "/bin/true");
        fs::write(dir.path().join(name), text).unwrap();
        units.push(dir.path().join(name));
    }
    assert_eq!(units.len(), 3);
    match Command::new("systemd-analyze").arg("verify").args(&units).output() {
        Err(absent) => eprintln!("skipped: systemd-analyze: {absent}"),
        Ok(verified) => {
            let said = String::from_utf8_lossy(&verified.stderr);
            let own = said.lines().filter(|line| line.contains("fleet-"));
            assert_eq!(own.collect::<Vec<_>>(), Vec::<&str>::new(), "{verified:?}");
        }
    }
}
