//! The fold: turns the blocks of all segments, in the order of segment ids, into the visible log and a
//! verdict. It does no input or output.
//!
//! | after the last good block | and then                                            | verdict        |
//! |---------------------------|-----------------------------------------------------|----------------|
//! | zeros                     | nothing                                             | go on there    |
//! | zeros                     | a segment that rolls from that very block           | go on with it  |
//! | anything                  | a segment that cuts at or below the index due here  | hidden         |
//! | other bytes               | nothing good, here or in later segments             | torn: cut it   |
//! | other bytes or zeros      | a good block, here or in a later segment            | **damaged**    |
//!
//! The last line is certain, not a guess. The log writes a block only after the sync of the previous block
//! has returned. So a good block that is later (further on in the segment, or in a segment with a higher id)
//! proves that whatever was here was durable. There is one exception: a tail that recovery itself found torn.
//! The block after such a tail is a cut, and says so.
//!
//! The log may begin later than the first entry of the cluster. Files may be missing up to a given entry, in
//! the order of their ids. The log then begins where the first remaining file begins. If a cut builds on an
//! entry before that point, it hides all entries seen so far, and the log begins at the cut.
//!
//! The fold never judges what a cut hides. So it only records a fault when it meets one, and judges it at the
//! end. A cut hides a fault under two conditions. The cut begins at or below the index that was expected at
//! the fault. And it builds on an entry that is visible here, with the same term and chain. Everything
//! between that entry and the cut is then not part of the log.
//!
//! After a fault, no further entry becomes visible, because nobody knows what is missing at the fault. The
//! fold still compares the later blocks with each other, for two reasons. Recovery needs one good block to
//! know that the fault is damage. And whoever inspects a directory wants to see all its faults, not only the
//! first.

use std::sync::Arc;

use crate::format::block::{self, Block, Reason};
use crate::log::extent::{BlockPlace, Extents};
use crate::format::segment::{Active, Fault, Header, Piece, Scan, file_name};
use crate::log::terms::Terms;
use crate::{Damage, Index, OpenError, Position, ReadError, Region};

/// Most faults that are kept in full. Further faults are only counted. Count.
pub(crate) const FAULTS_MAX: usize = 100;

/// The visible log of all segments folded so far.
///
/// Invariants:
/// - terms and extents describe exactly the entries up to `last`, and all of these are verified;
/// - while a fault is pending, the index expected at the first fault is `last + 1`, and only a cut adds
///   entries;
/// - once a file is lost, no entry is added any more.
#[derive(Debug)]
pub(crate) struct Fold {
    /// Files may be missing up to this entry.
    gone: Position,
    pub(crate) start: Position,
    pub(crate) last: Position,
    pub(crate) terms: Terms,
    pub(crate) extents: Extents,
    /// Highest commit index in any folded block.
    pub(crate) commit: Index,
    /// The segment that holds the last block.
    pub(crate) active: Option<Active>,
    /// The last block has entries, and no later block proves that it was durable.
    pub(crate) unproven: bool,
    /// Among the entries of all good blocks, visible or not: the last entry of the highest term.
    pub(crate) latest: Position,
    /// The cuts that took effect, in the order of their segments.
    pub(crate) cuts: Vec<Cut>,
    faults: Faults,
    /// Segments that hold bytes, but no good block.
    dirty: Vec<u64>,
    /// Where the last good block ends, visible or not.
    reached: Position,
    /// Something is missing after the last good block, so the next block need not build on it.
    missing: bool,
    /// A whole file is missing, or belongs to another broker.
    file_lost: bool,
}

/// What recovery must do if all segments were folded without damage.
#[derive(Debug)]
pub(crate) struct Verdict {
    /// The tail of the active segment is torn, and the next block must hide it.
    pub(crate) cut_pending: bool,
    /// Segments that hold only a torn first block.
    pub(crate) remove: Vec<u64>,
}

/// A segment that hides the entries after `last` in all segments before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    pub(crate) segment: u64,
    pub(crate) last: Index,
}

/// The faults that no cut has hidden so far.
#[derive(Debug, Default)]
struct Faults {
    pending: Vec<Pending>,
    /// The number of faults beyond [`FAULTS_MAX`], and the lowest index that was expected at one of them.
    more: u64,
    more_due: Index,
}

#[derive(Debug)]
struct Pending {
    fault: Fault,
    /// The index that was expected at the fault, or a lower one.
    due: Index,
}

impl Fold {
    /// An empty log, whose files may be gone up to the entry `gone`.
    pub(crate) fn new(gone: Position) -> Self {
        let start = gone;
        Self {
            gone,
            start,
            last: start,
            terms: Terms::new(start),
            extents: Extents::new(start.index),
            commit: 0,
            active: None,
            unproven: false,
            latest: start,
            cuts: Vec::new(),
            faults: Faults::default(),
            dirty: Vec::new(),
            reached: start,
            missing: false,
            file_lost: false,
        }
    }

    /// The fold of segments that nobody has to read: the log after `start`, up to `last`. `latest` is as in
    /// [`Fold::latest`].
    pub(crate) fn after(
        gone: Position,
        (start, last, latest): (Position, Position, Position),
        terms: Terms,
        extents: Extents,
        active: Active,
    ) -> Self {
        let (commit, active, reached) = (last.index, Some(active), last);
        Self { start, last, terms, extents, commit, active, latest, reached, ..Self::new(gone) }
    }

    /// Adds the next segment, which must not be blank. Reads older segments to check which entry a cut builds
    /// on.
    pub(crate) fn add(
        &mut self,
        region: &Arc<dyn Region>,
        header: &Header,
        scan: Scan,
    ) -> Result<(), ReadError> {
        if scan.is_dirty() {
            self.dirty.push(scan.segment);
        }
        for piece in scan.pieces {
            match piece {
                Piece::Fault(fault) => self.note(fault),
                Piece::Block(position, block) => self.add_block(region, header, position, &block)?,
            }
        }
        Ok(())
    }

    /// Adds a segment that holds bytes, but no readable header. This is damage, because a header is synced
    /// before its first use.
    pub(crate) fn add_unreadable(&mut self, damage: Damage) {
        self.note(Fault { damage, proven: true });
    }

    /// Notes that a file is missing or belongs to another broker. Later blocks cannot be tied to the visible
    /// log any more.
    pub(crate) fn lose_file(&mut self) {
        self.missing = true;
        self.file_lost = true;
    }

    /// Checks that the log holds the entry up to which files may be missing. The caller has the state after
    /// that entry and continues from there.
    ///
    /// # Errors
    /// If the log ends before that entry, or holds another one there.
    pub(crate) fn check_start(&self) -> Result<(), OpenError> {
        let held = self.position(self.gone.index)?;
        if held == Some(self.gone) {
            return Ok(());
        }
        let file = file_name(self.active.as_ref().map_or(1, |active| active.header.segment));
        let found = held.map_or_else(|| format!("a log that ends with {}", describe(self.last)), describe);
        let damage = Damage { file, offset: 0, expected: describe(self.gone), found };
        Err(if self.last.index < self.gone.index { OpenError::EndLost(damage) } else { damage.into() })
    }

    /// Judges the faults that no cut has hidden.
    pub(crate) fn verdict(&self) -> Result<Verdict, Damage> {
        match self.faults.pending.first() {
            Some(Pending { fault, .. }) if fault.proven && !crate::bugs::is_planted("proven-block-cut") => {
                Err(fault.damage.clone())
            }
            first => Ok(Verdict { cut_pending: first.is_some(), remove: self.dirty.clone() }),
        }
    }

    /// The places where durable bytes have changed: the first [`FAULTS_MAX`] of them, and the number of
    /// further ones.
    pub(crate) fn damages(&self) -> (Vec<Damage>, u64) {
        if self.verdict().is_ok() {
            return (Vec::new(), 0);
        }
        let proven = self.faults.pending.iter().filter(|pending| pending.fault.proven);
        (proven.map(|pending| pending.fault.damage.clone()).collect(), self.faults.more)
    }

    /// Where a crash tore the end of the log: the bytes after the last good block, which were never synced.
    pub(crate) fn torn(&self) -> Option<&Damage> {
        let unproven = self.faults.pending.iter().find(|pending| !pending.fault.proven);
        unproven.map(|pending| &pending.fault.damage)
    }

    /// The entry at `index`, if it is visible.
    pub(crate) fn position(&self, index: Index) -> Result<Option<Position>, ReadError> {
        match index {
            _ if index == self.last.index => Ok(Some(self.last)),
            _ if index == self.start.index => Ok(Some(self.start)),
            _ if !(self.start.index..=self.last.index).contains(&index) => Ok(None),
            _ => Ok(Some(self.extents.read(index)?.1)),
        }
    }

    fn add_block(
        &mut self,
        region: &Arc<dyn Region>,
        header: &Header,
        position: u64,
        block: &Block,
    ) -> Result<(), ReadError> {
        let before = block.header.predecessor();
        let is_first = position == header.first_position();
        if is_first && self.is_untouched() && before.index < self.start.index {
            self.begin_after(before);
            self.reached = before;
        }
        let misfit = match is_first {
            true => self.misfit_of_first(block)?,
            false => self.misfit_of_further(block),
        };
        if let Some((expected, found)) = misfit {
            let damage = Damage { file: file_name(header.segment), offset: position, expected, found };
            self.note(Fault { damage, proven: true });
        } else if block.header.reason == Reason::Cut {
            self.cut(header.segment, block.header.predecessor());
        }
        self.faults.prove();
        if self.faults.pending.is_empty() && !self.file_lost {
            self.take(region, header, position, block);
        }
        if block.last.term >= self.latest.term {
            self.latest = block.last;
        }
        self.reached = block.last;
        self.missing = false;
        Ok(())
    }

    /// Why this block cannot be the first of the next segment, as (expected, found). `None` if it can.
    fn misfit_of_first(&self, first: &Block) -> Result<Option<(String, String)>, ReadError> {
        let before = first.header.predecessor();
        let nothing_pending = self.faults.pending.is_empty() && !self.file_lost;
        let fits = match first.header.reason {
            Reason::Follows => false,
            Reason::First => self.is_untouched() && before == self.start,
            Reason::Roll => {
                (!self.is_untouched() || self.start.index > 0) && (self.missing || before == self.reached)
            }
            // The cut hides entries that began after `before`. The entry that the cut builds on is in a
            // missing file.
            Reason::Cut if before.index < self.start.index => before.index >= self.commit,
            // After a fault, entries cannot be looked up. The fault stays recorded, whatever is cut there.
            Reason::Cut if before.index > self.last.index => !nothing_pending,
            Reason::Cut => before.index >= self.commit && self.position(before.index)? == Some(before),
        };
        if fits {
            return Ok(None);
        }
        let expected =
            format!("a segment that rolls from {} or cuts above {}", describe(self.reached), self.commit);
        Ok(Some((expected, format!("{:?} after {}", first.header.reason, describe(before)))))
    }

    /// The same check for a later block of a segment.
    fn misfit_of_further(&self, block: &Block) -> Option<(String, String)> {
        let before = block.header.predecessor();
        if block.header.reason == Reason::Follows && (self.missing || before == self.reached) {
            return None;
        }
        let expected = format!("a block that follows {}", describe(self.reached));
        Some((expected, format!("one that follows {}", describe(before))))
    }

    /// Whether the fold has seen no block yet, good or bad.
    fn is_untouched(&self) -> bool {
        self.active.is_none() && self.faults.pending.is_empty() && !self.file_lost
    }

    /// Makes the log empty and lets it begin after the entry `start`.
    fn begin_after(&mut self, start: Position) {
        (self.start, self.last) = (start, start);
        self.terms = Terms::new(start);
        self.extents = Extents::new(start.index);
    }

    /// Hides everything after `last`.
    fn cut(&mut self, segment: u64, last: Position) {
        self.faults.hide_behind(last.index);
        self.cuts.push(Cut { segment, last: last.index });
        if last.index < self.start.index {
            self.begin_after(last);
        } else if last.index < self.last.index {
            self.extents.cut(last);
            self.terms.cut(last.index + 1);
            self.last = last;
        }
    }

    fn take(&mut self, region: &Arc<dyn Region>, header: &Header, position: u64, block: &Block) {
        let first = block.header.first_index;
        for &(index, term) in &block.rises {
            self.terms.push(index, term);
        }
        if block.header.entries > 0 {
            self.extents.push(BlockPlace {
                region: Arc::clone(region),
                segment: header.segment,
                alignment: header.alignment,
                position,
                first,
                last: block.last,
            });
        }
        self.last = block.last;
        self.commit = self.commit.max(block.header.commit);
        self.unproven = block.header.entries > 0;
        let end = block::align_up(position + block.header.bytes(), header.alignment);
        self.active = Some(Active { region: Arc::clone(region), header: *header, position: end });
    }

    fn note(&mut self, fault: Fault) {
        if fault.proven {
            self.faults.prove();
        }
        // Nobody knows with which entry the first segment of a later log began.
        let due = if self.is_untouched() { 1 } else { self.reached.index + 1 };
        self.faults.push(Pending { fault, due });
        self.missing = true;
    }
}

impl Faults {
    fn push(&mut self, pending: Pending) {
        if self.pending.len() < FAULTS_MAX {
            self.pending.push(pending);
            return;
        }
        self.more_due = if self.more == 0 { pending.due } else { self.more_due.min(pending.due) };
        self.more += 1;
    }

    /// Notes that a later block is good, which proves that everything missing before it was durable.
    fn prove(&mut self) {
        self.pending.iter_mut().for_each(|pending| pending.fault.proven = true);
    }

    /// Forgets the faults that a cut after `last` hides.
    fn hide_behind(&mut self, last: Index) {
        self.pending.retain(|pending| pending.due <= last);
        if self.more_due > last {
            self.more = 0;
        }
    }
}

fn describe(position: Position) -> String {
    let Position { index, term, chain } = position;
    format!("entry {index} (term {term}, chain {chain:#010x})")
}
