//! An in-memory disk with fault injection. It can crash at any moment, and the same seed always reproduces the same
//! crash.
//!
//! Every file has a live image, which reads see, and a durable image, which survives a crash. They differ in the
//! sectors written since the last sync. The disk keeps the old content of those sectors, and a crash restores a random
//! subset.
//!
//! Directory entries also have a live and a durable state: syncing a file makes its content durable, but not its name.
//! [`Disk::create`], [`Disk::replace`] and [`Disk::remove`] sync the directory themselves, so only a crash *within* one
//! of them can lose the change. To crash at such a point, make the n-th write or sync fail. The operation then stops
//! there, and every operation fails until [`MemoryDisk::simulate_power_failure`] or
//! [`MemoryDisk::simulate_process_kill`].
//!
//! Trailing zeros in a sector take no memory, and neither does a deleted file that is no longer open, so the log of a
//! simulated month fits in memory.

mod page_cache;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use page_cache::ColdPageCache;
pub use page_cache::ColdReadCounters;

use super::{
    Disk, FixedSizeFile, PAGE_BYTES, SECTOR_BYTES_MIN, SMALL_FILE_BYTES_MAX, check_range, unreadable::EIO,
};
use crate::IoPriority;

/// Size in bytes of a sector, which is written atomically.
pub const SECTOR_BYTES: usize = SECTOR_BYTES_MIN as usize;

/// An in-memory [`Disk`] with fault injection, for tests and simulation. All clones share the same directory.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<DiskState>>,
}

/// I/O counters for one file or for the whole disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileIoCounters {
    /// Number of syncs, including those inside other operations.
    pub sync_count: u64,
    /// Number of writes, including those inside other operations.
    pub write_count: u64,
    /// Number of bytes written.
    pub written_bytes: u64,
}

#[derive(Debug, Default)]
struct DiskState {
    /// A counter that increases with every crash and kill. I/O fails on files that were opened in an earlier
    /// generation.
    crash_generation: u64,
    bytes_copied_by_reads: u64,
    file_ids_by_name: BTreeMap<String, FileId>,
    /// Directory changes since the last directory sync: each name with the file that it referred to before. A crash
    /// keeps or loses each group atomically.
    unsynced_directory_changes: Vec<Vec<(String, Option<FileId>)>>,
    files: Vec<File>,
    /// Files that are durably deleted but still take memory.
    deleted_unfreed_files: Vec<FileId>,
    counters: FileIoCounters,
    /// Number of writes that succeed before the injected write failure; `None` if no failure is scheduled.
    writes_until_failure: Option<u64>,
    syncs_until_failure: Option<u64>,
    /// Whether an injected fault has fired. Every operation then fails until a crash or a kill.
    has_fault_fired: bool,
    is_full: bool,
    capacity_bytes: Option<u64>,
    /// The resident pages; `None` means all.
    page_cache: Option<ColdPageCache>,
}

type FileId = usize;

/// The bytes of a sector, without trailing zeros.
type Sector = Box<[u8]>;

#[derive(Debug, Default)]
struct File {
    size_bytes: usize,
    current_sectors: Vec<Sector>,
    /// The last synced content of each sector that has been written since the last sync.
    dirty_sector_preimages: BTreeMap<usize, Sector>,
    /// The sectors whose reads fail until they are written again.
    unreadable_sectors: BTreeSet<usize>,
    /// The size of the hole at the end of the file.
    released_bytes: u64,
    /// Counts the open handles to the file.
    open_handle_refcount: Arc<()>,
    /// Whether the file's length is not synced yet, in which case a crash may leave a shorter file.
    is_length_unsynced: bool,
    counters: FileIoCounters,
}

/// An open file, valid until the next crash or kill.
#[derive(Debug)]
struct MemoryRegion {
    state: Arc<Mutex<DiskState>>,
    crash_generation: u64,
    id: FileId,
    name: String,
    size_bytes: u64,
    _open_handle: Arc<()>,
}

impl MemoryDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of bytes that were read with [`FixedSizeFile::read_into`].
    #[must_use]
    pub fn bytes_copied_by_reads(&self) -> u64 {
        self.lock().bytes_copied_by_reads
    }

    /// Simulates a power failure. The seed decides which unsynced sectors and directory changes are lost. Everything
    /// that remains is durable. All open file handles become invalid, and all scheduled faults are cleared.
    pub fn simulate_power_failure(&self, seed: u64) {
        let mut state = self.lock();
        let mut random = SplitMix64(seed);
        for file in &mut state.files {
            file.simulate_power_failure(&mut random);
        }

        let unsynced = std::mem::take(&mut state.unsynced_directory_changes);
        for group in unsynced.into_iter().rev() {
            if random.next_bool() {
                revert_directory_changes(&mut state.file_ids_by_name, &group);
            }
        }
        state.advance_crash_generation();
    }

    /// Simulates a kill of the process. All writes are kept but stay unsynced, so a later crash can lose them. All open
    /// file handles become invalid, and all scheduled faults are cleared.
    pub fn simulate_process_kill(&self) {
        self.lock().advance_crash_generation();
    }

    /// Flips one bit (0 to 7) of a byte, in both the live and the durable image.
    ///
    /// # Panics
    /// Panics if the file does not exist, or if the position is past its end.
    pub fn flip_bit(&self, name: &str, position: u64, bit: u8) {
        let mut state = self.lock();
        let at = usize::try_from(position).expect("a position in memory");
        let file = state.file_named(name);
        assert!(at < file.size_bytes, "{name} has no byte {at}");

        let number = at / SECTOR_BYTES;
        for sector in file
            .dirty_sector_preimages
            .get_mut(&number)
            .into_iter()
            .chain([&mut file.current_sectors[number]])
        {
            let byte = sector.get(at % SECTOR_BYTES).unwrap_or(&0) ^ 1 << bit;
            *sector = patched_sector(sector, at % SECTOR_BYTES, &[byte]);
        }
    }

    /// Overwrites bytes in both the live and the durable image, to simulate a lost write or a manual edit.
    ///
    /// # Panics
    /// Panics if the file does not exist, or if the range extends past its end.
    pub fn overwrite_durably(&self, name: &str, position: u64, content: &[u8]) {
        let mut state = self.lock();
        let file = state.file_named(name);
        assert!(position as usize + content.len() <= file.size_bytes, "{name} is too short");
        for (number, at, part) in split_by_sector(position as usize, content.len()) {
            let preimage = file.dirty_sector_preimages.get_mut(&number);
            for sector in preimage.into_iter().chain([&mut file.current_sectors[number]]) {
                *sector = patched_sector(sector, at, &content[part.clone()]);
            }
        }
    }

    /// Makes the reads of all sectors in a byte range fail with `EIO`, until they are written again.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn make_unreadable(&self, name: &str, range: Range<u64>) {
        let sectors = split_by_sector(range.start as usize, (range.end - range.start) as usize);
        self.lock().file_named(name).unreadable_sectors.extend(sectors.map(|(number, ..)| number));
    }

    /// Returns the current content of a file, including unsynced writes.
    #[must_use]
    pub fn file_content(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.lock();
        state.file_ids_by_name.get(name).map(|&id| state.files[id].content())
    }

    /// Returns the content of a file that would remain after a crash that loses all unsynced writes.
    #[must_use]
    pub fn durable_file_content(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.lock();
        state.file_ids_by_name.get(name).map(|&id| state.files[id].durable_copy().content())
    }

    /// Returns an independent copy of this disk, as it would be after a crash that loses everything unsynced.
    #[must_use]
    pub fn durable_copy(&self) -> Self {
        let state = self.lock();
        let mut kept = state.file_ids_by_name.clone();
        state
            .unsynced_directory_changes
            .iter()
            .rev()
            .for_each(|group| revert_directory_changes(&mut kept, group));

        let files = kept.values().map(|&id| state.files[id].durable_copy());
        let files = files.collect();
        let file_ids_by_name = kept.into_keys().zip(0..).collect();
        Self { state: Arc::new(Mutex::new(DiskState { file_ids_by_name, files, ..DiskState::default() })) }
    }

    /// Makes the `n`-th sync from now fail (1 is the next one). Every later operation fails too, until a crash or a
    /// kill.
    pub fn fail_nth_sync(&self, n: u64) {
        self.lock().syncs_until_failure = Some(n.saturating_sub(1));
    }

    /// Makes the `n`-th write from now fail halfway through (1 is the next one). Every later operation fails too, until
    /// a crash or a kill.
    pub fn fail_nth_write(&self, n: u64) {
        self.lock().writes_until_failure = Some(n.saturating_sub(1));
    }

    /// Sets whether the disk is full. A full disk cannot create files, and stays full across a crash.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    /// Sets the size of the volume. A file of fixed size can then be created only if it fits.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity_bytes = bytes;
    }

    /// Returns the bytes that no file takes, if the volume has a size.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        self.lock().free_bytes()
    }

    /// Empties the page cache, or makes all pages resident. A page enters a cold cache when it is read or written.
    pub fn set_page_cache_cold(&self, is_cold: bool) {
        self.lock().page_cache = is_cold.then(ColdPageCache::default);
    }

    /// Returns what was read from the disk since the last call of [`Self::set_page_cache_cold`].
    #[must_use]
    pub fn cold_read_counters(&self) -> ColdReadCounters {
        self.lock().page_cache.as_ref().map(|cache| cache.counters).unwrap_or_default()
    }

    /// Returns whether an injected fault has fired. Every operation then fails until a crash or a kill.
    #[must_use]
    pub fn has_fault_fired(&self) -> bool {
        self.lock().has_fault_fired
    }

    /// Clears the scheduled faults that have not fired yet.
    pub fn clear_faults(&self) {
        let mut state = self.lock();
        state.writes_until_failure = None;
        state.syncs_until_failure = None;
    }

    /// Returns the counters of one file since its creation, or zeros if the file does not exist.
    #[must_use]
    pub fn file_counters(&self, name: &str) -> FileIoCounters {
        let state = self.lock();
        state.file_ids_by_name.get(name).map(|&id| state.files[id].counters).unwrap_or_default()
    }

    /// Returns the counters of all files and the directory since the disk was created.
    #[must_use]
    pub fn total_counters(&self) -> FileIoCounters {
        self.lock().counters
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().expect("no operation panics while it holds the lock")
    }

    fn open_handle(&self, state: &DiskState, name: &str, id: FileId) -> Arc<dyn FixedSizeFile> {
        Arc::new(MemoryRegion {
            state: Arc::clone(&self.state),
            crash_generation: state.crash_generation,
            id,
            name: name.into(),
            size_bytes: state.files[id].size_bytes as u64,
            _open_handle: Arc::clone(&state.files[id].open_handle_refcount),
        })
    }
}

impl DiskState {
    fn free_bytes(&self) -> Option<u64> {
        let files = self.file_ids_by_name.values().map(|id| &self.files[*id]);
        let sizes = files.map(|file| (file.size_bytes as u64).saturating_sub(file.released_bytes));
        Some(self.capacity_bytes?.saturating_sub(sizes.sum()))
    }

    fn advance_crash_generation(&mut self) {
        self.crash_generation += 1;
        self.writes_until_failure = None;
        self.syncs_until_failure = None;
        self.has_fault_fired = false;
    }

    fn check_not_crashed(&self, generation: u64) -> io::Result<()> {
        if self.has_fault_fired || generation != self.crash_generation {
            Err(io::Error::other("this disk is down"))
        } else {
            Ok(())
        }
    }

    fn file_named(&mut self, name: &str) -> &mut File {
        let id = *self.file_ids_by_name.get(name).unwrap_or_else(|| panic!("there is no file {name}"));
        &mut self.files[id]
    }

    fn file_id_by_name(&self, name: &str) -> io::Result<FileId> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("there is no file {name}"));
        self.file_ids_by_name.get(name).copied().ok_or_else(missing)
    }

    /// Writes the content, or only half of it if this write is the one that fails.
    fn write(&mut self, id: FileId, position: usize, content: &[u8]) -> io::Result<()> {
        let fails = count_down_to_fault(&mut self.writes_until_failure);
        let done = if fails { content.len() / 2 / SECTOR_BYTES * SECTOR_BYTES } else { content.len() };
        self.files[id].write(position, &content[..done]);
        for counters in [&mut self.counters, &mut self.files[id].counters] {
            counters.write_count += 1;
            counters.written_bytes += done as u64;
        }
        self.inject_fault_if(fails, "injected write failure")
    }

    fn sync(&mut self, id: FileId) -> io::Result<()> {
        let fails = count_down_to_fault(&mut self.syncs_until_failure);
        self.counters.sync_count += 1;
        self.files[id].counters.sync_count += 1;
        self.inject_fault_if(fails, "injected sync failure")?;
        self.files[id].sync();
        Ok(())
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        if self.unsynced_directory_changes.is_empty() {
            return Ok(());
        }

        let fails = count_down_to_fault(&mut self.syncs_until_failure);
        self.counters.sync_count += 1;
        self.inject_fault_if(fails, "injected sync failure")?;
        let before = self.unsynced_directory_changes.drain(..).flatten().filter_map(|(_, before)| before);
        self.deleted_unfreed_files
            .extend(before.filter(|id| !self.file_ids_by_name.values().any(|named| named == id)));
        self.deleted_unfreed_files.retain(|&id| !self.files[id].free_if_unused());
        Ok(())
    }

    fn inject_fault_if(&mut self, fails: bool, message: &str) -> io::Result<()> {
        self.has_fault_fired |= fails;
        if fails { Err(io::Error::other(message)) } else { Ok(()) }
    }

    fn set_directory_entry(&mut self, name: &str, to: Option<FileId>) {
        self.set_directory_entries(&[(name, to)]);
    }

    /// Changes several directory entries atomically, as a rename does.
    fn set_directory_entries(&mut self, changes: &[(&str, Option<FileId>)]) {
        let group = changes.iter().map(|&(name, to)| {
            let before = match to {
                Some(id) => self.file_ids_by_name.insert(name.into(), id),
                None => self.file_ids_by_name.remove(name),
            };
            (name.into(), before)
        });
        let group = group.collect();
        self.unsynced_directory_changes.push(group);
    }

    fn new_file(&mut self) -> FileId {
        self.files.push(File { is_length_unsynced: true, ..File::default() });
        self.files.len() - 1
    }
}

/// Reverts a group of directory changes, in reverse order.
fn revert_directory_changes(names: &mut BTreeMap<String, FileId>, group: &[(String, Option<FileId>)]) {
    for (name, before) in group.iter().rev() {
        match before {
            Some(id) => names.insert(name.clone(), *id),
            None => names.remove(name),
        };
    }
}

/// Counts down to a scheduled fault. Returns whether it fires now.
fn count_down_to_fault(left: &mut Option<u64>) -> bool {
    match left {
        Some(0) => true,
        Some(left) => {
            *left -= 1;
            false
        }
        None => false,
    }
}

/// Returns a copy of `sector` with `content` written at offset `at`.
fn patched_sector(sector: &[u8], at: usize, content: &[u8]) -> Sector {
    const ZEROS: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];

    let mut whole = ZEROS;
    whole[..sector.len()].copy_from_slice(sector);
    whole[at..at + content.len()].copy_from_slice(content);

    // Strip trailing zeros in large steps, because a byte-by-byte loop is slow in debug builds.
    let mut end = SECTOR_BYTES;
    for step in [512, 256, 128, 64, 32, 16] {
        if end >= step && whole[end - step..end] == ZEROS[..step] {
            end -= step;
        }
    }
    whole[..end].into()
}

/// Splits a byte range of a file at sector boundaries. Yields the sector number, the offset in that sector, and the
/// corresponding subrange.
fn split_by_sector(position: usize, bytes: usize) -> impl Iterator<Item = (usize, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let from = done;
        let at = position + done;
        done = bytes.min(done + SECTOR_BYTES - at % SECTOR_BYTES);
        (from < done).then_some((at / SECTOR_BYTES, at % SECTOR_BYTES, from..done))
    })
}

impl File {
    fn resize(&mut self, bytes: usize) {
        self.size_bytes = bytes;
        self.current_sectors.resize(bytes.div_ceil(SECTOR_BYTES), Sector::default());
    }

    fn write(&mut self, position: usize, content: &[u8]) {
        self.resize(self.size_bytes.max(position + content.len()));
        for (number, at, part) in split_by_sector(position, content.len()) {
            self.unreadable_sectors.remove(&number);
            let new = patched_sector(&self.current_sectors[number], at, &content[part]);
            let old = std::mem::replace(&mut self.current_sectors[number], new);
            if !self.is_length_unsynced {
                self.dirty_sector_preimages.entry(number).or_insert(old);
            }
        }
    }

    fn read(&self, position: usize, bytes: usize) -> Vec<u8> {
        let mut read = vec![0; bytes];
        for (number, at, part) in split_by_sector(position, bytes) {
            let stored = self.current_sectors[number].get(at..).unwrap_or_default();
            let bytes = stored.len().min(part.len());
            read[part][..bytes].copy_from_slice(&stored[..bytes]);
        }
        read
    }

    fn try_read(&self, position: usize, bytes: usize) -> io::Result<Vec<u8>> {
        let sectors = position / SECTOR_BYTES..(position + bytes).div_ceil(SECTOR_BYTES);
        match self.unreadable_sectors.range(sectors).next() {
            Some(_) => Err(io::Error::from_raw_os_error(EIO)),
            None => Ok(self.read(position, bytes)),
        }
    }

    fn content(&self) -> Vec<u8> {
        self.read(0, self.size_bytes)
    }

    /// Writes zeros to a range in which the caller expects only zeros. Any data there is lost, as it would be on the
    /// real disk.
    fn zero_range(&mut self, position: usize, bytes: usize) {
        let is_used = |(number, at, _): (usize, usize, _)| {
            self.current_sectors[number].iter().skip(at).any(|&byte| byte != 0)
        };
        if split_by_sector(position, bytes).any(is_used) {
            self.write(position, &vec![0; bytes]);
        }
    }

    /// Writes zeros from `end` to the end of its page, as the real disk does.
    fn zero_rest_of_page(&mut self, end: usize) {
        self.zero_range(end, end.next_multiple_of(PAGE_BYTES).min(self.size_bytes) - end);
    }

    fn sync(&mut self) {
        self.dirty_sector_preimages.clear();
        self.is_length_unsynced = false;
    }

    fn durable_copy(&self) -> Self {
        let mut current_sectors = self.current_sectors.clone();
        self.dirty_sector_preimages.iter().for_each(|(number, old)| current_sectors[*number].clone_from(old));
        Self { size_bytes: self.size_bytes, current_sectors, ..Self::default() }
    }

    /// Frees the memory of a deleted file, unless it is open or a crash can still change it. Returns whether it was
    /// freed.
    fn free_if_unused(&mut self) -> bool {
        let is_unused = Arc::strong_count(&self.open_handle_refcount) == 1
            && self.dirty_sector_preimages.is_empty()
            && !self.is_length_unsynced;
        if is_unused {
            *self = Self::default();
        }
        is_unused
    }

    fn simulate_power_failure(&mut self, random: &mut SplitMix64) {
        for (number, old) in std::mem::take(&mut self.dirty_sector_preimages) {
            if random.next_bool() {
                self.current_sectors[number] = old;
            }
        }
        if std::mem::take(&mut self.is_length_unsynced) {
            // A file that was never synced may have any length after a crash, and any of its sectors may be
            // zeros.
            let sectors = self.size_bytes / SECTOR_BYTES + 1;
            self.resize(self.size_bytes.min(random.next_below(sectors as u64 + 1) as usize * SECTOR_BYTES));
            self.current_sectors
                .iter_mut()
                .filter(|_| random.next_bool())
                .for_each(|sector| *sector = Sector::default());
        }
    }
}

impl Disk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        state.sync_directory()?;
        Ok(state.file_ids_by_name.keys().filter(|name| !is_temporary(name)).cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn FixedSizeFile>> {
        let mut state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        if state.file_ids_by_name.contains_key(name) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{name} already exists")));
        }
        if state.is_full || state.free_bytes().is_some_and(|free| free < bytes) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let id = state.new_file();
        state.set_directory_entry(name, Some(id));
        state.write(id, 0, &vec![0; usize::try_from(bytes).expect("a file in memory")])?;
        state.sync(id)?;
        state.sync_directory()?;
        Ok(self.open_handle(&state, name, id))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        let state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        let id = state.file_id_by_name(name)?;
        Ok(self.open_handle(&state, name, id))
    }

    fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        let state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        let Some(&id) = state.file_ids_by_name.get(name) else { return Ok(None) };
        let file = &state.files[id];
        if file.size_bytes as u64 > SMALL_FILE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{name} is too large to be read into memory"),
            ));
        }
        Ok(Some(file.try_read(0, file.size_bytes)?.into()))
    }

    fn replace_with(&self, name: &str, chunks: &[&[u8]], _priority: &IoPriority) -> io::Result<()> {
        let mut state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        let id = state.new_file();
        let temporary = format!("{name}{TEMPORARY_SUFFIX}");
        state.set_directory_entry(&temporary, Some(id));
        state.write(id, 0, &chunks.concat())?;
        state.sync(id)?;
        state.set_directory_entry(&temporary, None);
        state.set_directory_entry(name, Some(id));
        state.sync_directory()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        let id = state.file_id_by_name(from)?;
        state.set_directory_entries(&[(from, None), (to, Some(id))]);
        state.sync_directory()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.check_not_crashed(state.crash_generation)?;
        state.file_id_by_name(name)?;
        state.set_directory_entry(name, None);
        state.sync_directory()
    }
}

const TEMPORARY_SUFFIX: &str = ".new";

fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY_SUFFIX)
}

impl MemoryRegion {
    fn lock(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.state.lock().expect("no operation panics while it holds the lock");
        state.check_not_crashed(self.crash_generation)?;
        Ok(state)
    }

    fn checked_position(&self, position: u64, bytes: usize) -> io::Result<usize> {
        check_range(&self.name, self.size_bytes, position, bytes as u64)?;
        Ok(usize::try_from(position).expect("within a file in memory"))
    }
}

impl FixedSizeFile for MemoryRegion {
    fn name(&self) -> &str {
        &self.name
    }

    fn bytes(&self) -> u64 {
        self.size_bytes
    }

    fn allocated_bytes(&self) -> u64 {
        self.size_bytes - self.lock().map_or(0, |state| state.files[self.id].released_bytes)
    }

    fn release_from(&self, position: u64) {
        let Ok(mut state) = self.lock() else { return };
        let file = &mut state.files[self.id];
        let first = position as usize / SECTOR_BYTES;
        file.current_sectors[first..].fill(Sector::default());
        file.unreadable_sectors.retain(|number| *number < first);
        file.released_bytes = self.size_bytes - position;
    }

    fn write_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        let content = chunks.concat();
        let at = self.checked_position(position, content.len())?;
        let mut state = self.lock()?;
        if let Some(cache) = &mut state.page_cache {
            cache.insert_and_count_misses(self.id, position, content.len() as u64);
        }
        state.write(self.id, at, &content)
    }

    fn append_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        self.write_at(position, chunks)?;
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        self.lock()?.files[self.id].zero_rest_of_page(self.checked_position(position, bytes)? + bytes);
        Ok(())
    }

    fn zero_fill(&self, range: Range<u64>) -> io::Result<()> {
        let bytes = usize::try_from(range.end - range.start).expect("within a file in memory");
        let at = self.checked_position(range.start, bytes)?;
        self.lock()?.files[self.id].zero_range(at, bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.lock()?.sync(self.id)
    }

    fn read(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let at = self.checked_position(position, bytes)?;
        let mut state = self.lock()?;
        if let Some(cache) = &mut state.page_cache {
            cache.counters.page_faults += cache.insert_and_count_misses(self.id, position, bytes as u64);
        }
        Ok(state.files[self.id].try_read(at, bytes)?.into())
    }

    fn read_into(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        let at = self.checked_position(position, into.len())?;
        into.copy_from_slice(&self.lock()?.files[self.id].try_read(at, into.len())?);
        self.lock()?.bytes_copied_by_reads += into.len() as u64;
        Ok(())
    }

    fn load(&self, position: u64, bytes: u64) -> io::Result<()> {
        if let Ok(mut state) = self.lock()
            && let Some(cache) = &mut state.page_cache
        {
            let pages = cache.insert_and_count_misses(
                self.id,
                position,
                bytes.min(self.size_bytes.saturating_sub(position)),
            );
            cache.counters.loaded_bytes += pages * PAGE_BYTES as u64;
        }
        Ok(())
    }

    fn resident_bytes(&self, position: u64, bytes: u64) -> u64 {
        let Ok(state) = self.lock() else { return bytes };
        state.page_cache.as_ref().map_or(bytes, |cache| cache.resident_bytes(self.id, position, bytes))
    }
}

/// A seeded random number generator (splitmix64).
#[derive(Debug)]
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn next_bool(&mut self) -> bool {
        self.next() >> 63 == 1
    }

    fn next_below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

#[cfg(test)]
mod tests;
