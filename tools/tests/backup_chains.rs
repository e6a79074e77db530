//! Restores from several backups, and what `sequor backup` says about the backups before it.

use std::fs;

use sequor_broker::setup::SurvivingDataDir;
use sequor_client::{
    Client, Config,
    backup::{BackupFileReader, BackupMetadata},
};

use crate::{
    cluster::{Cluster, free_listen_addresses, wait_for},
    restored_clusters::{expect, ok},
};

fn metadata(cluster: &Cluster, file: &str) -> BackupMetadata {
    *BackupFileReader::open(fs::File::open(cluster.path(file)).unwrap()).unwrap().metadata()
}

/// Appends more than a segment, in 100 records. Each is a request, so a restore can stop before it.
fn append_segment(cluster: &Cluster) {
    let lines = [&vec![b'x'; 100_000][..], b"\n"].concat().repeat(100);
    assert_eq!(cluster.run_with_input(&["append", "--batch", "1"], &lines).0, 0);
}

/// Trims the log, and takes a backup once the broker has deleted entry `index`.
fn back_up_trimmed(cluster: &Cluster, before: u64, index: u64, file: &str) {
    ok(cluster, &format!("trim --before {before} --yes"));
    wait_for("the deletion of a segment", || {
        ok(cluster, &format!("backup {file}"));
        (metadata(cluster, file).prev_entry.0 >= index).then_some(())
    });
}

#[test]
fn overlapping_backups_reach_the_points_between_them_and_gaps_are_refused() {
    let mut cluster = Cluster::start_single();
    for dir in ["all", "rotated"] {
        fs::create_dir(cluster.path(dir)).unwrap();
    }
    expect(&cluster, "restore all new", 3, "contains no backup");
    ok(&cluster, "kv put licence old");
    append_segment(&cluster);
    ok(&cluster, "backup rotated --keep 2");
    assert!(!ok(&cluster, "backup all/monday").contains("overlap"));

    ok(&cluster, "kv put licence new");
    append_segment(&cluster);
    ok(&cluster, "kv put licence mistake");
    back_up_trimmed(&cluster, 95, 1, "all/tuesday");

    ok(&cluster, "ids allocate users --range 50000000");
    ok(&cluster, "ids allocate users");
    ok(&cluster, "once payout -- echo paid");
    back_up_trimmed(&cluster, 195, metadata(&cluster, "all/monday").last_index + 1, "all/wednesday");
    expect(&cluster, "backup rotated --keep 2", 0, "does not overlap the previous one");

    expect(&cluster, "restore all/monday new --until 150", 3, "Add a newer backup");
    expect(&cluster, "restore all/tuesday all/wednesday new --until 150", 3, "Pass older backups");
    expect(&cluster, "restore all/wednesday all/monday new --until 150", 3, "all/monday ends at offset 100");
    expect(&cluster, "restore rotated new --until 50", 3, "the backups have a gap");
    expect(&cluster, "restore all - new", 3, "not a regular file");
    fs::write(cluster.path("all/damaged"), "").unwrap();
    expect(&cluster, "restore all new", 1, "all/damaged");
    assert!(!cluster.path("new").exists());
    fs::rename(cluster.path("all/damaged"), cluster.path("all/next.partial")).unwrap();
    ok(&cluster, "restore all/monday before-gap --until 50 --per-machine");
    ok(&cluster, "restore rotated after-gap --until 200 --per-machine");
    expect(&cluster, "restore all newest --per-machine", 0, "Restored from:\n  all/wednesday\n\n");

    cluster.kill_all();
    fs::remove_dir_all(cluster.path("made")).unwrap();
    let plan = format!(
        "restore all made --until 150 --per-machine --brokers 1 --listen {}",
        free_listen_addresses(1)
    );
    let output = expect(&cluster, &plan, 0, "users: 50,000,001 ids, and 50,000,001 in the busiest hour");
    let advised = output.lines().find_map(|line| line.strip_prefix("  sequor restore ")).unwrap();
    ok(&cluster, &format!("restore {advised}"));
    cluster.launch(0);
    assert_eq!(ok(&cluster, "kv get licence"), "new");
    assert_eq!(ok(&cluster, "tail --from 0 -o raw").lines().count(), 150);
    // Tasks are paused, so only a recorded one succeeds.
    expect(&cluster, "once payout -- echo paid", 0, "paid");
    ok(&cluster, "recovery resume-ids --skip 0");
    assert_eq!(ok(&cluster, "ids allocate users"), "50000002");
}

#[test]
fn restore_from_several_backups_omits_the_log_that_was_reclaimed_at_the_point() {
    let mut cluster = Cluster::start_single();
    ok(&cluster, "kv put licence a-value-that-is-stored-only-in-the-log");
    append_segment(&cluster);
    append_segment(&cluster);
    ok(&cluster, "backup monday");
    back_up_trimmed(&cluster, 95, 1, "before-point");
    assert_eq!(cluster.run_with_input(&["append", "--batch", "1"], b"kept\nmistake\n").0, 0);
    let deleted_index = metadata(&cluster, "before-point").prev_entry.0;
    back_up_trimmed(&cluster, 195, deleted_index + 50, "tuesday");
    expect(&cluster, "restore tuesday new --until 201", 3, "Pass older backups");

    cluster.kill_all();
    fs::remove_dir_all(cluster.path("made")).unwrap();
    let address = free_listen_addresses(1);
    ok(&cluster, &format!("restore monday tuesday made --until 201 --brokers 1 --listen {address}"));
    let restored = SurvivingDataDir::open(&cluster.path("made/broker-1")).unwrap();
    let omitted_index = restored.restore_input().unwrap().source.prev_entry.index;
    assert!(omitted_index >= deleted_index, "{omitted_index} < {deleted_index}");
    drop(restored);

    cluster.launch(0);
    assert_eq!(ok(&cluster, "kv get licence"), "a-value-that-is-stored-only-in-the-log");
    assert_eq!(ok(&cluster, "tail --from 95 -o raw").lines().count(), 201 - 95);
}

#[test]
fn backup_of_another_cluster_is_neither_replaced_nor_joined() {
    let cluster = Cluster::start_single();
    let other = Cluster::start_single();
    other.run_ok(&["backup", cluster.path("other").to_str().unwrap()]);
    expect(&cluster, "backup other", 3, "replace it with --overwrite");
    ok(&cluster, "backup own");
    expect(&cluster, "restore own other new", 3, "different clusters");
    ok(&cluster, "backup other --overwrite");
    ok(&cluster, "restore own other new --per-machine");
}

#[test]
fn backup_warns_about_a_gap_after_the_last_recorded_one() {
    let cluster = Cluster::start_single();
    ok(&cluster, "backup first");
    append_segment(&cluster);
    let files = fs::read_dir(cluster.path("made/broker-1")).unwrap().map(|entry| entry.unwrap().path());
    let first_segment = files.filter(|path| path.to_string_lossy().contains("/segment-")).min().unwrap();
    ok(&cluster, "trim --before 100 --yes");
    wait_for("the deletion of a segment", || (!first_segment.exists()).then_some(()));
    expect(&cluster, "backup second", 0, "does not overlap the previous one");
    assert!(!ok(&cluster, "backup third").contains("overlap"));
}

#[test]
fn rotation_deletes_an_old_backup_whose_name_is_in_the_future() {
    let cluster = Cluster::start_single();
    ok(&cluster, "backup first");
    let id = metadata(&cluster, "first").cluster;
    let names = [2100, 2001].map(|year| format!("{year}0101T000000Z-{id}.backup"));
    for name in &names {
        ok(&cluster, &format!("backup {name}"));
    }
    ok(&cluster, "backup . --keep 2");
    assert_eq!(names.map(|name| cluster.path(&name).exists()), [false, true]);
}

#[test]
async fn check_does_not_count_a_backup_from_the_future_as_recent() {
    let cluster = Cluster::start_single();
    ok(&cluster, "backup first");
    let mut backup = metadata(&cluster, "first");
    backup.started_ms *= 2;
    let client = Client::connect(&Config::load(cluster.path("made/context.toml")).unwrap()).await.unwrap();
    client.cluster().record_backup(&backup).await.unwrap();
    expect(&cluster, "check --disk-free 0 --backup-age 1h", 1, "its age is unknown");
}
