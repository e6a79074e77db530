//! A [`Disk`] on a real file system. The log appends with positioned writes, and reads through a read-only memory map.
//!
//! The kernel keeps the file and the map coherent, so a write is immediately visible through the map. The log does not
//! write through the map, because a full disk would then raise a signal, and each page would cost a page fault.
//!
//! This is the only file in this crate with `unsafe` code: the calls that create a map, and the calls that load, query
//! and evict its pages.
#![expect(unsafe_code, reason = "mapping a file is sound only if the file is never shortened")]

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, BufWriter, ErrorKind, IoSlice, Read as _, Write},
    num::NonZeroU64,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use memmap2::{Mmap, MmapMut, MmapOptions};
use rustix::io::Errno;

pub use super::fs_helpers::OpenDirError;
use super::{
    Disk, FixedSizeFile, OsResource, PAGE_BYTES, SMALL_FILE_BYTES_MAX, check_range,
    fs_helpers::{self, LOCK, TEMPORARY_SUFFIX},
    resource_limits::RemainingOsResources,
    space_reserve::SpaceReserve,
    unreadable::is_media_error,
};
use crate::{IoPriority, platform};

/// A new file of fewer bytes is not a segment, and may use the resources that are held in reserve.
const LARGE_FILE_BYTES_MIN: u64 = 1 << 20;
/// Size in bytes of each write when a file is replaced. It is small because many kernels do not preempt a write while
/// it copies data.
const WRITE_BYTES: usize = 16 << 10;
/// Number of bytes that are flushed to the disk at once when a file is replaced.
const PART_BYTES: usize = 256 << 10;
const PART_PAUSE: Duration = Duration::from_millis(20);
const PARTS_PER_SYNC: usize = 64;
/// Zeros that pad the last page of a write, or fill a page.
static ZERO_PAGE: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
/// Number of pages whose residency one system call queries.
const PAGES_PER_QUERY: usize = 256;
/// Size in bytes of each read-ahead request of a load. Linux truncates a request to the device's read-ahead size, and
/// this is its default.
const LOAD_STEP_BYTES: usize = 128 << 10;
/// Size in bytes of the first extent of a file on a copy-on-write file system.
const FIRST_EXTENT_BYTES: u64 = 64 << 10;
/// The unit of `st_blocks`, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;
/// Maximum number of buffers that Linux and macOS accept in one vectored write (`IOV_MAX`).
const CHUNKS_MAX: usize = 1024;
/// [`Disk::read_mapped`] copies a file of fewer bytes.
const MAPPED_BYTES_MIN: u64 = 1 << 20;

/// A directory on a real file system, exclusively locked by this process.
#[derive(Debug)]
pub struct MmapDisk {
    directory: Arc<Directory>,
}

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    /// The open directory, needed to sync it.
    handle: File,
    /// Whether the directory is on a `tmpfs`, which has no backing disk.
    is_tmpfs: bool,
    may_copy_on_write: bool,
    reserve: SpaceReserve,
    /// The directory lock, held as long as this disk or any of its files is open.
    _lock: File,
}

#[derive(Debug)]
struct MmapRegion {
    name: String,
    file: File,
    /// A map of the whole file. The log reads only ranges that are never written again.
    map: Bytes,
    allocated_bytes: AtomicU64,
    directory: Arc<Directory>,
}

/// The content of a mapped file. Another thread unmaps it, because that frees all blocks of a deleted file.
struct MappedContent(Option<Mmap>);

impl AsRef<[u8]> for MappedContent {
    fn as_ref(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl Drop for MappedContent {
    fn drop(&mut self) {
        let map = self.0.take();
        // If no thread can start, this one drops the closure with the map.
        let _detached = thread::Builder::new().name("sequor-unmap".into()).spawn(move || drop(map));
    }
}

impl MmapDisk {
    /// Opens and locks an existing directory. The lock is held until this disk and all its open files are dropped.
    ///
    /// # Errors
    /// Returns [`OpenDirError::NotFound`] if the directory does not exist, [`OpenDirError::InUse`] if it is already
    /// locked, and [`OpenDirError::Io`] if the file system fails.
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, OpenDirError> {
        let path = directory.as_ref().to_path_buf();
        let failed = |operation, source| OpenDirError::Io { operation, path: path.clone(), source };
        if !path.is_dir() {
            return Err(OpenDirError::NotFound { path });
        }

        let handle = File::open(&path).map_err(|source| failed("open", source))?;
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(path.join(LOCK));
        let lock = lock.map_err(|source| failed("create the lock file in", source))?;
        // Lock the directory too, because an operator may have deleted the lock file as stale.
        for locked in [&lock, &handle] {
            match locked.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => return Err(OpenDirError::InUse { path }),
                Err(TryLockError::Error(source)) => return Err(failed("lock", source)),
            }
        }

        let is_tmpfs = platform::is_on_tmpfs(&handle);
        fs_helpers::remove_temporary_checkpoints(&path).map_err(|source| failed("clean up", source))?;
        let may_copy_on_write = platform::may_copy_on_write(&handle);
        let reserve = SpaceReserve::new(&path);
        let directory = Directory { path, handle, is_tmpfs, may_copy_on_write, reserve, _lock: lock };
        Ok(Self { directory: Arc::new(directory) })
    }

    fn file_path(&self, name: &str) -> PathBuf {
        self.directory.path.join(name)
    }

    fn map_file(&self, name: &str, file: File) -> io::Result<Arc<dyn FixedSizeFile>> {
        let metadata = file.metadata()?;
        let allocated_bytes = metadata.len().min(metadata.blocks() * STAT_BLOCK_BYTES);
        let map = match metadata.len() {
            0 => Bytes::new(),
            _ => Bytes::from_owner(map_for_reading(&file)?),
        };
        Ok(Arc::new(MmapRegion {
            name: name.into(),
            file,
            map,
            allocated_bytes: allocated_bytes.into(),
            directory: Arc::clone(&self.directory),
        }))
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.directory.handle.sync_all()
    }
}

/// Maps a whole file for reading.
fn map_for_reading(file: &File) -> io::Result<Mmap> {
    // SAFETY: The directory is locked by this process, which never shortens a mapped file. Files have a fixed length
    // from their creation, and are replaced by a rename, never rewritten. The log reads a range of the map only after
    // the write to that range was synced, and never writes there again. So no slice changes while it is being read.
    unsafe { MmapOptions::new().map(file) }
}

/// Maps a whole file for writing. This exists only for the benchmark that compares mapped writes with positioned
/// writes. Do not use it elsewhere: a full disk would raise a signal instead of an error.
///
/// # Errors
/// Returns an I/O error if the file cannot be mapped.
#[cfg(feature = "mapped-writes")]
pub fn map_for_writing(file: &File) -> io::Result<memmap2::MmapMut> {
    // SAFETY: The benchmark creates a private file in its own directory. Nothing else shortens or reads the file while
    // the map exists.
    unsafe { MmapOptions::new().map_mut(file) }
}

/// Allocates a new file. Btrfs frees an extent only as a whole, so the extents of a copy-on-write file system double in
/// size: a hole at the end of the file then leaves at most twice the used size.
fn preallocate(file: &File, bytes: u64) -> Result<(), Errno> {
    let first_extent_bytes = if platform::may_copy_on_write(file) { FIRST_EXTENT_BYTES } else { bytes };
    let mut allocated = 0;
    while allocated < bytes {
        let extent_bytes = allocated.max(first_extent_bytes).min(bytes - allocated);
        platform::preallocate(file, allocated, extent_bytes)?;
        allocated += extent_bytes;
    }
    Ok(())
}

/// Allocates `bytes` zeros for an empty file, and syncs it.
fn allocate_and_sync(mut file: &File, bytes: u64) -> io::Result<()> {
    match preallocate(file, bytes) {
        Ok(()) => {}
        // Some file systems cannot preallocate, but can still write zeros. A signal may also interrupt fallocate(2).
        // Retrying could loop for as long as signals arrive, so the file is filled without preallocation.
        Err(Errno::OPNOTSUPP | Errno::INTR) => {
            io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
        }
        Err(error) => return Err(error.into()),
    }
    file.sync_all()
}

/// Creates a file with this content, and syncs it.
fn write_and_sync_file(path: &Path, chunks: &[&[u8]], priority: &IoPriority) -> io::Result<()> {
    let mut file = BufWriter::with_capacity(WRITE_BYTES, File::create(path)?);
    // One large sync would delay the log's syncs, and so would many small ones, because each commits the file
    // system's journal. So the data is flushed in parts, with pauses, before this thread waits for the final sync.
    let mut part_bytes = 0;
    let mut parts = 0;
    for step in chunks.iter().flat_map(|chunk| chunk.chunks(WRITE_BYTES)) {
        file.write_all(step)?;
        part_bytes += step.len();
        if part_bytes < PART_BYTES {
            continue;
        }

        file.flush()?;
        part_bytes = 0;
        parts += 1;
        if parts % PARTS_PER_SYNC == 0 {
            file.get_ref().sync_data()?;
        } else {
            // Eviction starts the writeback of dirty pages without waiting for it.
            platform::evict(file.get_ref(), 0, None)?;
        }

        if !priority.is_high() {
            thread::sleep(PART_PAUSE);
        }
    }
    file.into_inner()?.sync_all()
}

impl Disk for MmapDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.sync_directory()?;
        fs_helpers::list_files(&self.directory.path)
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn FixedSizeFile>> {
        // Refuse a new segment if it would use the headroom reserved below an OS resource limit. Small files may use
        // that headroom.
        match RemainingOsResources::measure().remaining_segment_capacity(bytes) {
            Some((0, OsResource::Files)) if bytes >= LARGE_FILE_BYTES_MIN => return Err(Errno::MFILE.into()),
            Some((0, _)) if bytes >= LARGE_FILE_BYTES_MIN => return Err(Errno::NOMEM.into()),
            _ => {}
        }

        if bytes >= LARGE_FILE_BYTES_MIN {
            self.directory.reserve.refill()?;
        }

        let path = self.file_path(name);
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        let created = allocate_and_sync(&file, bytes).and_then(|()| self.sync_directory());
        created.and_then(|()| self.map_file(name, file)).or_else(|error| {
            // Delete the partial file to free its space. If that fails too, recovery deletes it.
            fs::remove_file(&path)?;
            Err(error)
        })
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.file_path(name))?;
        platform::evict(&file, 0, None)?;
        self.map_file(name, file)
    }

    fn open_cached(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        self.map_file(name, OpenOptions::new().read(true).write(true).open(self.file_path(name))?)
    }

    fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        fs_helpers::read_small_file(&self.file_path(name))
    }

    fn read_mapped(&self, name: &str) -> io::Result<Option<Bytes>> {
        let mut file = match File::open(self.file_path(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        if !(MAPPED_BYTES_MIN..=SMALL_FILE_BYTES_MAX).contains(&file.metadata()?.len()) {
            return self.read(name);
        }

        // A read reports an unreadable sector as an error, whereas a page fault would raise a signal.
        io::copy(&mut file, &mut io::sink())?;
        Ok(Some(Bytes::from_owner(MappedContent(Some(map_for_reading(&file)?)))))
    }

    fn replace_with(&self, name: &str, chunks: &[&[u8]], priority: &IoPriority) -> io::Result<()> {
        let temporary = self.file_path(&format!("{name}{TEMPORARY_SUFFIX}"));
        self.directory.reserve.retry_with_reserve_if_full(|| {
            let replaced = write_and_sync_file(&temporary, chunks, priority)
                .and_then(|()| fs::rename(&temporary, self.file_path(name)));
            // A partial file would take the space that the next attempt needs.
            replaced.inspect_err(|_| _ = fs::remove_file(&temporary))
        })?;
        self.sync_directory()
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.directory.reserve.resize(bytes)
    }

    fn may_copy_on_write(&self) -> bool {
        self.directory.may_copy_on_write
    }

    fn has_overwrite_used_reserve(&self) -> bool {
        self.directory.reserve.is_used_by_overwrite()
    }

    fn sector_bytes(&self) -> u32 {
        platform::physical_sector_bytes(&self.directory.path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.file_path(from), self.file_path(to))?;
        self.sync_directory()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.file_path(name))?;
        self.sync_directory()
    }
}

impl MmapRegion {
    /// Returns the part of a range that lies within the file.
    fn mapped_slice(&self, position: u64, bytes: u64) -> &[u8] {
        let clamp = |at: u64| usize::try_from(at.min(self.bytes())).expect("within a map");
        &self.map[clamp(position)..clamp(position.saturating_add(bytes))]
    }

    /// Reads a range with direct I/O, which needs an aligned position, length and buffer.
    fn read_direct(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        let direct = platform::open_for_direct_io(&self.directory.path.join(&self.name))?;
        let skipped = (position % PAGE_BYTES as u64) as usize;
        let wanted = skipped..skipped + into.len();
        let mut buffer = MmapMut::map_anon(wanted.end.next_multiple_of(PAGE_BYTES))?;
        // Btrfs falls back to the page cache if the pages of the buffer have never been written.
        buffer.fill(0);
        let mut filled = 0;
        while filled < wanted.end {
            match direct.read_at(&mut buffer[filled..], position - skipped as u64 + filled as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                read => filled += read,
            }
        }
        into.copy_from_slice(&buffer[wanted]);
        Ok(())
    }

    /// Writes the chunks, followed by `zeros` zero bytes.
    fn write_with_zero_padding(&self, position: u64, chunks: &[Bytes], zeros: usize) -> io::Result<()> {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        check_range(&self.name, self.bytes(), position, bytes as u64)?;
        let mut slices: Vec<IoSlice<'_>> = chunks.iter().map(|chunk| IoSlice::new(chunk)).collect();
        slices.push(IoSlice::new(&ZERO_PAGE[..zeros]));
        let mut left = &mut slices[..];
        let mut position = position;
        IoSlice::advance_slices(&mut left, 0);

        while !left.is_empty() {
            let batch = &left[..left.len().min(CHUNKS_MAX)];
            match rustix::io::pwritev(&self.file, batch, position) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    position += written as u64;
                    IoSlice::advance_slices(&mut left, written);
                }
                // A signal interrupted the write before it wrote anything. This is not a disk error.
                Err(Errno::INTR) => (),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl FixedSizeFile for MmapRegion {
    fn name(&self) -> &str {
        &self.name
    }

    fn bytes(&self) -> u64 {
        self.map.len() as u64
    }

    fn allocated_bytes(&self) -> u64 {
        self.allocated_bytes.load(Relaxed)
    }

    fn release_from(&self, position: u64) {
        // A failure only costs space.
        if platform::punch_hole(&self.file, position, self.bytes() - position).is_ok() {
            self.allocated_bytes.store(position, Relaxed);
        }
    }

    fn write_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        self.directory.reserve.overwrite(|| self.write_with_zero_padding(position, chunks, 0))
    }

    fn append_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        check_range(&self.name, self.bytes(), position, bytes as u64)?;
        let end = position + bytes as u64;
        let page_end = end.next_multiple_of(PAGE_BYTES as u64).min(self.bytes());
        let zeros = usize::try_from(page_end - end).expect("less than a page");
        self.directory.reserve.overwrite(|| self.write_with_zero_padding(position, chunks, zeros))
    }

    fn zero_fill(&self, range: Range<u64>) -> io::Result<()> {
        check_range(&self.name, self.bytes(), range.start, range.end - range.start)?;
        if !platform::benefits_from_zero_fill(&self.file) {
            return Ok(());
        }

        // One large write would create large folios in the page cache, and each small block would dirty a whole folio.
        let written = range.clone().step_by(PAGE_BYTES).try_for_each(|position| {
            let bytes = usize::try_from(range.end - position).map_or(PAGE_BYTES, |left| left.min(PAGE_BYTES));
            self.file.write_all_at(&ZERO_PAGE[..bytes], position)
        });
        match written {
            Err(error) if OsResource::from_error(&error) == Some(OsResource::Disk) => Ok(()),
            result => result,
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()?;
        // Writes to a deleted file still succeed, but the data would be lost after a restart.
        match platform::link_count(&self.file)? {
            0 => Err(io::Error::new(ErrorKind::NotFound, "the file was deleted while it was open")),
            _ => Ok(()),
        }
    }

    fn read(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        check_range(&self.name, self.bytes(), position, bytes as u64)?;
        let at = usize::try_from(position).expect("within a map");
        Ok(self.map.slice(at..at + bytes))
    }

    fn read_into(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        check_range(&self.name, self.bytes(), position, into.len() as u64)?;
        self.file.read_exact_at(into, position)
    }

    fn read_uncached_into(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        match self.read_direct(position, into) {
            // The file system has no direct I/O, or a trim has deleted the file.
            Err(error) if !is_media_error(&error) => self.read_into(position, into),
            result => result,
        }
    }

    fn evict(&self, position: u64, bytes: u64) {
        let end = position.saturating_add(bytes).min(self.bytes());
        let range = usize::try_from(position).ok().zip(usize::try_from(end).ok()).map(|(from, to)| from..to);
        let Some(pages) = range.and_then(|range| self.map.get(range)) else { return };
        // The page cache keeps pages as long as they are mapped, so unmap them first.
        let start = pages.as_ptr().cast_mut().cast();
        // SAFETY: The range is part of a shared, read-only map of a file. A later read gets the same bytes,
        // from the page cache or from the disk.
        let unmapped = unsafe { rustix::mm::madvise(start, pages.len(), platform::UNMAP_PAGES) };

        // If the kernel ignores the hint, that only costs memory. A length of 0 would mean the rest of the
        // file.
        let length = NonZeroU64::new(pages.len() as u64);
        let _ = unmapped.and_then(|()| match length {
            Some(length) => platform::evict(&self.file, position, Some(length)),
            None => Ok(()),
        });
    }

    fn prefetch(&self, position: u64, bytes: u64) {
        // A prefetch of cached pages takes longer than reading them.
        if self.is_in_memory(position, bytes) {
            return;
        }
        // A length of 0 would mean the rest of the file. If the kernel ignores the hint, that only costs
        // time.
        let _ = NonZeroU64::new(bytes).map(|bytes| platform::prefetch(&self.file, position, bytes));
    }

    fn load(&self, position: u64, bytes: u64) -> io::Result<()> {
        // A fault on a missing page would read all of `read_ahead_kb` around it. A fault on a page that has been
        // requested only waits for that page.
        let mapped = self.mapped_slice(position, bytes);
        let end = position + mapped.len() as u64;
        let first_page = position - position % PAGE_BYTES as u64;
        for from in (first_page..end).step_by(LOAD_STEP_BYTES) {
            self.prefetch(from, (end - from).min(LOAD_STEP_BYTES as u64));
        }
        self.fault_in(position, bytes)
    }

    fn fault_in(&self, position: u64, bytes: u64) -> io::Result<()> {
        let page_bytes = rustix::param::page_size();
        let from = position - position % page_bytes as u64;
        let pages = self.mapped_slice(from, position - from + bytes);
        if let Some(advice) = platform::POPULATE_PAGES {
            // SAFETY: The range starts at a page boundary of a live, read-only map, whose content does not change.
            if unsafe { rustix::mm::madvise(pages.as_ptr().cast_mut().cast(), pages.len(), advice) }.is_ok() {
                return Ok(());
            }
        }

        // The advice does not report the device's error, and needs Linux 5.14.
        (from..from + pages.len() as u64).step_by(page_bytes).try_for_each(|at| self.read_into(at, &mut [0]))
    }

    fn resident_bytes(&self, position: u64, bytes: u64) -> u64 {
        if self.directory.is_tmpfs {
            return bytes;
        }

        // A read with `RWF_NOWAIT` would need no `unsafe`, but it starts the kernel's read-ahead.
        let page_bytes = rustix::param::page_size();
        let mut from = position - position % page_bytes as u64;
        let mut flags = [0; PAGES_PER_QUERY];
        for chunk in self.mapped_slice(from, position - from + bytes).chunks(PAGES_PER_QUERY * page_bytes) {
            let flags = &mut flags[..chunk.len().div_ceil(page_bytes)];
            // SAFETY: The chunk starts at a page boundary of a live map, which the call does not access. `flags` has
            // one byte for each page of the chunk.
            let status =
                unsafe { libc::mincore(chunk.as_ptr().cast_mut().cast(), chunk.len(), flags.as_mut_ptr()) };
            if let Some(missing) = flags.iter().position(|flag| status != 0 || flag & 1 == 0) {
                return (from + (missing * page_bytes) as u64).saturating_sub(position);
            }
            from += chunk.len() as u64;
        }
        bytes
    }
}
