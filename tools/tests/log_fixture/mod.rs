//! Hand-made data directories: logs with known contents, written in the broker's format without running a broker.
//!
//! A log is written in memory and then saved. If this process locked the directory instead, a child that another test
//! forks at that moment would inherit the lock until it calls `exec`.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use sequor_client::{
    Record,
    protocol::{
        BatchLocation, CompressionCodec, Epoch, Instance, Offset, ProducerId, Sequence,
        batch::{Batch, BatchBuilder},
    },
};
use sequor_state::{
    entry_effects::{self, AppendOp, AssignedProducerEpoch, EntryDataHeader, EntryEffect, LoggedOp},
    ops::OpenProducer,
};
use sequor_wal::{
    BrokerIdentity, Disk, Entry, EntryKind, Log, LogSettings, Vote, disk::memory::MemoryDisk, open,
};
use tempfile::TempDir;

use super::cluster::{free_listen_addresses, sequor};

/// Returns settings with segments so small that a few entries fill one.
pub(crate) fn small_segment_settings() -> LogSettings {
    LogSettings { segment_bytes: 8192, block_bytes_max: 4096, alignment: 512, spare_segment_count: 1 }
}

/// The directories of a cluster, as `certs init` creates them.
pub(crate) struct ClusterFixture {
    dir: TempDir,
}

/// Builds a log in memory until it is saved.
pub(crate) struct LogBuilder {
    directory: PathBuf,
    pub(crate) disk: MemoryDisk,
    pub(crate) log: Log,
    pub(crate) term: u64,
    end_offset: u64,
    log_time_ms: u64,
    last_batch: Option<BatchLocation>,
}

impl ClusterFixture {
    pub(crate) fn new(brokers: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let output = sequor()
            .args(["certs", "init", "--brokers", &brokers.to_string()])
            .arg(dir.path().join("made"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        Self { dir }
    }

    /// Creates a single-broker cluster on a free port.
    pub(crate) fn single_broker() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let free = free_listen_addresses(1);
        let output = sequor()
            .args(["certs", "init", "--brokers", "1", "--listen", &free])
            .arg(dir.path().join("made"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        Self { dir }
    }

    /// Returns a path next to the cluster's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the data directory of a broker, counted from 1.
    pub(crate) fn data_dir(&self, broker: u64) -> PathBuf {
        self.dir.path().join(format!("made/broker-{broker}"))
    }

    /// Opens the log of a broker for writing, with any entries that it already has.
    pub(crate) fn log_builder(&self, broker: u64) -> LogBuilder {
        let directory = self.data_dir(broker);
        let disk = MemoryDisk::new();
        for file in fs::read_dir(&directory).unwrap().map(Result::unwrap) {
            disk.replace(file.file_name().to_str().unwrap(), &fs::read(file.path()).unwrap()).unwrap();
        }

        let mut identity = BrokerIdentity::load(&disk).unwrap();
        if identity.incarnation.is_none() {
            identity.set_incarnation(&disk, [broker as u8; 16]).unwrap();
        }
        let log = open(Arc::new(disk.clone()), &identity, small_segment_settings()).unwrap().log;
        LogBuilder { directory, disk, log, term: 1, end_offset: 0, log_time_ms: 0, last_batch: None }
    }
}

impl LogBuilder {
    /// Replaces the files in the data directory with those in memory.
    pub(crate) fn save(self) {
        for old_file in fs::read_dir(&self.directory).unwrap() {
            fs::remove_file(old_file.unwrap().path()).unwrap();
        }
        for name in self.disk.list().unwrap() {
            fs::write(self.directory.join(&name), self.disk.file_content(&name).unwrap()).unwrap();
        }
    }

    /// Syncs everything that is staged.
    pub(crate) fn sync_all(&mut self) {
        loop {
            while let Some(task) = self.log.poll_preallocate() {
                self.log.handle_preallocated(task.run().unwrap());
            }
            let Some(write_task) = self.log.poll_write() else { return };
            self.log.handle_synced(write_task.run().unwrap());
        }
    }

    /// Writes an entry as its own block, and commits all earlier entries.
    pub(crate) fn write_entry(&mut self, kind: EntryKind, data: impl Into<Bytes>) {
        let index = self.log.last_index() + 1;
        // A broker syncs the vote of a term before it writes an entry of that term.
        if self.log.vote().term < self.term {
            self.log.set_vote(Vote { term: self.term, voted_for: 0 });
        }
        self.log.set_commit_index(index - 1);
        self.log.append(vec![Entry { index, term: self.term, kind, data: data.into() }]).unwrap();
        self.sync_all();
    }

    /// Writes a sync marker, which commits all entries and proves that they are synced.
    pub(crate) fn write_sync_marker(&mut self) {
        self.log.set_commit_index(self.log.last_index());
        self.log.request_sync_marker();
        self.sync_all();
    }

    /// Encodes the next entry with these effects, one millisecond of log time after the previous one. Links each batch
    /// to the previous one.
    pub(crate) fn encode_entry(&mut self, effects: &[EntryEffect]) -> Bytes {
        self.log_time_ms += 1;
        let mut effects = effects.to_vec();
        let mut at = entry_effects::ENTRY_DATA_HEADER_BYTES as u32;
        for effect in &mut effects {
            let location =
                BatchLocation { index: self.log.last_index() + 1, at, bytes: effect.encoded_bytes() as u32 };
            at += location.bytes;
            if let EntryEffect::Append(written) = effect {
                let position = &mut written.leader_assignment;
                position.previous = self.last_batch.replace(location);
                position.topic.previous = position.previous;
                position.topic.offset = position.offset;
            }
        }

        entry_effects::encode_entry_data(
            EntryDataHeader { feature_level: 1, log_time_ms: self.log_time_ms, wall_ms: 0 },
            &effects,
        )
    }

    /// Opens the producer `p`, whose id is 1.
    pub(crate) fn open_producer(&mut self) {
        let op = OpenProducer { name: "p".into(), instance: Instance([5; 16]), expected_epoch: Epoch(0) };
        let stamp = AssignedProducerEpoch { id: ProducerId(1), epoch: Epoch(1) };
        let data = self.encode_entry(&[EntryEffect::OpenProducer(LoggedOp { op, leader_assignment: stamp })]);
        self.write_entry(EntryKind::Normal, data);
    }

    /// Appends values as the producer `p`, which must be the only writer.
    pub(crate) fn append(&mut self, values: &[&str]) {
        let written = self.append_effect(values);
        let data = self.encode_entry(&[EntryEffect::Append(written)]);
        self.write_entry(EntryKind::Normal, data);
    }

    /// Returns the effect of an append of `values` with a compressed batch.
    pub(crate) fn compressed_append(&mut self, values: &[String]) -> LoggedOp<AppendOp> {
        let mut builder = BatchBuilder::new().with_codec(CompressionCodec::Lz4);
        values.iter().for_each(|value| builder.push(&Record::new(value.clone())).unwrap());
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(self.end_offset))).unwrap();
        assert!(batch.is_compressed(), "the batch is compressible");
        let stamp = Offset(self.end_offset).into();
        self.end_offset += values.len() as u64;
        LoggedOp { op: AppendOp::new(batch, Sequence(0)), leader_assignment: stamp }
    }

    /// Returns the effect of an append of `values`.
    pub(crate) fn append_effect(&mut self, values: &[&str]) -> LoggedOp<AppendOp> {
        let mut builder = BatchBuilder::new();
        for value in values {
            builder.push(&Record::new((*value).to_owned()).with_key(format!("key of {value}"))).unwrap();
        }
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(self.end_offset))).unwrap();
        let stamp = Offset(self.end_offset).into();
        self.end_offset += values.len() as u64;
        LoggedOp { op: AppendOp::new(batch, Sequence(0)), leader_assignment: stamp }
    }
}

/// Returns the path of a segment.
pub(crate) fn segment_path(data: &Path, id: u64) -> PathBuf {
    data.join(format!("segment-{id:020}"))
}

/// Flips one bit of a file.
pub(crate) fn flip_bit(file: &Path, byte: u64, bit: u8) {
    let file = OpenOptions::new().read(true).write(true).open(file).unwrap();
    let mut found = [0];
    file.read_exact_at(&mut found, byte).unwrap();
    file.write_all_at(&[found[0] ^ 1 << bit], byte).unwrap();
}

/// Returns everything about a directory that an inspection could change: names, contents and modification times.
pub(crate) fn fingerprint(directory: &Path) -> Vec<(PathBuf, std::time::SystemTime, Vec<u8>)> {
    let changed = |path: &Path| fs::metadata(path).unwrap().modified().unwrap();
    let mut files: Vec<_> = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    let content = |path: &Path| fs::read(path).unwrap_or_default();
    files.push(directory.to_path_buf());
    files.into_iter().map(|path| (path.clone(), changed(&path), content(&path))).collect()
}
