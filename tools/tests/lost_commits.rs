//! One broker loses commits, which a second one has never received. Only the third still has them.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use sequor_client::{Client, Config, IdSequenceError};

use crate::cluster::{
    Cluster, exit_code_of, free_listen_addresses, send_signal, sequor, stderr_of, wait_for,
};

const HOLDER: usize = 0;
const DAMAGED: usize = 1;
const LAGGING: usize = 2;
const ALARM: &str = "the cluster has lost committed writes, which the data directory of broker 1 still has";

fn allocate_id(cluster: &Cluster) -> u64 {
    String::from_utf8(cluster.run_ok(&["ids", "allocate", "order"])).unwrap().trim().parse().unwrap()
}

fn stop(cluster: &mut Cluster, broker: usize) {
    let mut process = cluster.take_process(broker);
    send_signal(&process, Signal::TERM);
    assert!(wait_for("the broker to stop", || process.try_wait().unwrap()).success());
}

/// Returns a stopped cluster in which the ids 2 to 4 were allocated without [`LAGGING`], and in which
/// `earlier` is an older copy of the directory of [`DAMAGED`].
fn commit_on_two_brokers() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.run_ok(&["member", "transfer", "1"]);
    assert_eq!(allocate_id(&cluster), 1);
    cluster.wait_until_converged();
    stop(&mut cluster, DAMAGED);
    let paths = ["made/broker-2", "earlier"].map(|name| cluster.path(name));
    assert!(Command::new("cp").arg("-a").args(paths).status().unwrap().success());
    cluster.launch(DAMAGED);
    cluster.wait_until_converged();

    cluster.kill(LAGGING);
    (2..=4).for_each(|id| assert_eq!(allocate_id(&cluster), id));
    // A clean shutdown would write a checkpoint, which also shows how long the log was.
    let commit =
        cluster.wait_for_status("the commit index", |rows| rows[HOLDER].commit.max(rows[DAMAGED].commit));
    wait_for("the durable end", || {
        let file = fs::read(cluster.path("made/broker-2/durable-end")).unwrap();
        (u64::from_le_bytes(file[16..24].try_into().unwrap()) >= commit).then_some(())
    });
    cluster.kill(DAMAGED);
    stop(&mut cluster, HOLDER);
    cluster
}

/// Like [`commit_on_two_brokers`], but [`DAMAGED`] is reverted to the earlier copy.
fn revert_one_broker() -> Cluster {
    let cluster = commit_on_two_brokers();
    fs::remove_dir_all(cluster.path("made/broker-2")).unwrap();
    fs::rename(cluster.path("earlier"), cluster.path("made/broker-2")).unwrap();
    cluster
}

/// Returns a cluster that runs without [`HOLDER`], and has allocated the id 2 again.
fn lose_commits() -> Cluster {
    let mut cluster = revert_one_broker();
    cluster.launch(DAMAGED);
    cluster.launch(LAGGING);
    assert_eq!(allocate_id(&cluster), 2);
    cluster.run_ok(&["kv", "put", "history", "second"]);
    cluster
}

/// Appends and trims until the two brokers other than [`HOLDER`] have deleted their oldest segments.
fn trim_without_holder(cluster: &Cluster) {
    let segments = [DAMAGED, LAGGING].map(|broker| oldest_segment(cluster, broker));
    let records = format!("{}\n", "x".repeat(1 << 19)).repeat(40);
    assert_eq!(cluster.run_with_input(&["append"], records.as_bytes()).0, 0);
    cluster.run_ok(&["trim", "--before", "40", "--yes"]);
    wait_for("the trim", || segments.iter().all(|file| !file.exists()).then_some(()));
}

fn oldest_segment(cluster: &Cluster, broker: usize) -> PathBuf {
    let files = fs::read_dir(cluster.path(&format!("made/broker-{}", broker + 1))).unwrap();
    files
        .map(|file| file.unwrap().path())
        .filter(|path| path.to_str().unwrap().contains("/segment-"))
        .min()
        .unwrap()
}

/// Replaces the cluster with a stopped one that is created from the directory of [`HOLDER`].
fn recover_from_holder(cluster: &mut Cluster) {
    cluster.kill_all();
    fs::rename(cluster.path("made"), cluster.path("old")).unwrap();
    let mut recover = sequor();
    recover.args(["member", "recover"]).args([cluster.path("old/broker-1"), cluster.path("made")]);
    let output = recover.args(["--listen", &free_listen_addresses(3)]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn wait_for_pause(cluster: &Cluster) {
    wait_for("the pause", || {
        let status = cluster.run(&["recovery", "status"]).stdout;
        String::from_utf8(status).unwrap().contains("as broker 1 proved").then_some(())
    });
}

#[test]
fn broker_with_damaged_last_pages_waits_for_the_intact_one() {
    let mut cluster = commit_on_two_brokers();
    let files = fs::read_dir(cluster.path("made/broker-2")).unwrap().map(|file| file.unwrap().path());
    let used_end = |path| Some((fs::read(&path).unwrap().iter().rposition(|byte| *byte != 0)?, path));
    let segments = files.filter(|path| path.to_str().unwrap().contains("/segment-")).filter_map(used_end);
    let (end, newest) = segments.filter(|(end, _)| *end >= 512).max_by(|a, b| a.1.cmp(&b.1)).unwrap();
    // The last four pages have entries, even if each sync marker takes a whole one.
    let start = (end / 4096 * 4096).saturating_sub(3 * 4096).max(512);
    let file = fs::File::options().write(true).open(newest).unwrap();
    file.write_all_at(&[0; 4 * 4096], start as u64).unwrap();

    cluster.launch(DAMAGED);
    cluster.launch(LAGGING);
    cluster.wait_for_log(DAMAGED, "the newest part of the log is lost");
    assert_ne!(exit_code_of(&cluster.run(&["ids", "allocate", "other", "--request-timeout", "3s"])), 0);

    cluster.launch(HOLDER);
    assert_eq!(allocate_id(&cluster), 5);
    cluster.wait_until_converged();
}

#[test]
fn reverted_broker_loses_nothing_while_the_intact_one_is_reachable() {
    let mut cluster = revert_one_broker();
    [HOLDER, DAMAGED, LAGGING].into_iter().for_each(|broker| cluster.launch(broker));
    assert_eq!(allocate_id(&cluster), 5);
    cluster.wait_until_converged();
}

#[test]
fn holder_of_lost_commits_serves_nothing_and_is_the_source_of_the_recovery() {
    let mut cluster = lose_commits();
    cluster.launch(HOLDER);
    assert!(cluster.wait_for_critical_finding(ALARM).contains("do not replace that broker"));
    assert!(stderr_of(&cluster.run(&["status"])).contains(ALARM));
    cluster.wait_for_log(HOLDER, "This broker is quarantined");
    // Each command starts at a random broker.
    for _ in 0..12 {
        assert_eq!(cluster.run_ok(&["kv", "get", "history", "--request-timeout", "10s"]), b"second\n");
    }

    // The quarantine outlasts a restart, also without a leader that could prove the loss again.
    cluster.kill_all();
    cluster.launch(HOLDER);
    cluster.wait_for_critical_finding(ALARM);
    assert!(!cluster.run(&["kv", "list", "--stale", "--request-timeout", "1s"]).status.success());

    recover_from_holder(&mut cluster);
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.run_ok(&["recovery", "resume-ids", "--skip", "10"]);
    assert_eq!(allocate_id(&cluster), 15);
}

#[test]
async fn ids_and_tasks_pause_until_the_operator_accepts_the_loss() {
    let mut cluster = lose_commits();
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let client = Client::connect(&config).await.unwrap();
    let ids = client.ids("order");
    ids.take(1).await.unwrap();
    let invoices = client.ids("invoice");
    let reserved = invoices.reserve(1, Duration::from_secs(600)).await.unwrap();

    cluster.launch(HOLDER);
    wait_for_pause(&cluster);
    assert!(matches!(ids.take(1).await, Err(IdSequenceError::Paused { .. })));
    assert!(stderr_of(&cluster.run(&["once", "task", "--", "true"])).contains("nothing was run"));
    assert!(matches!(invoices.confirm(&reserved).await, Err(IdSequenceError::NotReserved)));
    for step in [&["recovery", "resume-ids", "--skip", "10"][..], &["member", "remove", "1"]] {
        assert!(stderr_of(&cluster.run(step)).contains("stop that broker first"));
    }

    cluster.kill(HOLDER);
    cluster.wait_for_critical_finding(ALARM);
    for step in [&["recovery", "resume-ids", "--skip", "10"][..], &["recovery", "resume-tasks"]] {
        assert!(stderr_of(&cluster.run(step)).contains("with --accept-data-loss"));
        cluster.run_ok(&[step, &["--accept-data-loss"]].concat());
    }
    assert_eq!(allocate_id(&cluster), 14);
    cluster.run_ok(&["once", "task", "--", "true"]);
}

#[test]
fn snapshot_does_not_replace_lost_commits() {
    let mut cluster = lose_commits();
    trim_without_holder(&cluster);
    let evidence = oldest_segment(&cluster, HOLDER);
    cluster.launch(HOLDER);
    cluster.wait_for_critical_finding(ALARM);
    cluster.wait_for_log(HOLDER, "which the snapshot of broker");
    wait_for_pause(&cluster);
    assert!(evidence.exists());
}

#[test]
fn repair_does_not_replace_lost_commits() {
    let mut cluster = lose_commits();
    trim_without_holder(&cluster);
    let evidence = oldest_segment(&cluster, HOLDER);
    for file in fs::read_dir(cluster.path("made/broker-1")).unwrap().map(Result::unwrap) {
        if file.file_name().to_str().unwrap().starts_with("checkpoint-") {
            fs::remove_file(file.path()).unwrap();
        }
    }
    cluster.launch(HOLDER);
    cluster.wait_for_log(HOLDER, "this broker is quarantined");
    assert!(evidence.exists());
}

#[test]
fn snapshot_does_not_quarantine_a_broker_whose_last_write_is_that_of_a_recovery() {
    let mut cluster = commit_on_two_brokers();
    recover_from_holder(&mut cluster);
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.wait_until_converged();
    stop(&mut cluster, HOLDER);
    trim_without_holder(&cluster);

    cluster.launch(HOLDER);
    cluster.wait_for_log(HOLDER, "installed the checkpoint");
    cluster.wait_until_converged();
}

#[test]
fn task_does_not_start_if_the_pause_begins_during_its_check() {
    let mut cluster = lose_commits();
    let check = "sh -c 'touch checking; until [ -e paused ]; do sleep 0.05; done; exit 1'";
    let mut once = cluster.command(&["once", "task", "--grace", "1ms", "--check", check, "--"]);
    once.args(["sh", "-c", "echo attempt >> attempts; exit 1"]).current_dir(cluster.path(""));
    fs::write(cluster.path("paused"), "").unwrap();
    once.output().unwrap();
    ["paused", "checking"].iter().for_each(|name| fs::remove_file(cluster.path(name)).unwrap());

    let retry = once.stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the check", || cluster.path("checking").exists().then_some(()));
    cluster.launch(HOLDER);
    wait_for_pause(&cluster);
    fs::write(cluster.path("paused"), "").unwrap();
    assert!(stderr_of(&retry.wait_with_output().unwrap()).contains("nothing was run"));
    assert_eq!(fs::read_to_string(cluster.path("attempts")).unwrap(), "attempt\n");
}
