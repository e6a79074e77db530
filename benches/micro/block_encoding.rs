//! Benchmarks the log without disk I/O: entries are staged, chained, encoded into a checksummed block, and become
//! durable immediately.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use sequor_wal::{
    BrokerIdentity, Disk, Entry, EntryKind, FixedSizeFile, IoPriority, Log, LogSettings, PreallocateResult,
    open,
};

const IDENTITY: BrokerIdentity =
    BrokerIdentity { cluster_id: [1; 16], timeline_id: [2; 16], broker_id: 1, incarnation: None };

/// Number of blocks per measurement. Each measurement uses a new log, because a log keeps an index of all its blocks.
const BLOCKS: u64 = 64;

pub(crate) fn bench(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("block");
    for (entries, bytes) in [(1, 256_usize), (1, 4 << 10), (1, 64 << 10), (64, 1 << 10), (1, 1 << 20)] {
        let data = vec![Bytes::from(vec![0x5a; bytes]); entries];
        group.throughput(Throughput::Bytes(BLOCKS * (entries * bytes) as u64));
        group.bench_function(format!("{BLOCKS} blocks of/{entries} x {bytes}"), |bencher| {
            let write_all = |log: &mut Log| (0..BLOCKS).for_each(|_| append_durably(log, &data));
            bencher.iter_batched_ref(open_null_log, write_all, BatchSize::PerIteration);
        });
    }
    group.finish();
}

/// Appends entries and runs the write path until they are durable.
fn append_durably(log: &mut Log, data: &[Bytes]) {
    let first = log.last_index() + 1;
    let entry =
        |(index, data): (u64, &Bytes)| Entry { index, term: 1, kind: EntryKind::Normal, data: data.clone() };
    log.append((first..).zip(data).map(entry).collect()).expect("the append truncates nothing");
    let task = log.poll_write().expect("there is something to write");
    log.handle_synced(task.run().expect("the fake disk cannot fail"));
    while let Some(task) = log.poll_preallocate() {
        log.handle_preallocated(task.run().expect("the fake disk cannot fail"));
    }
}

fn open_null_log() -> Log {
    let disk: Arc<dyn Disk> = Arc::new(NullDisk::default());
    BrokerIdentity::create(&*disk, &IDENTITY).expect("the fake disk cannot fail");
    let mut identity = BrokerIdentity::load(&*disk).expect("it was just written");
    identity.set_incarnation(&*disk, [3; 16]).expect("the fake disk cannot fail");

    let opened = open(disk, &identity, LogSettings { segment_bytes: 1 << 30, ..LogSettings::default() });
    let mut log = opened.expect("the log is empty").log;
    while let Some(task) = log.poll_preallocate() {
        let spare: PreallocateResult = task.run().expect("the fake disk cannot fail");
        log.handle_preallocated(spare);
    }
    log
}

/// A fake disk that keeps small files in memory and discards writes to segments.
#[derive(Debug, Default)]
struct NullDisk {
    small_files: Mutex<BTreeMap<String, Bytes>>,
}

impl NullDisk {
    fn small_files(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.small_files.lock().expect("the mutex is not poisoned")
    }
}

#[derive(Debug)]
struct NullRegion {
    name: String,
    size_bytes: u64,
}

impl Disk for NullDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.small_files().keys().cloned().collect())
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn FixedSizeFile>> {
        Ok(Arc::new(NullRegion { name: name.into(), size_bytes }))
    }

    fn open(&self, _name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        Ok(self.small_files().get(name).cloned())
    }

    fn replace_with(&self, name: &str, chunks: &[&[u8]], _priority: &IoPriority) -> io::Result<()> {
        self.small_files().insert(name.into(), chunks.concat().into());
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut small = self.small_files();
        let content = small.remove(from).ok_or(io::ErrorKind::NotFound)?;
        small.insert(to.into(), content);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.small_files().remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl FixedSizeFile for NullRegion {
    fn name(&self) -> &str {
        &self.name
    }

    fn bytes(&self) -> u64 {
        self.size_bytes
    }

    fn write_at(&self, _position: u64, chunks: &[Bytes]) -> io::Result<()> {
        std::hint::black_box(chunks);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn read(&self, _position: u64, bytes: usize) -> io::Result<Bytes> {
        Ok(vec![0; bytes].into())
    }

    fn read_into(&self, _position: u64, into: &mut [u8]) -> io::Result<()> {
        into.fill(0);
        Ok(())
    }
}
