//! Benchmarks writing and syncing one block on a real disk in three ways: `pwrite` (the log's own write path), `mmap`,
//! and direct I/O.
//!
//! Each write method uses a file that is preallocated like a segment, with zeros that are already on disk. A sync
//! therefore flushes only data and no metadata, so the results compare only the write paths. Blocks are written
//! sequentially, as in the log.
//!
//! The files are created in `SEQUOR_BENCH_DIR`, or else in the system's temporary directory. The directory must be on
//! the disk to be measured: on tmpfs, a sync takes no time.

use std::{
    env,
    fs::{File, OpenOptions},
    io::ErrorKind,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput};
use rustix::fs::{Mode, OFlags};
use sequor_wal::disk::{
    Disk, FixedSizeFile,
    mmap::{MmapDisk, map_for_writing},
};

/// Size of the benchmark file in bytes, equal to one log segment.
const FILE_BYTES: usize = 64 << 20;
/// Alignment in bytes that direct I/O requires, both in memory and in the file.
const DIRECT_ALIGNMENT: usize = 4096;
/// The panic message for an I/O error, which invalidates the measurement.
const WRITE_SUCCEEDS: &str = "the write succeeds";

pub(crate) fn bench(criterion: &mut Criterion) {
    let dir = bench_dir();
    let disk = MmapDisk::open(dir.path()).expect("no other process has locked the directory");
    let mut group = criterion.benchmark_group("wal");
    for bytes in [512_usize, 4 << 10, 128 << 10, 1 << 20] {
        group.throughput(Throughput::Bytes(bytes as u64));
        let block = AlignedBuffer::new(bytes);
        let name = format!("file-{bytes}");
        let path = dir.path().join(&name);

        let region = create_zeroed_file(&disk, &name);
        let chunks = [Bytes::copy_from_slice(block.bytes())];
        let mut at = 0;
        group.bench_function(format!("write and fdatasync/{bytes}"), |bencher| {
            bencher.iter(|| {
                region.append_at(next_block_position(&mut at, bytes), &chunks).expect(WRITE_SUCCEEDS);
                region.sync().expect(WRITE_SUCCEEDS);
            });
        });

        drop(create_zeroed_file(&disk, &name));
        let mut map = map_for_writing(&open_read_write(&path)).expect("the file exists");
        group.bench_function(format!("map and msync/{bytes}"), |bencher| {
            bencher.iter(|| {
                let from = usize::try_from(next_block_position(&mut at, bytes)).expect("within the file");
                map[from..from + bytes].copy_from_slice(block.bytes());
                map.flush_range(from, bytes).expect(WRITE_SUCCEEDS);
            });
        });

        // A log block may start at any sector, but direct I/O is only guaranteed to work with whole pages.
        if bytes.is_multiple_of(DIRECT_ALIGNMENT) {
            drop(create_zeroed_file(&disk, &name));
            let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
            match rustix::fs::open(&path, flags, Mode::empty()).map(File::from) {
                Ok(direct) => {
                    group.bench_function(format!("direct write and fdatasync/{bytes}"), |bencher| {
                        bencher.iter(|| {
                            direct
                                .write_all_at(block.bytes(), next_block_position(&mut at, bytes))
                                .expect(WRITE_SUCCEEDS);
                            direct.sync_data().expect(WRITE_SUCCEEDS);
                        });
                    });
                }
                Err(error) => eprintln!("direct I/O is not available for {}: {error}", path.display()),
            }
        }
    }

    group.throughput(Throughput::Bytes(FILE_BYTES as u64));
    group.sample_size(10);
    group.bench_function("fill a segment with zeros", |bencher| {
        let gone = || remove_file(&disk, "fill");
        bencher.iter_batched(gone, |()| create_zeroed_file(&disk, "fill"), BatchSize::PerIteration);
    });
    group.finish();
}

/// Returns the position for the next block, wrapping around at the end of the file.
fn next_block_position(at: &mut usize, bytes: usize) -> u64 {
    let from = if *at + bytes > FILE_BYTES { 0 } else { *at };
    *at = from + bytes;
    from as u64
}

fn bench_dir() -> tempfile::TempDir {
    let created = match env::var_os("SEQUOR_BENCH_DIR").map(PathBuf::from) {
        Some(directory) => tempfile::tempdir_in(directory),
        None => tempfile::tempdir(),
    };
    created.expect("the benchmark directory is writable")
}

/// Creates a file that is zero-filled like a segment with small blocks, replacing any file with that name.
fn create_zeroed_file(disk: &MmapDisk, name: &str) -> Arc<dyn FixedSizeFile> {
    remove_file(disk, name);
    let file = disk.create(name, FILE_BYTES as u64).expect("the disk has space for a segment");
    file.zero_fill(0..file.bytes()).and_then(|()| file.sync()).expect(WRITE_SUCCEEDS);
    file
}

fn remove_file(disk: &MmapDisk, name: &str) {
    match disk.remove(name) {
        Err(error) if error.kind() != ErrorKind::NotFound => panic!("cannot remove {name}: {error}"),
        Ok(()) | Err(_) => {}
    }
}

fn open_read_write(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).expect("the file was just created")
}

/// A buffer that is aligned for direct I/O.
struct AlignedBuffer {
    memory: Vec<u8>,
    aligned_start: usize,
    bytes: usize,
}

impl AlignedBuffer {
    fn new(bytes: usize) -> Self {
        let memory = vec![0x5a; bytes + DIRECT_ALIGNMENT];
        let from = memory.as_ptr().align_offset(DIRECT_ALIGNMENT);
        Self { memory, aligned_start: from, bytes }
    }

    fn bytes(&self) -> &[u8] {
        &self.memory[self.aligned_start..self.aligned_start + self.bytes]
    }
}
