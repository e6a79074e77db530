//! A model of a data directory, which predicts whether a file loss can be detected from the disk alone.
//!
//! The model is read block by block from the intact disk, and the loss is then applied to the model. Reading the
//! damaged directory instead would need the same code as the broker, with the same bugs.
//!
//! The remaining files are inconsistent if
//!
//! * the identity is missing;
//! * a segment id is missing: segments are created in sequence, and none is ever deleted;
//! * a block is missing, a later block exists, and no later truncation hides the missing block: each block is written
//!   only after the previous one is synced;
//! * the segment that the vote file names as the newest is missing;
//! * the blocks end before the recorded durable end;
//! * there are segments but no vote file: the vote file is created before the first segment;
//! * an entry has a later term than the vote: the vote of a term is synced before any entry of that term is written.

use std::collections::BTreeMap;

use sequor_wal::{
    BlockKind, Disk, DurableEnd, EntryId, Index, RawLogItem, Term, Vote, disk::memory::MemoryDisk, inspect,
};

use super::super::data_dir_file_names::{IDENTITY_FILE, VOTE_FILE, segment_file_name, segment_id};
use crate::brokers::machine::DurableState;

const CHECKPOINT_PREFIX: &str = "checkpoint-";

/// All files of a directory, by name.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// One write to a segment.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Block {
    /// The block truncates the log: it hides all earlier entries after this index.
    pub(super) truncates_after: Option<Index>,
    pub(super) entries: Vec<EntryId>,
}

impl Block {
    /// Returns the lowest log index that is affected if this block is lost, or `None` for a sync marker.
    fn first_index_affected_by_loss(&self) -> Option<Index> {
        self.truncates_after.map(|kept| kept + 1).or_else(|| self.entries.first().map(|entry| entry.index))
    }
}

/// The logical contents of a data directory.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DiskModel {
    pub(super) has_identity: bool,
    pub(super) vote: Option<Vote>,
    /// The newest segment in which a block was started, according to the vote file.
    pub(super) newest_started_segment_id: u64,
    pub(super) durable_end: DurableEnd,
    /// The blocks of each segment. A preallocated segment has none.
    pub(super) blocks_by_segment: BTreeMap<u64, Vec<Block>>,
    /// The segments that end in a torn write, each with the index of the next expected entry. A later truncation block
    /// supersedes each torn write, but that block can be lost too.
    pub(super) next_index_by_torn_segment: BTreeMap<u64, Index>,
}

/// How a file loss affects a data directory.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum FileLossImpact {
    /// The file loss affects no data that the broker needs.
    Nothing,
    /// The loss is detectable: `file` is missing or contradicts the other files.
    Inconsistent { file: String },
    /// The remaining files look like a complete directory from an earlier time. The log is unchanged up to index
    /// `remaining_index`, and the restarted broker must recover `expected`.
    Undetectable { remaining_index: Index, expected: DurableState },
}

impl DiskModel {
    /// Reads an intact disk. A crash may have torn the end of its log.
    pub(super) fn read(disk: &MemoryDisk) -> Self {
        let names = disk.list().expect("no disk fails in this profile");
        let inspection = inspect(disk).expect("no disk fails in this profile");
        // Runs with file losses write no checkpoints.
        let found = inspection
            .findings()
            .first_findings()
            .iter()
            .find(|found| !found.file.starts_with(CHECKPOINT_PREFIX));
        assert_eq!(found, None, "the disk was corrupt before the loss");

        let ids = names.iter().filter_map(|name| segment_id(name));
        let mut blocks_by_segment: BTreeMap<u64, Vec<Block>> = ids.map(|id| (id, Vec::new())).collect();
        let mut torn = BTreeMap::new();
        let mut last = 0;
        let mut last_index = 0;
        for item in inspection.iter_blocks_and_entries(0).filter_map(Result::ok) {
            match item {
                RawLogItem::Block(block) => {
                    last = segment_id(&block.file).expect("a block is stored in a segment");
                    let truncates_after =
                        (block.kind == BlockKind::Truncation).then_some(block.prev_entry.index);
                    last_index = block.prev_entry.index;
                    let blocks = blocks_by_segment.get_mut(&last).expect("the segment was listed");
                    blocks.push(Block { truncates_after, entries: Vec::new() });
                }
                RawLogItem::Entry(walked) => {
                    let index = walked.entry.index;
                    let term = walked.entry.term;
                    last_index = index;
                    let block = blocks_by_segment.get_mut(&last).and_then(|blocks| blocks.last_mut());
                    let block = block.expect("an entry comes after its block");
                    block.entries.push(EntryId { index, term, chained_crc: walked.chained_crc });
                }
                RawLogItem::Fault(fault) => {
                    let id = segment_id(&fault.corruption.file).expect("only segments are walked");
                    torn.insert(id, last_index + 1);
                }
            }
        }

        let has_identity = inspection.identity().is_some();
        Self {
            has_identity,
            vote: inspection.vote(),
            newest_started_segment_id: inspection.newest_segment_id(),
            durable_end: inspection.durable_end().unwrap_or_default(),
            blocks_by_segment,
            next_index_by_torn_segment: torn,
        }
    }

    /// Returns the log that the broker recovers at startup, provided that the directory is consistent.
    pub(super) fn recoverable_entries(&self) -> Vec<EntryId> {
        let mut log: Vec<EntryId> = Vec::new();
        for block in self.blocks_by_segment.values().flatten() {
            if let Some(kept) = block.truncates_after {
                log.truncate(usize::try_from(kept).expect("an index fits a usize"));
            }
            log.extend(&block.entries);
        }
        log
    }

    /// Returns the last index of the visible log.
    pub(super) fn last_index(&self) -> Index {
        self.recoverable_entries().last().map_or(0, |last| last.index)
    }

    /// Returns whether a file is a segment without blocks.
    pub(super) fn is_empty_segment(&self, name: &str) -> bool {
        segment_id(name).and_then(|id| self.blocks_by_segment.get(&id)).is_some_and(Vec::is_empty)
    }

    /// Classifies the loss that turns this directory into `after`.
    pub(super) fn classify_loss(&self, after: &Self) -> FileLossImpact {
        if let Some(file) = self.file_revealing_loss(after) {
            return FileLossImpact::Inconsistent { file };
        }

        let old = self.recoverable_entries();
        let new = after.recoverable_entries();
        if old == new && self.vote == after.vote {
            return FileLossImpact::Nothing;
        }

        let remaining = old.iter().zip(&new).take_while(|(old, new)| old == new).count() as Index;
        let expected = DurableState { last_entry: new.last().copied(), vote: after.vote.unwrap_or_default() };
        FileLossImpact::Undetectable { remaining_index: remaining, expected }
    }

    /// Returns the file that reveals the loss in `after`, because it is missing or contradicts the other files. Returns
    /// `None` if the files are consistent.
    fn file_revealing_loss(&self, after: &Self) -> Option<String> {
        if !after.has_identity {
            return Some(IDENTITY_FILE.into());
        }
        if after.newest_started_segment_id > 0
            && !after.blocks_by_segment.contains_key(&after.newest_started_segment_id)
        {
            return Some(segment_file_name(after.newest_started_segment_id));
        }
        if let Some((next_index, _)) =
            (1..).zip(after.blocks_by_segment.keys()).find(|(next_index, id)| next_index != *id)
        {
            return Some(segment_file_name(next_index));
        }

        if let Some(id) =
            self.blocks_by_segment.iter().find_map(|(id, blocks)| after.segment_revealing_gap(*id, blocks))
        {
            // If the truncation that covered a torn end is lost, the torn end looks like corrupt synced data.
            let torn = after.next_index_by_torn_segment.iter().find(|(torn, next_index)| {
                **torn < id && !after.is_truncated_by_later_segment(**torn, **next_index)
            });
            return Some(segment_file_name(torn.map_or(id, |(torn, _)| *torn)));
        }

        let last_used = after.blocks_by_segment.iter().rfind(|(_, blocks)| !blocks.is_empty());
        let end = DurableEnd { segment_id: last_used.map_or(0, |(id, _)| *id), index: after.last_index() };
        if end < after.durable_end {
            return Some(segment_file_name(after.durable_end.segment_id));
        }

        let is_outdated = match after.vote {
            None => !after.blocks_by_segment.is_empty(),
            Some(vote) => vote.term < after.latest_term(),
        };
        is_outdated.then(|| VOTE_FILE.into())
    }

    /// Returns the next segment, if its first block reveals that blocks are missing from segment `id`. Returns `id`
    /// itself if it has none left.
    fn segment_revealing_gap(&self, id: u64, blocks: &[Block]) -> Option<u64> {
        let remaining = self.blocks_by_segment.get(&id).map_or(0, Vec::len);
        let missing = blocks.get(remaining..).unwrap_or_default();
        let (next, next_blocks) =
            self.blocks_by_segment.range(id + 1..).find(|(_, blocks)| !blocks.is_empty())?;
        // A blank segment is reported even if it had only a sync marker.
        let (reported, following) = if remaining == 0 { (id, &next_blocks[..]) } else { (*next, &[][..]) };
        let first = missing.iter().chain(following).find_map(Block::first_index_affected_by_loss)?;
        (!self.is_truncated_by_later_segment(id, first)).then_some(reported)
    }

    /// Returns whether a segment after segment `id` truncates the log before `index`.
    fn is_truncated_by_later_segment(&self, id: u64, index: Index) -> bool {
        let later = self.blocks_by_segment.range(id + 1..).flat_map(|(_, blocks)| blocks);
        later.filter_map(|block| block.truncates_after).any(|kept| kept < index)
    }

    fn latest_term(&self) -> Term {
        let entries = self.blocks_by_segment.values().flatten().flat_map(|block| &block.entries);
        entries.map(|entry| entry.term).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block_with_entries(from: Index, to: Index, term: Term) -> Block {
        let entry = |index| EntryId { index, term, chained_crc: u32::try_from(index * 10 + term).unwrap() };
        Block { truncates_after: None, entries: (from..=to).map(entry).collect() }
    }

    fn truncating_block(from: Index, to: Index, term: Term) -> Block {
        Block { truncates_after: Some(from - 1), ..block_with_entries(from, to, term) }
    }

    const SYNC_MARKER: Block = Block { truncates_after: None, entries: Vec::new() };

    fn vote(term: Term) -> Option<Vote> {
        Some(Vote { term, voted_for: 1 })
    }

    /// Returns four segments: the second has a torn end, the third truncates it, and the fourth is preallocated.
    fn intact_disk() -> DiskModel {
        let blocks_by_segment = [
            vec![block_with_entries(1, 3, 1), block_with_entries(4, 5, 1)],
            vec![block_with_entries(6, 6, 1), block_with_entries(7, 9, 1), SYNC_MARKER],
            vec![truncating_block(8, 10, 2), block_with_entries(11, 11, 2)],
            vec![],
        ];
        let torn = BTreeMap::from([(2, 10)]);
        let blocks_by_segment = (1..).zip(blocks_by_segment).collect();
        DiskModel {
            has_identity: true,
            vote: vote(3),
            newest_started_segment_id: 3,
            durable_end: DurableEnd::default(),
            blocks_by_segment,
            next_index_by_torn_segment: torn,
        }
    }

    fn loss_impact_of(change: impl FnOnce(&mut DiskModel)) -> FileLossImpact {
        let mut after = intact_disk();
        change(&mut after);
        intact_disk().classify_loss(&after)
    }

    fn inconsistent_at(file: impl Into<String>) -> FileLossImpact {
        FileLossImpact::Inconsistent { file: file.into() }
    }

    #[test]
    fn truncated_entries_are_not_part_of_the_log() {
        let log = intact_disk().recoverable_entries();
        assert!((1..).zip(&log).all(|(index, entry)| entry.index == index));
        assert_eq!(log.iter().map(|entry| entry.term).collect::<Vec<_>>(), [1, 1, 1, 1, 1, 1, 1, 2, 2, 2, 2]);
    }

    #[test]
    fn missing_file_makes_the_directory_inconsistent() {
        assert_eq!(loss_impact_of(|after| after.has_identity = false), inconsistent_at(IDENTITY_FILE));
        assert_eq!(loss_impact_of(|after| after.vote = None), inconsistent_at(VOTE_FILE));
        for id in 1..=3 {
            assert_eq!(
                loss_impact_of(|after| drop(after.blocks_by_segment.remove(&id))),
                inconsistent_at(segment_file_name(id))
            );
        }
    }

    #[test]
    fn lost_preallocated_segment_is_harmless_and_vote_file_reveals_lost_last_segment() {
        assert_eq!(loss_impact_of(|after| drop(after.blocks_by_segment.remove(&4))), FileLossImpact::Nothing);
        assert_eq!(
            loss_impact_of(|after| after.blocks_by_segment.retain(|id, _| *id < 3)),
            inconsistent_at(segment_file_name(3))
        );

        let last_two = |after: &mut DiskModel| {
            after.blocks_by_segment.retain(|id, _| *id < 3);
            after.newest_started_segment_id = 2;
        };
        let last = EntryId { index: 9, term: 1, chained_crc: 91 };
        let expected = DurableState { last_entry: Some(last), vote: intact_disk().vote.unwrap() };
        assert_eq!(
            loss_impact_of(last_two),
            FileLossImpact::Undetectable { remaining_index: 7, expected },
            "the truncated entries are visible again"
        );
    }

    #[test]
    fn stale_segment_is_inconsistent_unless_a_later_truncation_hides_it() {
        let keep = |id, blocks| {
            move |after: &mut DiskModel| after.blocks_by_segment.get_mut(&id).unwrap().truncate(blocks)
        };
        assert_eq!(loss_impact_of(keep(1, 1)), inconsistent_at(segment_file_name(2)));
        assert_eq!(loss_impact_of(keep(1, 0)), inconsistent_at(segment_file_name(1)));
        assert_eq!(
            loss_impact_of(keep(2, 1)),
            inconsistent_at(segment_file_name(3)),
            "entry 7 is not hidden"
        );
        assert_eq!(loss_impact_of(keep(2, 2)), FileLossImpact::Nothing, "only the sync marker is missing");
        assert!(matches!(
            loss_impact_of(keep(3, 1)),
            FileLossImpact::Undetectable { remaining_index: 10, .. }
        ));
        assert!(matches!(
            loss_impact_of(keep(3, 0)),
            FileLossImpact::Undetectable { remaining_index: 7, .. }
        ));

        let mut before = intact_disk();
        before.blocks_by_segment.get_mut(&2).unwrap()[1] = block_with_entries(7, 7, 1);
        before.blocks_by_segment.get_mut(&2).unwrap()[2] = block_with_entries(8, 9, 1);
        let mut after = before.clone();
        after.blocks_by_segment.get_mut(&2).unwrap().truncate(2);
        assert_eq!(
            before.classify_loss(&after),
            FileLossImpact::Nothing,
            "the truncation hides all missing entries"
        );
    }

    #[test]
    fn torn_end_without_its_truncation_is_the_first_inconsistency() {
        let mut before = intact_disk();
        before.blocks_by_segment.insert(4, vec![block_with_entries(12, 12, 2)]);
        let mut after = before.clone();
        after.blocks_by_segment.insert(3, vec![]);
        assert_eq!(before.classify_loss(&after), inconsistent_at(segment_file_name(2)));
        after.next_index_by_torn_segment.clear();
        assert_eq!(before.classify_loss(&after), inconsistent_at(segment_file_name(3)));
    }

    #[test]
    fn stale_vote_is_detected_if_an_entry_has_a_later_term() {
        assert_eq!(loss_impact_of(|after| after.vote = vote(1)), inconsistent_at(VOTE_FILE));
        let expected = DurableState {
            last_entry: intact_disk().recoverable_entries().last().copied(),
            vote: vote(2).unwrap(),
        };
        assert_eq!(
            loss_impact_of(|after| after.vote = vote(2)),
            FileLossImpact::Undetectable { remaining_index: 11, expected }
        );

        let hidden = |after: &mut DiskModel| {
            after.blocks_by_segment.get_mut(&2).unwrap()[2] = block_with_entries(10, 10, 4);
        };
        let mut before = intact_disk();
        hidden(&mut before);
        assert_eq!(before.classify_loss(&before), inconsistent_at(VOTE_FILE), "a truncation hides no term");
    }

    #[test]
    fn older_copy_of_the_directory_is_always_consistent() {
        let older = |after: &mut DiskModel| {
            after.blocks_by_segment.remove(&4);
            after.newest_started_segment_id = 2;
            after.blocks_by_segment.insert(3, vec![]);
            after.blocks_by_segment.insert(2, vec![block_with_entries(6, 6, 1)]);
            after.vote = vote(1);
        };
        assert!(matches!(loss_impact_of(older), FileLossImpact::Undetectable { remaining_index: 6, .. }));
    }
}
