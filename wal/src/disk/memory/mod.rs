//! A disk in memory that can crash at any moment. The same seed always gives the same crash.
//!
//! Every file has a live image, which reads see, and a durable image, which survives a crash. The two differ
//! in the sectors written since the last sync. The disk keeps the old content of those sectors, and a crash
//! restores some of it.
//!
//! The same holds for the names in the directory. A sync of a file makes its content durable, but not its
//! name. [`Disk::create`], [`Disk::replace`] and [`Disk::remove`] sync the name themselves, so only a crash
//! *within* them can lose it. To crash there, let the n-th write or sync fail. The operation then stops where
//! it is, and everything fails until [`MemoryDisk::crash`] or [`MemoryDisk::kill`].
//!
//! The zeros at the end of a sector take no memory, nor does a removed file that nobody has open. So the log of a
//! simulated month fits.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::{Disk, PAGE_BYTES, Region, SECTOR_BYTES_MIN, SMALL_FILE_BYTES_MAX, check_range};
use crate::Haste;

/// Size of a sector, which is written whole or not at all. Bytes.
pub const SECTOR_BYTES: usize = SECTOR_BYTES_MIN as usize;

/// A directory in memory. All clones share the same directory.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

/// Counts of the operations on one file, or on all files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileCounters {
    /// Syncs, including those inside other operations.
    pub syncs: u64,
    /// Writes, including those inside other operations.
    pub writes: u64,
    /// Bytes written by those writes.
    pub bytes: u64,
}

#[derive(Debug, Default)]
struct State {
    /// Rises with every crash and kill. Regions from an earlier life no longer work.
    life: u64,
    names: BTreeMap<String, FileId>,
    /// Changes of names since the directory was last synced: each name, and the file it named before. A crash keeps or
    /// loses a group of them together.
    unsynced_names: Vec<Vec<(String, Option<FileId>)>>,
    files: Vec<File>,
    /// The files that have lost their last name for good, and still take memory.
    removed: Vec<FileId>,
    counters: FileCounters,
    /// How many more writes or syncs succeed before one fails; `None` if none is to fail.
    writes_left: Option<u64>,
    syncs_left: Option<u64>,
    /// A fault has struck. Every operation fails until the next life.
    down: bool,
    is_full: bool,
    /// Callers that do not wait for the disk find nothing in memory.
    is_cold: bool,
}

type FileId = usize;

/// The bytes of a sector, without the zeros at its end.
type Sector = Box<[u8]>;

#[derive(Debug, Default)]
struct File {
    bytes: usize,
    live: Vec<Sector>,
    /// The last synced content of the sectors that were written since.
    lost_content: BTreeMap<usize, Sector>,
    /// Each region of the file holds a clone.
    openings: Arc<()>,
    /// The length is not synced: a crash may leave a shorter file.
    length_unsynced: bool,
    counters: FileCounters,
}

/// One file, opened in one life of the process.
#[derive(Debug)]
struct MemoryRegion {
    state: Arc<Mutex<State>>,
    life: u64,
    id: FileId,
    name: String,
    bytes: u64,
    _opening: Arc<()>,
}

impl MemoryDisk {
    /// An empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure. The seed decides which unsynced sectors and unsynced names are kept, and
    /// which are lost. Whatever remains is durable. All open regions stop working, and all planned faults are
    /// dropped.
    pub fn crash(&self, seed: u64) {
        let mut state = self.lock();
        let mut random = Random(seed);
        for file in &mut state.files {
            file.crash(&mut random);
        }
        let unsynced = std::mem::take(&mut state.unsynced_names);
        for group in unsynced.into_iter().rev() {
            if random.coin() {
                take_back(&mut state.names, &group);
            }
        }
        state.next_life();
    }

    /// Simulates a kill of the process. Everything written stays, but is still unsynced, so a later crash can
    /// lose it. All open regions stop working, and all planned faults are dropped.
    pub fn kill(&self) {
        self.lock().next_life();
    }

    /// Flips one bit (0 to 7) of a byte, in both the live and the durable image.
    ///
    /// # Panics
    /// If there is no such file or byte.
    pub fn flip(&self, name: &str, position: u64, bit: u8) {
        let mut state = self.lock();
        let at = usize::try_from(position).expect("a position in memory");
        let file = state.file_named(name);
        assert!(at < file.bytes, "{name} has no byte {at}");
        let number = at / SECTOR_BYTES;
        for sector in file.lost_content.get_mut(&number).into_iter().chain([&mut file.live[number]]) {
            let byte = sector.get(at % SECTOR_BYTES).unwrap_or(&0) ^ 1 << bit;
            *sector = patched(sector, at % SECTOR_BYTES, &[byte]);
        }
    }

    /// Overwrites bytes in both the live and the durable image, like a disk that lost a write, or a person
    /// with an editor.
    ///
    /// # Panics
    /// If there is no such file or range.
    pub fn overwrite(&self, name: &str, position: u64, content: &[u8]) {
        for (at, byte) in (position..).zip(content) {
            let found =
                self.lock().file_named(name).read(usize::try_from(at).expect("a position in memory"), 1)[0];
            (0..8).filter(|bit| (found ^ byte) >> bit & 1 == 1).for_each(|bit| self.flip(name, at, bit));
        }
    }

    /// The live image of a file.
    #[must_use]
    pub fn image(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.lock();
        state.names.get(name).map(|&id| state.files[id].image())
    }

    /// The durable image of a file: what remains after a crash that loses everything unsynced.
    #[must_use]
    pub fn durable_image(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.lock();
        state.names.get(name).map(|&id| state.files[id].durable().image())
    }

    /// Another disk with only the durable content of this one, as after a crash that loses everything
    /// unsynced.
    #[must_use]
    pub fn surely_kept(&self) -> Self {
        let state = self.lock();
        let mut kept = state.names.clone();
        state.unsynced_names.iter().rev().for_each(|group| take_back(&mut kept, group));
        let files = kept.values().map(|&id| state.files[id].durable());
        let (files, names) = (files.collect(), kept.into_keys().zip(0..).collect());
        Self { state: Arc::new(Mutex::new(State { names, files, ..State::default() })) }
    }

    /// Lets the `n`-th sync from now fail (1 is the next one). Every operation after it fails too, until a
    /// crash or a kill.
    pub fn fail_sync(&self, n: u64) {
        self.lock().syncs_left = Some(n.saturating_sub(1));
    }

    /// Lets the `n`-th write from now fail after half of it (1 is the next one). Every operation after it
    /// fails too, until a crash or a kill.
    pub fn fail_write(&self, n: u64) {
        self.lock().writes_left = Some(n.saturating_sub(1));
    }

    /// Sets whether the disk is full. A full disk makes no new files, and stays full through a crash.
    pub fn fill(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    /// Sets whether the page cache is cold. Callers that do not wait for the disk then find nothing in
    /// memory.
    pub fn cool(&self, is_cold: bool) {
        self.lock().is_cold = is_cold;
    }

    /// Whether a fault has struck. Every operation then fails until a crash or a kill.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.lock().down
    }

    /// Drops the planned faults that have not struck yet.
    pub fn forget_faults(&self) {
        let mut state = self.lock();
        (state.writes_left, state.syncs_left) = (None, None);
    }

    /// Counts for one file since it was made; zeros if there is no such file.
    #[must_use]
    pub fn counters(&self, name: &str) -> FileCounters {
        let state = self.lock();
        state.names.get(name).map(|&id| state.files[id].counters).unwrap_or_default()
    }

    /// Counts for all files and the directory since the disk was made.
    #[must_use]
    pub fn total(&self) -> FileCounters {
        self.lock().counters
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no operation of this disk panics half way")
    }

    fn region(&self, state: &State, name: &str, id: FileId) -> Arc<dyn Region> {
        Arc::new(MemoryRegion {
            state: Arc::clone(&self.state),
            life: state.life,
            id,
            name: name.into(),
            bytes: state.files[id].bytes as u64,
            _opening: Arc::clone(&state.files[id].openings),
        })
    }
}

impl State {
    fn next_life(&mut self) {
        self.life += 1;
        (self.writes_left, self.syncs_left, self.down) = (None, None, false);
    }

    fn alive(&self, life: u64) -> io::Result<()> {
        match self.down || life != self.life {
            true => Err(io::Error::other("this disk is down")),
            false => Ok(()),
        }
    }

    fn file_named(&mut self, name: &str) -> &mut File {
        let id = *self.names.get(name).unwrap_or_else(|| panic!("there is no file {name}"));
        &mut self.files[id]
    }

    fn find(&self, name: &str) -> io::Result<FileId> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("there is no file {name}"));
        self.names.get(name).copied().ok_or_else(missing)
    }

    /// Writes the content, or only half of it if this write is the one that fails.
    fn write(&mut self, id: FileId, position: usize, content: &[u8]) -> io::Result<()> {
        let fails = strikes(&mut self.writes_left);
        let done = if fails { content.len() / 2 / SECTOR_BYTES * SECTOR_BYTES } else { content.len() };
        self.files[id].write(position, &content[..done]);
        for counters in [&mut self.counters, &mut self.files[id].counters] {
            counters.writes += 1;
            counters.bytes += done as u64;
        }
        self.fail_if(fails, "this write was told to fail")
    }

    fn sync(&mut self, id: FileId) -> io::Result<()> {
        let fails = strikes(&mut self.syncs_left);
        self.counters.syncs += 1;
        self.files[id].counters.syncs += 1;
        self.fail_if(fails, "this sync was told to fail")?;
        self.files[id].sync();
        Ok(())
    }

    fn sync_names(&mut self) -> io::Result<()> {
        if self.unsynced_names.is_empty() {
            return Ok(());
        }
        let fails = strikes(&mut self.syncs_left);
        self.counters.syncs += 1;
        self.fail_if(fails, "this sync was told to fail")?;
        let before = self.unsynced_names.drain(..).flatten().filter_map(|(_, before)| before);
        self.removed.extend(before.filter(|id| !self.names.values().any(|named| named == id)));
        self.removed.retain(|&id| !self.files[id].free());
        Ok(())
    }

    fn fail_if(&mut self, fails: bool, why: &str) -> io::Result<()> {
        self.down |= fails;
        if fails { Err(io::Error::other(why)) } else { Ok(()) }
    }

    fn point(&mut self, name: &str, to: Option<FileId>) {
        self.point_all(&[(name, to)]);
    }

    /// Changes several names at once, as a rename does.
    fn point_all(&mut self, changes: &[(&str, Option<FileId>)]) {
        let group = changes.iter().map(|&(name, to)| {
            let before = match to {
                Some(id) => self.names.insert(name.into(), id),
                None => self.names.remove(name),
            };
            (name.into(), before)
        });
        let group = group.collect();
        self.unsynced_names.push(group);
    }

    fn new_file(&mut self) -> FileId {
        self.files.push(File { length_unsynced: true, ..File::default() });
        self.files.len() - 1
    }
}

/// Takes back a group of changes, the last one first.
fn take_back(names: &mut BTreeMap<String, FileId>, group: &[(String, Option<FileId>)]) {
    for (name, before) in group.iter().rev() {
        match before {
            Some(id) => names.insert(name.clone(), *id),
            None => names.remove(name),
        };
    }
}

/// Counts down to a fault. Returns whether it strikes now.
fn strikes(left: &mut Option<u64>) -> bool {
    match left {
        Some(0) => true,
        Some(left) => {
            *left -= 1;
            false
        }
        None => false,
    }
}

/// The sector with these bytes at this place.
fn patched(sector: &[u8], at: usize, content: &[u8]) -> Sector {
    const ZEROS: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];
    let mut whole = ZEROS;
    whole[..sector.len()].copy_from_slice(sector);
    whole[at..at + content.len()].copy_from_slice(content);
    // In steps, because a loop over bytes takes long in a build that is not optimised.
    let mut end = SECTOR_BYTES;
    for step in [512, 256, 128, 64, 32, 16] {
        if end >= step && whole[end - step..end] == ZEROS[..step] {
            end -= step;
        }
    }
    whole[..end].into()
}

/// Cuts a range of a file at the borders of sectors. Each piece is the number of a sector, the place in that sector,
/// and the part of the range.
fn pieces(position: usize, bytes: usize) -> impl Iterator<Item = (usize, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let (from, at) = (done, position + done);
        done = bytes.min(done + SECTOR_BYTES - at % SECTOR_BYTES);
        (from < done).then_some((at / SECTOR_BYTES, at % SECTOR_BYTES, from..done))
    })
}

impl File {
    fn resize(&mut self, bytes: usize) {
        self.bytes = bytes;
        self.live.resize(bytes.div_ceil(SECTOR_BYTES), Sector::default());
    }

    fn write(&mut self, position: usize, content: &[u8]) {
        self.resize(self.bytes.max(position + content.len()));
        for (number, at, part) in pieces(position, content.len()) {
            let new = patched(&self.live[number], at, &content[part]);
            let old = std::mem::replace(&mut self.live[number], new);
            if !self.length_unsynced {
                self.lost_content.entry(number).or_insert(old);
            }
        }
    }

    fn read(&self, position: usize, bytes: usize) -> Vec<u8> {
        let mut read = vec![0; bytes];
        for (number, at, part) in pieces(position, bytes) {
            let held = self.live[number].get(at..).unwrap_or_default();
            let bytes = held.len().min(part.len());
            read[part][..bytes].copy_from_slice(&held[..bytes]);
        }
        read
    }

    fn image(&self) -> Vec<u8> {
        self.read(0, self.bytes)
    }

    /// Writes zeros from `end` to the end of its page, as a real disk does. If the caller was wrong and bytes
    /// follow there, they are lost here too.
    fn fill_page(&mut self, end: usize) {
        let rest = end.next_multiple_of(PAGE_BYTES).min(self.bytes) - end;
        let is_used =
            |(number, at, _): (usize, usize, _)| self.live[number].iter().skip(at).any(|&byte| byte != 0);
        if pieces(end, rest).any(is_used) {
            self.write(end, &vec![0; rest]);
        }
    }

    fn sync(&mut self) {
        self.lost_content.clear();
        self.length_unsynced = false;
    }

    fn durable(&self) -> Self {
        let mut live = self.live.clone();
        self.lost_content.iter().for_each(|(number, old)| live[*number].clone_from(old));
        Self { bytes: self.bytes, live, ..Self::default() }
    }

    /// Gives the memory of a removed file back, unless it is open or a crash can still change it. Returns whether it
    /// has.
    fn free(&mut self) -> bool {
        let is_over =
            Arc::strong_count(&self.openings) == 1 && self.lost_content.is_empty() && !self.length_unsynced;
        if is_over {
            *self = Self::default();
        }
        is_over
    }

    fn crash(&mut self, random: &mut Random) {
        for (number, old) in std::mem::take(&mut self.lost_content) {
            if random.coin() {
                self.live[number] = old;
            }
        }
        if std::mem::take(&mut self.length_unsynced) {
            // A file that was never synced may have any length after a crash, and any of its sectors may be
            // zeros.
            let sectors = self.bytes / SECTOR_BYTES + 1;
            self.resize(self.bytes.min(random.below(sectors as u64 + 1) as usize * SECTOR_BYTES));
            self.live.iter_mut().filter(|_| random.coin()).for_each(|sector| *sector = Sector::default());
        }
    }
}

impl Disk for MemoryDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut state = self.lock();
        state.alive(state.life)?;
        state.sync_names()?;
        Ok(state.names.keys().filter(|name| !is_temporary(name)).cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64, _haste: &Haste) -> io::Result<Arc<dyn Region>> {
        let mut state = self.lock();
        state.alive(state.life)?;
        if state.names.contains_key(name) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{name} is there already")));
        }
        if state.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let id = state.new_file();
        state.point(name, Some(id));
        state.write(id, 0, &vec![0; usize::try_from(bytes).expect("a file in memory")])?;
        state.sync(id)?;
        state.sync_names()?;
        Ok(self.region(&state, name, id))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn Region>> {
        let state = self.lock();
        state.alive(state.life)?;
        let id = state.find(name)?;
        Ok(self.region(&state, name, id))
    }

    fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        let state = self.lock();
        state.alive(state.life)?;
        let Some(&id) = state.names.get(name) else { return Ok(None) };
        let file = &state.files[id];
        if file.bytes as u64 > SMALL_FILE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{name} is too large to be read whole"),
            ));
        }
        Ok(Some(file.image().into()))
    }

    fn replace_with(&self, name: &str, pieces: &[&[u8]], _haste: &Haste) -> io::Result<()> {
        let mut state = self.lock();
        state.alive(state.life)?;
        let id = state.new_file();
        let temporary = format!("{name}{TEMPORARY}");
        state.point(&temporary, Some(id));
        state.write(id, 0, &pieces.concat())?;
        state.sync(id)?;
        state.point(&temporary, None);
        state.point(name, Some(id));
        state.sync_names()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.alive(state.life)?;
        let id = state.find(from)?;
        state.point_all(&[(from, None), (to, Some(id))]);
        state.sync_names()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.lock();
        state.alive(state.life)?;
        state.find(name)?;
        state.point(name, None);
        state.sync_names()
    }
}

const TEMPORARY: &str = ".new";

fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY)
}

impl MemoryRegion {
    fn lock(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.state.lock().expect("no operation of this disk panics half way");
        state.alive(self.life)?;
        Ok(state)
    }

    fn check(&self, position: u64, bytes: usize) -> io::Result<usize> {
        check_range(&self.name, self.bytes, position, bytes as u64)?;
        Ok(usize::try_from(position).expect("within a file in memory"))
    }
}

impl Region for MemoryRegion {
    fn name(&self) -> &str {
        &self.name
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn write_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        let content = chunks.concat();
        let at = self.check(position, content.len())?;
        self.lock()?.write(self.id, at, &content)
    }

    fn append_at(&self, position: u64, chunks: &[Bytes]) -> io::Result<()> {
        self.write_at(position, chunks)?;
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        self.lock()?.files[self.id].fill_page(self.check(position, bytes)? + bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.lock()?.sync(self.id)
    }

    fn read(&self, position: u64, bytes: usize) -> io::Result<Bytes> {
        let at = self.check(position, bytes)?;
        Ok(self.lock()?.files[self.id].read(at, bytes).into())
    }

    fn scan(&self, position: u64, into: &mut [u8]) -> io::Result<()> {
        let at = self.check(position, into.len())?;
        into.copy_from_slice(&self.lock()?.files[self.id].read(at, into.len()));
        Ok(())
    }

    fn is_in_memory(&self, _position: u64, _bytes: u64) -> bool {
        self.lock().is_ok_and(|state| !state.is_cold)
    }
}

/// A random number generator with a seed: splitmix64.
#[derive(Debug)]
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn coin(&mut self) -> bool {
        self.next() >> 63 == 1
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

#[cfg(test)]
mod tests;
