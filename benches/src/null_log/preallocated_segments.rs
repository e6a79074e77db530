//! Preallocated segment files, like sequor's.
//!
//! The null log's segments use sequor's disk code, zero-filling, segment size and number of spares, and are also
//! created by a separate thread. Unlike sequor's, they have no header, because they are never read.
//!
//! In in-place mode, a single segment is overwritten repeatedly. This gives an upper bound on the throughput of a log
//! that has all its space from the start and never needs a new page of memory.

use std::{
    io,
    path::Path,
    sync::{Arc, mpsc},
    thread,
};

use bytes::Bytes;
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_wal::{Disk, FixedSizeFile, LogSettings, PageCacheTracker, ZeroFillPolicy, disk::mmap::MmapDisk};

/// Number of recently written bytes that stay in the page cache, as on sequor's followers.
const CACHED_BYTES: u64 = 8 << 20;
/// Size in bytes of each read that loads a segment into the page cache.
const WARM_BYTES: usize = 1 << 20;

/// The active segment, its write position, and the supply of spare segments.
#[derive(Debug)]
pub(crate) struct SegmentAllocator {
    /// The preallocated spare segments. `None` in in-place mode.
    spare_segments_rx: Option<mpsc::Receiver<Arc<dyn FixedSizeFile>>>,
    active_segment: Arc<dyn FixedSizeFile>,
    write_position: u64,
    alignment: u64,
    zero_padding: Bytes,
    /// Tracks written pages in order to evict them from the page cache, as on a sequor follower. The data is never
    /// read.
    page_cache: PageCacheTracker,
    zero_fill: ZeroFillPolicy,
}

impl SegmentAllocator {
    /// Creates the first segment and as many spares as sequor keeps. After it returns, no preallocation happens until a
    /// segment is full. The directory must exist and hold no segments.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or a thread or segment cannot be created.
    pub(crate) fn open(directory: &Path, bytes: u64) -> Result<Self, CliError> {
        let disk = MmapDisk::open(directory).map_err(wrap_action_error("use the directory of the log"))?;
        let spares = LogSettings::default().spare_segment_count;
        // The preallocation thread holds one spare segment while it blocks on the channel, and the channel holds the
        // rest.
        let (segment_tx, ready) = mpsc::sync_channel(spares - 1);
        let (created, filled) = mpsc::channel();
        let fill = move || run_preallocation_loop(&disk, bytes, &created, &segment_tx);
        let filler = thread::Builder::new().name("null-filler".into()).spawn(fill);
        filler.map_err(wrap_action_error("start a thread"))?;

        let active =
            ready.recv().map_err(wrap_action_error("get a segment: the preallocation thread has exited"))?;
        (0..=spares)
            .try_for_each(|_| filled.recv())
            .map_err(wrap_action_error("get a segment: the preallocation thread has exited"))?;
        Ok(Self::new(active, Some(ready)))
    }

    /// Creates a single segment that is overwritten repeatedly. The directory must exist and hold no segments.
    ///
    /// # Errors
    /// Fails if the segment cannot be created or read.
    pub(crate) fn open_single_segment(directory: &Path, bytes: u64) -> Result<Self, CliError> {
        let created = MmapDisk::open(directory)
            .map_err(wrap_action_error("use the directory of the log"))?
            .create(&segment_file_name(1), bytes);
        let active = created.map_err(wrap_action_error("create a segment"))?;
        let filled = active.zero_fill(0..bytes).and_then(|()| active.sync());
        filled.map_err(wrap_action_error("fill a segment"))?;
        load_into_page_cache(&*active).map_err(wrap_action_error("read a segment"))?;
        Ok(Self::new(active, None))
    }

    fn new(
        active_segment: Arc<dyn FixedSizeFile>,
        ready: Option<mpsc::Receiver<Arc<dyn FixedSizeFile>>>,
    ) -> Self {
        let alignment = LogSettings::default().alignment;
        let zero_padding = vec![0; usize::try_from(alignment).expect("a few sectors")].into();
        let mut page_cache = PageCacheTracker::default();
        page_cache.set_limit(ready.is_some().then_some(CACHED_BYTES));
        Self {
            spare_segments_rx: ready,
            active_segment,
            write_position: 0,
            alignment: alignment.into(),
            zero_padding,
            page_cache,
            zero_fill: ZeroFillPolicy::default(),
        }
    }

    /// Writes one block, padded to whole sectors, and syncs it. Rolls to the next segment if the block does not fit.
    ///
    /// # Errors
    /// Fails on an I/O error, after which the state of the block is unknown.
    pub(crate) fn write_and_sync_block(&mut self, mut chunks: Vec<Bytes>) -> Result<(), CliError> {
        let bytes: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let padded = bytes.next_multiple_of(self.alignment);
        chunks.push(self.zero_padding.slice(..usize::try_from(padded - bytes).expect("less than a sector")));

        if padded > self.active_segment.bytes() - self.write_position {
            if let Some(ready) = &self.spare_segments_rx {
                self.active_segment = ready
                    .recv()
                    .map_err(wrap_action_error("get a segment: the preallocation thread has exited"))?;
            }
            self.write_position = 0;
        }

        if let Some(stale) = self.page_cache.next_eviction() {
            stale.evict();
        }

        let written = match self.spare_segments_rx {
            Some(_) => {
                let block = self.write_position..self.write_position + padded;
                self.page_cache.record_write(&self.active_segment, block.clone());
                let zeros = self.zero_fill.record_block(block, self.active_segment.bytes());
                self.active_segment
                    .append_at(self.write_position, &chunks)
                    .and_then(|()| zeros.map_or(Ok(()), |range| self.active_segment.zero_fill(range)))
            }
            None => self.active_segment.write_at(self.write_position, &chunks),
        };
        let synced = written.and_then(|()| self.active_segment.sync());
        synced.map_err(wrap_action_error("write to the log"))?;
        self.write_position += padded;
        Ok(())
    }
}

/// Loads a whole file into the page cache.
fn load_into_page_cache(region: &dyn FixedSizeFile) -> io::Result<()> {
    let mut chunk = vec![0; WARM_BYTES];
    for position in (0..region.bytes()).step_by(WARM_BYTES) {
        let bytes =
            usize::try_from(region.bytes() - position).map_or(WARM_BYTES, |left| left.min(WARM_BYTES));
        region.read_into(position, &mut chunk[..bytes])?;
    }
    Ok(())
}

fn segment_file_name(number: u64) -> String {
    format!("segment-{number:020}")
}

/// Preallocates segments until the receiver is dropped. Signals on `created` before it hands over each one.
fn run_preallocation_loop(
    disk: &MmapDisk,
    bytes: u64,
    created: &mpsc::Sender<()>,
    segment_tx: &mpsc::SyncSender<Arc<dyn FixedSizeFile>>,
) {
    for number in 1_u64.. {
        match disk.create(&segment_file_name(number), bytes) {
            Ok(region) => {
                // The receiver waits only for the first few signals.
                let _ignored = created.send(());
                if segment_tx.send(region).is_err() {
                    return;
                }
            }
            Err(error) => return eprintln!("nulllog: cannot create segment {number}: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_returns_after_the_spares_are_preallocated() {
        let dir = tempfile::tempdir().unwrap();
        let _segments = SegmentAllocator::open(dir.path(), 1 << 20).unwrap();
        let is_complete = |number: usize| {
            let file = dir.path().join(segment_file_name(number as u64));
            std::fs::metadata(file).is_ok_and(|file| file.len() == 1 << 20)
        };
        let spares = LogSettings::default().spare_segment_count;
        assert!((1..=1 + spares).all(is_complete) && !is_complete(2 + spares));
    }

    #[test]
    fn in_place_mode_uses_one_segment() {
        let dir = tempfile::tempdir().unwrap();
        let mut segments = SegmentAllocator::open_single_segment(dir.path(), 2048).unwrap();
        for byte in [1, 2, 3] {
            segments.write_and_sync_block(vec![Bytes::from(vec![byte; 1100])]).unwrap();
            assert_eq!(segments.write_position, 1536);
        }
        let only = std::fs::read(dir.path().join(segment_file_name(1))).unwrap();
        assert!(only.len() == 2048 && only[..1100].iter().all(|byte| *byte == 3));
        assert!(!dir.path().join(segment_file_name(2)).exists());
    }

    #[test]
    fn blocks_are_padded_and_roll() {
        let dir = tempfile::tempdir().unwrap();
        let mut segments = SegmentAllocator::open(dir.path(), 2048).unwrap();
        segments
            .write_and_sync_block(vec![Bytes::from_static(&[1; 700]), Bytes::from_static(&[2; 700])])
            .unwrap();
        assert_eq!(segments.write_position, 1536);
        segments.write_and_sync_block(vec![Bytes::from_static(&[3; 512])]).unwrap();
        assert_eq!(segments.write_position, 2048);

        segments.write_and_sync_block(vec![Bytes::from_static(&[4; 513])]).unwrap();
        assert_eq!(segments.write_position, 1024);
        let first = std::fs::read(dir.path().join(format!("segment-{:020}", 1))).unwrap();
        assert_eq!(first.len(), 2048);
        assert!(first[..700].iter().all(|byte| *byte == 1) && first[700..1400].iter().all(|byte| *byte == 2));
        assert!(
            first[1400..1536].iter().all(|byte| *byte == 0) && first[1536..].iter().all(|byte| *byte == 3)
        );
    }
}
