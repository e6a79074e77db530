//! `sequor reboot-lock`: hosts that reboot while brokers crash, and the systemd units in the documentation.

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use sequor_test_support::mark_skipped;
use serde_json::Value;

use crate::cluster::{Cluster, wait_for};

const PAGE: &str = include_str!("../../docs/reboots.md");

/// Starts a process that waits for a reboot slot for `machine`.
fn spawn_slot_waiter(cluster: &Cluster, machine: &str) -> Child {
    let take = ["reboot-lock", "take", "--machine", machine];
    cluster.command(&take).stdout(Stdio::null()).spawn().unwrap()
}

/// Runs a `reboot-lock` command. Returns its exit code and stderr.
fn run(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let output = cluster.run(&[&["reboot-lock"], args].concat());
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Returns the hosts that hold a slot, and those that are waiting.
fn holders_and_waiters(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    let listed = String::from_utf8(cluster.run_ok(&["reboot-lock", "list", "-o", "json"])).unwrap();
    let mut down = Vec::new();
    let mut waiting = Vec::new();
    for line in listed.lines() {
        let row: Value = serde_json::from_str(line).unwrap();
        let name = row["machine"].as_str().unwrap().to_owned();
        if row["down_since_ms"].is_null() { waiting.push(name) } else { down.push(name) }
    }
    (down, waiting)
}

#[test]
fn one_host_reboots_at_a_time_until_it_releases_despite_crashes() {
    let mut cluster = Cluster::start();
    assert!(spawn_slot_waiter(&cluster, "web-1").wait().unwrap().success());
    // The process that took the slot has exited, as in a reboot. The other hosts queue in order.
    let mut others = Vec::new();
    for machine in ["web-2", "web-3", "web-4"] {
        others.push(spawn_slot_waiter(&cluster, machine));
        wait_for("the host to be queued", || {
            (holders_and_waiters(&cluster).1.len() == others.len()).then_some(())
        });
    }
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    cluster.launch(leader);
    // One host crashes while it waits.
    others[1].kill().unwrap();
    others[1].wait().unwrap();
    assert_eq!(holders_and_waiters(&cluster).0, ["web-1"]);
    assert_eq!(run(&cluster, &["take", "--machine", "web-1"]).0, 0, "the host keeps its slot");
    let (code, stderr) = run(&cluster, &["take", "--machine", "web-5", "--no-wait"]);
    assert!(code == 3 && stderr.contains("held by web-1, which"), "{code} {stderr}");

    assert_eq!(run(&cluster, &["release", "--machine", "web-1"]).0, 0);
    assert!(others[0].wait().unwrap().success());
    assert_eq!(holders_and_waiters(&cluster).0, ["web-2"]);
    assert!(others[2].try_wait().unwrap().is_none());
    // The host `web-2` never comes back.
    cluster.kill_all();
    (0..3).for_each(|broker| cluster.launch(broker));
    assert_eq!(run(&cluster, &["remove", "web-2"]).0, 2);
    assert_eq!(holders_and_waiters(&cluster).0, ["web-2"]);
    assert_eq!(run(&cluster, &["remove", "web-2", "--yes"]).0, 0);
    assert!(others[2].wait().unwrap().success());
    assert_eq!(holders_and_waiters(&cluster), (vec!["web-4".to_owned()], vec![]));
    assert_eq!(run(&cluster, &["remove", "web-2", "--yes"]).0, 3, "the host has no slot");
}

#[test]
fn all_hosts_of_a_fleet_must_use_the_same_number_of_slots() {
    let cluster = Cluster::start_single();
    let take = |machine, slots| {
        run(&cluster, &["take", "--machine", machine, "--slots", slots, "--fleet", "db", "--no-wait"])
    };
    assert_eq!((take("a", "2").0, take("b", "2").0), (0, 0));
    assert_eq!(take("c", "2").0, 3);

    let (code, stderr) = take("c", "3");
    assert!(code == 2 && stderr.contains("the lock is in use with 2 slots"), "{code} {stderr}");
    assert_eq!(
        run(&cluster, &["take", "--machine", "c", "--no-wait"]).0,
        0,
        "another fleet has its own slots"
    );
}

#[test]
fn systemd_units_in_the_documentation_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    let mut units = Vec::new();
    for text in PAGE.split("```ini\n").skip(1).map(|rest| rest.split("```").next().unwrap()) {
        let name = text.lines().next().unwrap().rsplit('/').next().unwrap();
        let text = text.replace("/usr/bin/sequor", env!("CARGO_BIN_EXE_sequor"));
        // Replace `curl` and `systemctl` with stubs, so that the test does not depend on whether they are installed.
        let text = text.replace("/usr/bin/curl", "/bin/true").replace("/usr/bin/systemctl", "/bin/true");
        fs::write(dir.path().join(name), text).unwrap();
        units.push(dir.path().join(name));
    }

    assert_eq!(units.len(), 3);
    match Command::new("systemd-analyze").arg("verify").args(&units).output() {
        Err(absent) => mark_skipped(&format!("systemd-analyze: {absent}")),
        Ok(verified) => {
            let stderr = String::from_utf8_lossy(&verified.stderr);
            let own = stderr.lines().filter(|line| line.contains("fleet-"));
            assert_eq!(own.collect::<Vec<_>>(), Vec::<&str>::new(), "{verified:?}");
        }
    }
}
