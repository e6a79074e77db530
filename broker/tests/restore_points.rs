//! Restores from generated logs: with wrong clocks, different histories, and many allocations.

use std::{fs, ops::Range, path::PathBuf};

use sequor_broker::{
    core::{CoreStartupState, applied_state::restore::RestoreSource},
    setup::{
        BackupChainError, RestoreError, RestoreFailure, RestoreInput, RestoreOptions, RestorePoint,
        RestoreReport,
    },
};
use sequor_client::protocol::{
    ClusterId, Revision, Timeline,
    backup::{BackupFilePart, BackupMetadata, encode_backup_file},
    stored::{Counter, StoredValue as _, kinds},
};
use sequor_state::{
    entry_effects::{Commit, EntryDataHeader, EntryEffect, LoggedOp, encode_entry_data},
    keys::kv::KeyWrite,
};
use sequor_wal::{Entry, EntryKind};
use tempfile::TempDir;

use crate::manual_cluster::ManualCluster;

const CLUSTER: ClusterId = ClusterId([1; 16]);
const START_MS: u64 = 1_800_000_000_000;
const MINUTE_MS: u64 = 60_000;
const MONTH_MINUTES: u64 = 30 * 24 * 60;

fn metadata(cluster: &ManualCluster, wall_minute: u64) -> BackupMetadata {
    BackupMetadata {
        cluster: CLUSTER,
        started_ms: START_MS + wall_minute * MINUTE_MS,
        log_time_ms: 0,
        extent: cluster.cores[0].state().log_bounds(Timeline([2; 16])),
        log_bytes: 0,
        state_bytes: 0,
        prev_entry: (0, 0, 0),
        last_index: 0,
    }
}

/// Restores a log with one allocation in each minute of log time. The last time is that of the backup.
fn restore(wall_minutes: &[u64], point: RestorePoint) -> Result<RestoreReport, RestoreFailure> {
    let cluster = ManualCluster::with_leader();
    let config = cluster.cores[0].state().initial_config();
    let initial = CoreStartupState::initial(CLUSTER, config);
    let feature_level = initial.state().feature_level();
    let (end_minute, wall_minutes) = wall_minutes.split_last().unwrap();
    let allocations = (1..).zip(wall_minutes).map(|(version, minute)| {
        let value = Counter(version + 1).encode();
        let key = kinds::ID_COUNTER.key("users");
        let put =
            KeyWrite::Put { key, bytes: value.len() as u32, created: Revision(2), version, lease: None };
        let op = Commit::new_internal(Revision(version), vec![put], value);
        let wall_ms = START_MS + minute * MINUTE_MS;
        let header = EntryDataHeader { feature_level, log_time_ms: version * MINUTE_MS, wall_ms };
        encode_entry_data(header, &[EntryEffect::Commit(LoggedOp { op, leader_assignment: () })])
    });
    let entries = (1..).zip([bytes::Bytes::new()].into_iter().chain(allocations));

    let last_index = wall_minutes.len() as u64 + 1;
    let mut backup =
        BackupMetadata { last_index, log_time_ms: last_index * MINUTE_MS, ..metadata(&cluster, *end_minute) };
    backup.extent.revision = Revision(last_index);
    let source = RestoreSource {
        prev_entry: initial.last_entry(),
        first_copied_index: 0,
        checkpoints: vec![initial],
        backup: Some(backup),
        entries: entries.map(|(index, data)| Ok(Entry { index, term: 1, kind: EntryKind::Normal, data })),
    };
    let options = RestoreOptions { until: Some(point), kept_namespaces: Vec::new(), now_ms: 2 * START_MS };
    source.restore(&options, config.members().to_vec(), &[])
}

/// Returns the number of writes before a minute, or `None` if that time is ambiguous.
fn writes_before(wall_minutes: &[u64], minute: u64) -> Option<u64> {
    match restore(wall_minutes, RestorePoint::Time(START_MS + minute * MINUTE_MS)) {
        Err(RestoreFailure::AmbiguousTime { .. }) => None,
        result => Some(result.unwrap().point.kv().revision().0 - 1),
    }
}

#[test]
fn clock_that_was_ahead_affects_only_the_points_of_that_time() {
    let times = [1, MONTH_MINUTES, 3, 4, MONTH_MINUTES, 6];
    let found = [1, 2, 3, 4, 5, 6].map(|minute| writes_before(&times, minute));
    assert_eq!(found, [Some(0), None, Some(2), Some(3), None, Some(5)]);
}

#[test]
fn time_that_occurs_twice_is_refused_but_a_revision_is_not() {
    // The cluster was down before the backup, so minute 50 is plausible.
    let times = [1, 50, 3, 4, 60, 100];
    assert_eq!([4, 55].map(|minute| writes_before(&times, minute)), [None, Some(4)]);
    assert_eq!(restore(&times, RestorePoint::Revision(Revision(5))).unwrap().point.kv().revision().0, 4);
}

#[test]
fn allocations_after_the_point_are_measured_and_do_not_grow_the_new_log() {
    let report = restore(&Vec::from_iter(0..=20_000), RestorePoint::Revision(Revision(2))).unwrap();
    let next = report.restored.state().inline_value(&kinds::ID_COUNTER.key("users"));
    assert_eq!(next.map(|Counter(next)| next), Some(20_001));
    assert_eq!(report.restored.last_index(), 2);
    report.restored.state().check_invariants();

    let (name, rate) = report.sequence_rates.advanced().next().unwrap();
    assert_eq!((name, rate.total_ids, rate.peak_hour_ids), ("users", 20_000, 60));
}

/// Writes a backup without checkpoints, of a log that opens producers whose names start with `history`.
fn write_log(dir: &TempDir, history: &str, indexes: Range<u64>, wall_minute: u64) -> PathBuf {
    let mut cluster = ManualCluster::with_leader();
    for number in 0..indexes.end {
        cluster.open_producer(&format!("{history}{number}"));
    }
    let task = cluster.cores[0].log().serialize_entries_task(indexes.start, indexes.end, usize::MAX);
    let (before, end, log) = task.run().unwrap();
    let prev_entry = (before.index, before.term, before.chained_crc);
    let metadata = BackupMetadata { prev_entry, last_index: end - 1, ..metadata(&cluster, wall_minute) };
    let path = dir.path().join(wall_minute.to_string());
    fs::write(&path, encode_backup_file(&metadata, &[BackupFilePart::Log(log)])).unwrap();
    path
}

#[test]
fn later_backup_with_a_shorter_log_must_be_a_prefix_of_the_longest() {
    let dir = TempDir::new().unwrap();
    let later = write_log(&dir, "a", 1..6, MONTH_MINUTES);
    let chain_error = |history, indexes| match RestoreInput::open_backups(
        &[later.clone(), write_log(&dir, history, indexes, 0)],
        None,
    ) {
        Err(RestoreError::Chain(error)) => Some(error),
        _ => None,
    };
    for first_index in [3, 6] {
        assert!(chain_error("a", first_index..9).is_none());
        assert!(matches!(chain_error("b", first_index..9), Some(BackupChainError::Diverged { .. })));
    }
    assert!(matches!(chain_error("a", 7..9), Some(BackupChainError::UnknownOrder { .. })));
}
