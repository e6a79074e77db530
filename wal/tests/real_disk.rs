//! Tests of the log on a real file system.

use std::{
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use sequor_wal::{
    BrokerIdentity, Checkpoint, Disk, FileSection, IdentityFileError, IoPriority, Log, LogSettings,
    PrefetchTask, ReadBlockingPolicy, ReadError, RecoveredVote, Vote,
    disk::{
        mmap::{MmapDisk, OpenDirError},
        read_only::ReadOnlyDisk,
    },
    open,
};

use crate::harness::{all_entries, entry, identity, small_settings};

fn flush(log: &mut Log) {
    loop {
        while let Some(task) = log.poll_preallocate() {
            log.handle_preallocated(task.run().unwrap());
        }
        let Some(task) = log.poll_write() else { return };
        // Run the write task on another thread, as the broker does.
        log.handle_synced(std::thread::spawn(move || task.run()).join().unwrap().unwrap());
    }
}

#[test]
fn log_survives_appends_rolls_truncations_and_reopening() {
    check_append_roll_truncate_reopen(&small_settings());
}

#[test]
fn log_works_with_4096_byte_alignment() {
    let sectors = LogSettings { segment_bytes: 64 << 10, alignment: 4096, ..small_settings() };
    check_append_roll_truncate_reopen(&sectors);
}

fn check_append_roll_truncate_reopen(settings: &LogSettings) {
    let directory = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for round in 0..3_u64 {
        let disk = MmapDisk::open(directory.path()).unwrap();
        let opened = open(Arc::new(disk), &identity(), settings.clone()).unwrap();
        let mut log = opened.log;
        assert_eq!(all_entries(&log), expected);
        assert_eq!(opened.vote, RecoveredVote::Known(Vote { term: round, voted_for: round % 2 }));

        for _ in 0..20 {
            let next = entry(log.last_index() + 1, round + 1, vec![round as u8; 700]);
            expected.push(next.clone());
            log.append(vec![next]).unwrap();
            flush(&mut log);
        }

        let replacement = entry(log.last_index() - 2, round + 1, "instead");
        expected.truncate(expected.len() - 3);
        expected.push(replacement.clone());
        log.append(vec![replacement]).unwrap();
        log.set_vote(Vote { term: round + 1, voted_for: (round + 1) % 2 });
        flush(&mut log);
        assert_eq!(all_entries(&log), expected);
    }
}

#[test]
fn evicted_pages_read_back_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let settings = LogSettings { segment_bytes: 2 << 20, block_bytes_max: 1 << 20, ..small_settings() };
    let mut log = open(Arc::new(disk), &identity(), settings).unwrap().log;
    log.set_page_cache_limit(Some(1 << 20));

    let mut expected = Vec::new();
    for index in 1..=40 {
        let next = entry(index, 1, vec![index as u8; 300_000]);
        expected.push(next.clone());
        log.append(vec![next]).unwrap();
        flush(&mut log);
        // Both an existing slice of the map and a new read return the same data.
        let held = log.entry(1).unwrap();
        assert_eq!((held, all_entries(&log)), (expected[0].clone(), expected.clone()));
    }

    assert!(std::fs::read_dir(directory.path()).unwrap().count() > 5, "the log has rolled");
    drop(log);
    let again = MmapDisk::open(directory.path()).unwrap();
    assert_eq!(all_entries(&open(Arc::new(again), &identity(), small_settings()).unwrap().log), expected);
}

#[test]
fn new_file_of_any_length_is_all_zeros() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    for bytes in [1, 4096, (1 << 20) - 1, 1 << 20, (5 << 20) + 4097] {
        let name = format!("file-{bytes}");
        let region = disk.create(&name, bytes).unwrap();
        assert_eq!(disk.open(&name).unwrap().allocated_bytes(), bytes);
        let content = region.read(0, usize::try_from(bytes).unwrap()).unwrap();
        assert!(content.len() as u64 == bytes && content.iter().all(|&byte| byte == 0), "{bytes} bytes");
        assert_eq!(disk.open(&name).unwrap().bytes(), bytes);
    }
}

#[test]
fn append_at_pads_the_last_page_with_zeros_and_write_at_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let region = disk.create("file", 10_000).unwrap();
    let full = [Bytes::from(vec![1; 10_000])];
    region.write_at(0, &full).unwrap();
    region.write_at(600, &[Bytes::from(vec![2; 100])]).unwrap();
    assert_eq!(region.read(700, 1).unwrap(), [1][..]);

    region.append_at(600, &[Bytes::from(vec![3; 100])]).unwrap();
    assert_eq!(region.read(600, 100).unwrap(), [3; 100][..]);
    assert_eq!(region.read(700, 4096 - 700).unwrap(), [0; 4096 - 700][..]);
    assert_eq!(region.read(4096, 1).unwrap(), [1][..]);

    region.append_at(9000, &[Bytes::from(vec![4; 10])]).unwrap();
    assert_eq!(region.read(9010, 990).unwrap(), [0; 990][..], "the padding stops at the end of the file");
    assert!(region.append_at(9999, &full).is_err());
    assert!(region.append_at(u64::MAX, &full).is_err());
}

#[test]
fn an_entry_is_read_without_a_copy() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let mut log = open(Arc::new(disk), &identity(), small_settings()).unwrap().log;
    log.append(vec![entry(1, 1, "mapped")]).unwrap();
    flush(&mut log);

    let a = log.entry(1).unwrap();
    let b = log.entry(1).unwrap();
    assert_eq!(a.data, "mapped");
    assert_eq!(a.data.as_ptr(), b.data.as_ptr());
    drop(log);
    assert_eq!(b.data, "mapped", "the map lives as long as its readers");
}

#[test]
fn vectored_write_accepts_more_chunks_than_iov_max() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let region = disk.create("file", 1 << 20).unwrap();
    let chunks: Vec<Bytes> = (0..5000_u32).map(|n| Bytes::from(n.to_le_bytes().to_vec())).collect();
    region.write_at(100, &chunks).unwrap();
    region.sync().unwrap();
    assert_eq!(region.read(100, 20_000).unwrap(), chunks.concat());
    assert_eq!(region.read(20_100, 4).unwrap(), [0; 4][..]);
    assert!(region.write_at((1 << 20) - 3, &chunks[..1]).is_err());
    assert!(region.read(1 << 20, 1).is_err());
    assert!(disk.create("file", 10).is_err());

    disk.remove("file").unwrap();
    assert_eq!(region.read(100, 4).unwrap(), chunks[0], "a removed file stays readable");
    assert!(disk.list().unwrap().is_empty());
}

#[test]
fn directory_lock_is_exclusive() {
    let directory = tempfile::tempdir().unwrap();
    let first = MmapDisk::open(directory.path()).unwrap();
    assert!(matches!(MmapDisk::open(directory.path()), Err(OpenDirError::InUse { .. })));
    let region = first.create("file", 512).unwrap();
    drop(first);
    let error = MmapDisk::open(directory.path()).unwrap_err();
    assert!(error.to_string().contains("in use by another process"), "a region holds the lock too: {error}");
    drop(region);
    MmapDisk::open(directory.path()).unwrap();
}

#[test]
fn sync_of_a_deleted_file_fails() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let region = disk.create("file", 512).unwrap();
    region.sync().unwrap();
    std::fs::remove_file(directory.path().join("file")).unwrap();
    assert!(region.sync().unwrap_err().to_string().contains("deleted"));
}

/// Returns an I/O counter of this thread: `read_bytes` for bytes read from disks, or `wchar` for bytes written.
fn thread_io_counter(name: &str) -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap().parse().unwrap()
}

/// Writes one block per entry into segments of 1 MiB, and checks that a restart finds all entries. Returns the bytes
/// written for each block, including any preallocation before it.
fn written_bytes_per_block(entry_count: u64, entry_bytes: usize) -> Vec<u64> {
    let directory = tempfile::tempdir().unwrap();
    let settings = LogSettings { segment_bytes: 1 << 20, ..LogSettings::default() };
    let reopen = || {
        let disk = Arc::new(MmapDisk::open(directory.path()).unwrap());
        open(disk, &identity(), settings.clone()).unwrap().log
    };
    let entries: Vec<_> = (1..=entry_count).map(|index| entry(index, 1, vec![7; entry_bytes])).collect();
    let mut log = reopen();
    let mut written = Vec::new();
    for next in &entries {
        let before = thread_io_counter("wchar");
        log.append(vec![next.clone()]).unwrap();
        while let Some(task) = log.poll_preallocate() {
            log.handle_preallocated(task.run().unwrap());
        }
        let task = log.poll_write().unwrap();
        log.handle_synced(task.run().unwrap());
        written.push(thread_io_counter("wchar") - before);
    }
    drop(log);
    assert_eq!(all_entries(&reopen()), entries);
    written
}

#[test]
#[cfg_attr(any(not(target_os = "linux"), sequor_portable), ignore = "only Linux allocates without writing")]
fn large_blocks_are_written_once() {
    let written: u64 = written_bytes_per_block(40, 128_000).iter().sum();
    // The blocks on both sides of a segment roll count for one chunk, so each of the four rolls can zero-fill one.
    assert!((40 * 128_000..40 * 128_000 + 4 * (256 << 10)).contains(&written), "{written} bytes");
}

#[test]
#[cfg_attr(any(not(target_os = "linux"), sequor_portable), ignore = "only Linux allocates without writing")]
fn small_blocks_are_preceded_by_zeros_in_bounded_steps_across_segment_rolls() {
    // The blocks fill two segments. Each segment has four chunks, of which the first is not zero-filled.
    let written = written_bytes_per_block(260, 8000);
    // Only ext4, XFS and overlayfs are zero-filled.
    let file_system = rustix::fs::statfs(std::env::temp_dir()).unwrap().f_type;
    let fill_count = if matches!(file_system, 0xEF53 | 0x5846_5342 | 0x794C_7630) { 6 } else { 0 };
    assert_eq!(written.iter().filter(|bytes| **bytes > 128 << 10).count(), fill_count, "{written:?}");
    assert!(written.iter().all(|bytes| *bytes <= (256 + 16) << 10), "{written:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux has /dev/shm")]
fn zero_fill_writes_nothing_on_a_file_system_that_does_not_benefit() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let region = disk.create("file", 8192).unwrap();
    let before = thread_io_counter("wchar");
    region.zero_fill(0..8192).unwrap();
    assert_eq!(thread_io_counter("wchar"), before);
}

#[test]
#[cfg_attr(any(not(target_os = "linux"), sequor_portable), ignore = "only Linux evicts pages")]
fn cold_read_loads_only_the_pages_of_its_header_and_its_range() {
    // The system's temporary directory may be a tmpfs, which is never cold.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = Arc::new(MmapDisk::open(directory.path()).unwrap());
    let settings = LogSettings { segment_bytes: 4 << 20, ..LogSettings::default() };
    let mut log = open(disk.clone(), &identity(), settings).unwrap().log;
    for index in 1..=3 {
        log.append(vec![entry(index, 1, vec![7; 1_000_000])]).unwrap();
        flush(&mut log);
    }

    // Opening a file evicts it.
    disk.list().unwrap().iter().for_each(|name| drop(disk.open(name).unwrap()));
    let disk_bytes_for = |index| {
        let before = thread_io_counter("read_bytes");
        let part = 600_000..600_100;
        let read = || log.read_data_range(index, part.clone(), ReadBlockingPolicy::Never);
        assert!(matches!(read(), Err(ReadError::NotInMemory { .. })));
        PrefetchTask::run_all(&[log.prefetch_task(index, part.clone())]);
        assert_eq!(read().unwrap(), [7; 100][..]);
        assert!(!log.is_in_memory(index), "the rest of the entry stays on the disk");
        thread_io_counter("read_bytes") - before
    };

    // The first read may also load this program's code.
    disk_bytes_for(1);
    assert_eq!(disk_bytes_for(3), 2 * rustix::param::page_size() as u64);
}

#[test]
#[cfg_attr(any(not(target_os = "linux"), sequor_portable), ignore = "only Linux has /dev/shm")]
fn files_on_tmpfs_count_as_in_memory() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let region = disk.create("file", 8192).unwrap();
    assert!(region.is_in_memory(0, 8192), "tmpfs has no disk to wait for");
}

#[test]
fn open_does_not_create_a_missing_directory() {
    let directory = tempfile::tempdir().unwrap();
    let error = MmapDisk::open(directory.path().join("absent")).unwrap_err();
    assert!(error.to_string().contains("sequor certs init"));
    assert!(!directory.path().join("absent").exists());
}

#[test]
fn identity_and_genesis_are_written_once() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    assert!(matches!(BrokerIdentity::load(&disk), Err(IdentityFileError::NotInitialised)));
    let mut own_identity = BrokerIdentity { incarnation: None, ..identity() };
    BrokerIdentity::create(&disk, &own_identity).unwrap();
    assert!(matches!(
        BrokerIdentity::create(&disk, &own_identity),
        Err(IdentityFileError::Exists { broker: 1 })
    ));
    assert_eq!(BrokerIdentity::load(&disk).unwrap(), own_identity);
    own_identity.set_incarnation(&disk, [5; 16]).unwrap();
    assert_eq!(BrokerIdentity::load(&disk).unwrap().incarnation, Some([5; 16]));

    assert_eq!(Checkpoint::load_latest(&disk).unwrap(), None);
    let sections = vec![FileSection::new(1, Bytes::from_static(b"members"))];
    let genesis = Checkpoint { index: 0, term: 0, chained_crc: 17, sections };
    let later = Checkpoint { index: 30, term: 2, chained_crc: 99, sections: Vec::new() };
    genesis.save(&disk, &IoPriority::high()).unwrap();
    assert_eq!(Checkpoint::load_latest(&disk).unwrap(), Some(genesis));
    later.save(&disk, &IoPriority::high()).unwrap();
    assert_eq!(Checkpoint::load_latest(&disk).unwrap(), Some(later));
}

#[test]
fn read_only_disk_locks_out_brokers_and_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let disk = MmapDisk::open(directory.path()).unwrap();
    let region = disk.create("file", 4096).unwrap();
    region.write_at(100, &[Bytes::from_static(b"content")]).unwrap();
    region.sync().unwrap();
    disk.replace("small", b"small content").unwrap();
    assert!(matches!(ReadOnlyDisk::open(directory.path()), Err(OpenDirError::InUse { .. })));
    drop((disk, region));

    let before = fingerprint(directory.path());
    let reader = ReadOnlyDisk::open(directory.path()).unwrap();
    let second_reader = ReadOnlyDisk::open(directory.path()).unwrap();
    assert!(matches!(MmapDisk::open(directory.path()), Err(OpenDirError::InUse { .. })));
    assert_eq!(reader.list().unwrap(), ["file", "small"]);
    assert_eq!(second_reader.read("small").unwrap().unwrap(), "small content");
    assert_eq!(second_reader.read("nothing").unwrap(), None);
    let region = reader.open("file").unwrap();
    assert_eq!(
        (region.name(), region.bytes(), region.read(100, 7).unwrap()),
        ("file", 4096, "content".into())
    );
    assert!(region.read(4090, 7).is_err());

    let is_rejected =
        |result: std::io::Result<()>| result.unwrap_err().kind() == ErrorKind::ReadOnlyFilesystem;
    assert!(is_rejected(region.write_at(0, &[Bytes::from_static(b"x")])));
    assert!(is_rejected(region.sync()));
    assert!(is_rejected(reader.create("other", 1).map(drop)));
    assert!(is_rejected(reader.replace("small", b"x")));
    assert!(is_rejected(reader.remove("small")));
    drop((reader, second_reader));
    assert!(matches!(MmapDisk::open(directory.path()), Err(OpenDirError::InUse { .. })), "a region is held");
    drop(region);
    assert_eq!(fingerprint(directory.path()), before);
    MmapDisk::open(directory.path()).unwrap();
}

#[test]
fn read_only_disk_opens_a_copy_without_creating_a_lock_file() {
    let directory = tempfile::tempdir().unwrap();
    assert!(matches!(
        ReadOnlyDisk::open(directory.path().join("nothing")),
        Err(OpenDirError::NotFound { .. })
    ));
    std::fs::write(directory.path().join("file"), "content").unwrap();
    let disk = ReadOnlyDisk::open(directory.path()).unwrap();
    assert_eq!(disk.open("file").unwrap().read(0, 7).unwrap(), "content");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

/// Returns the name, timestamps and content of all files and of the directory itself.
fn fingerprint(directory: &Path) -> Vec<(PathBuf, i64, i64, Vec<u8>)> {
    let times = |path: &Path| {
        let metadata = std::fs::metadata(path).unwrap();
        (metadata.mtime_nsec(), metadata.ctime_nsec())
    };
    let mut files: Vec<_> = std::fs::read_dir(directory).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    let content = |path: &Path| std::fs::read(path).unwrap_or_default();
    files.push(directory.to_path_buf());
    files.into_iter().map(|path| (path.clone(), times(&path).0, times(&path).1, content(&path))).collect()
}

#[cfg(target_os = "linux")]
#[test]
fn truncations_release_the_unused_rest_of_their_segments() {
    const SEGMENT_BYTES: u64 = 1 << 20;
    let directory = tempfile::tempdir().unwrap();
    let settings = LogSettings { segment_bytes: SEGMENT_BYTES, ..small_settings() };
    let reopen = || {
        let disk = Arc::new(MmapDisk::open(directory.path()).unwrap());
        open(disk, &identity(), settings.clone()).unwrap().log
    };
    let mut log = reopen();
    for term in 1..=10 {
        log.set_vote(Vote { term, voted_for: 0 });
        log.append(vec![entry(term, term, "kept"), entry(term + 1, term, "replaced")]).unwrap();
        flush(&mut log);
    }
    let entries = all_entries(&log);
    drop(log);

    let files = std::fs::read_dir(directory.path()).unwrap();
    let used_bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().blocks() * 512).sum();
    assert!(used_bytes < 4 * SEGMENT_BYTES, "{used_bytes} bytes for the active segment and two spares");
    assert_eq!(all_entries(&reopen()), entries);
}
