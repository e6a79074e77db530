//! Writes the corpus of this build.

use std::{fs, io::Write, path::Path, sync::Arc};

use lz4_flex::frame::FrameEncoder;
use sequor_broker::core::{
    BrokerCore, CoreSettings, CoreStartupState, RaftTiming, applied_state::restore::CheckpointSet,
    time::MonotonicTime,
};
use sequor_client::protocol::{
    BrokerId, Incarnation, Timeline,
    backup::{BackupFilePart, BackupMetadata, encode_backup_file},
};
use sequor_state::entry_effects::FEATURE_LEVEL;
use sequor_wal::{
    BrokerIdentity, Disk, EntryId, IoPriority, LogSettings, RecoveredLog, Vote, disk::mmap::MmapDisk,
    open_with_segment_table,
};
use tempfile::TempDir;

use super::history::History;
use crate::manual_cluster::{CLUSTER, TICK_US};

const IDENTITY: BrokerIdentity =
    BrokerIdentity { cluster_id: CLUSTER.0, timeline_id: [8; 16], broker_id: 1, incarnation: Some([1; 16]) };

fn open_log(disk: &Arc<dyn Disk>, start: &CoreStartupState) -> RecoveredLog {
    let identity = BrokerIdentity::load(&**disk).unwrap();
    let settings = LogSettings { segment_bytes: 4 << 20, spare_segment_count: 1, ..LogSettings::default() };
    open_with_segment_table(
        start.segment_table(),
        start.last_entry(),
        Arc::clone(disk),
        &identity,
        settings,
        |_, _| {},
    )
    .unwrap()
}

/// Starts a core from `start`, and lets it apply its whole log.
pub(super) fn replay(disk: &Arc<dyn Disk>, start: CoreStartupState) -> BrokerCore {
    let RecoveredLog { log, commit_index, .. } = open_log(disk, &start);
    let settings = CoreSettings {
        cluster: CLUSTER,
        timeline: Timeline(IDENTITY.timeline_id),
        broker: BrokerId(IDENTITY.broker_id),
        incarnation: Incarnation(IDENTITY.incarnation.unwrap()),
        tick_us: TICK_US,
        timing: RaftTiming { heartbeat_ticks: 1, election_ticks: 3 },
        feature_level: FEATURE_LEVEL,
        window: Default::default(),
        seed: 1,
    };
    let mut core = BrokerCore::new(settings, start, log, commit_index, MonotonicTime(0));
    while core.needs_iteration() {
        core.run_iteration(MonotonicTime(0), 0);
    }
    assert_eq!(core.applied_index(), core.log().last_index(), "{:?}", core.halt_reason());
    core
}

pub(super) fn write_corpus(corpus: &Path) {
    let history = History::with_every_operation();
    let initial = CoreStartupState::initial(CLUSTER, history.state.initial_config());
    let dir = TempDir::new().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(MmapDisk::open(dir.path()).unwrap());
    history.state.initial_config().to_checkpoint(CLUSTER).save(&*disk, &IoPriority::high()).unwrap();
    BrokerIdentity::create(&*disk, &IDENTITY).unwrap();

    // The first checkpoint has a pending bulk deletion.
    for entries in <[_; 2]>::from(history.entries.split_at(history.entries.len() - 2)) {
        let mut log = open_log(&disk, &initial).log;
        log.set_vote(Vote { term: 1, voted_for: 1 });
        log.append(entries.to_vec()).unwrap();
        log.set_commit_index(log.last_index());
        assert!(log.flush().unwrap());
        log.request_sync_marker();
        assert!(log.flush().unwrap());
        drop(log);
        replay(&disk, initial.clone()).checkpoint().unwrap().save(&*disk, &IoPriority::high()).unwrap();
    }

    fs::create_dir(corpus)
        .expect("a corpus is frozen: raise the version, or delete it if it was never released");
    fs::create_dir_all(corpus.join("data")).unwrap();
    for name in disk.list().unwrap() {
        let mut encoder = FrameEncoder::new(Vec::new());
        encoder.write_all(&fs::read(dir.path().join(&name)).unwrap()).unwrap();
        fs::write(corpus.join(format!("data/{name}.lz4")), encoder.finish().unwrap()).unwrap();
    }
    fs::write(corpus.join("backup"), encode_backup(&replay(&disk, initial))).unwrap();
    fs::write(corpus.join("hashes.txt"), history.hashes).unwrap();
}

fn encode_backup(core: &BrokerCore) -> Vec<u8> {
    let checkpoints = CheckpointSet::load(&*core.log().disk(), 1).unwrap().unwrap();
    let (_, _, log) =
        core.log().serialize_entries_task(1, core.applied_index() + 1, usize::MAX).run().unwrap();
    let EntryId { index, term, chained_crc } = checkpoints.prev_entry;
    let metadata = BackupMetadata {
        cluster: CLUSTER,
        started_ms: core.state().entry_wall_ms(),
        log_time_ms: core.state().log_time_ms(),
        extent: core.state().log_bounds(Timeline(IDENTITY.timeline_id)),
        log_bytes: log.len() as u64,
        state_bytes: checkpoints.encoded_bytes(),
        prev_entry: (index, term, chained_crc),
        last_index: core.applied_index(),
    };
    encode_backup_file(&metadata, &[BackupFilePart::State(checkpoints.encoded()), BackupFilePart::Log(log)])
}
