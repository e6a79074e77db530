//! Validates the contents of each entry of one log, and counts blocks, entries, batches and records.
//!
//! The checksums of blocks and entries have already been verified. This module checks that a broker could decode and
//! apply the entries. Entries hidden by a log truncation are counted but not validated.
//!
//! | item | requirement |
//! |---|---|
//! | an entry for the state machine | its data header, effects and batches decode |
//! | log time | never decreases |
//! | a batch, also a staged one | matches its producer's checksum and digest, and its records fill it exactly |
//! | the offset of a batch or a placement | equals the end offset of the previous one |
//! | an entry after the newest checkpoint | applies cleanly to the preceding state |
//!
//! The offset check restarts after a gap in the indexes, because the gap is reported separately.

use sequor_broker::core::CoreStartupState;
use sequor_client::protocol::{Rejection, batch::Batch};
use sequor_state::{
    catch_panic,
    entry_effects::{ENTRY_DATA_HEADER_BYTES, EntryDecodeError, EntryEffect, EntryEffectIter},
    state_machine::StateMachine,
};
use sequor_wal::{
    CorruptionDetails, CorruptionFindings, ENTRY_HEADER_BYTES, Entry, Index, InspectionReport, RawBlock,
    RawEntry, RawLogItem, RawLogIter, Term,
};

/// Statistics of one log. Blocks and entries hidden by a log truncation are counted separately.
#[derive(Clone, Debug, Default)]
pub(super) struct LogStats {
    pub(super) block_count: u64,
    pub(super) truncated_block_count: u64,
    pub(super) entry_count: u64,
    pub(super) truncated_entry_count: u64,
    pub(super) batch_count: u64,
    pub(super) record_count: u64,
    pub(super) first_index: Option<Index>,
    pub(super) last_index: Option<Index>,
    /// Term of the last entry.
    pub(super) last_term: Option<Term>,
    /// Highest commit index recorded in a block.
    pub(super) commit_index: Index,
    /// The last block, if it has entries. It may not have been fsynced, because only a later block can prove that.
    pub(super) maybe_unsynced_block: Option<RawBlock>,
}

/// Iterates over the entries of a log, validating each one.
#[derive(Debug)]
pub(super) struct EntryChecker<'a> {
    items: RawLogIter<'a>,
    pub(super) stats: LogStats,
    findings: &'a mut CorruptionFindings,
    /// Log time of the previous entry in milliseconds.
    last_log_time_ms: u64,
    /// The offset that the next batch must have. `None` after a gap.
    expected_next_offset: Option<u64>,
    /// The state machine and its applied index. `None` after an entry that could not be applied.
    state_and_applied_index: Option<(StateMachine, Index)>,
}

/// A problem in the data of an entry: its byte offset, what was expected, and what was found.
type EntryProblem = (usize, String, String);

impl<'a> EntryChecker<'a> {
    /// Creates a checker positioned at the first entry. If `start` is given, the checker also replays the entries after
    /// that checkpoint on a copy of its state machine.
    pub(super) fn new(
        inspection: &'a InspectionReport,
        start: Option<&CoreStartupState>,
        findings: &'a mut CorruptionFindings,
    ) -> Self {
        let counts = LogStats::default();
        let walk = inspection.iter_blocks_and_entries(0);
        let state_and_applied_index = start.map(|start| (start.state().clone(), start.last_index()));
        Self {
            items: walk,
            stats: counts,
            findings,
            last_log_time_ms: 0,
            expected_next_offset: Some(0),
            state_and_applied_index,
        }
    }

    /// Validates and returns the next entry, skipping those hidden by a log truncation. Returns `None` at the end of
    /// the log.
    pub(super) fn next_entry(&mut self) -> Option<RawEntry> {
        loop {
            match self.items.next()? {
                Ok(RawLogItem::Block(block)) => self.visit_block(block),
                Ok(RawLogItem::Fault(_)) => {}
                Ok(RawLogItem::Entry(entry)) if entry.is_hidden_by_truncation => {
                    self.stats.truncated_entry_count += 1;
                }
                Ok(RawLogItem::Entry(entry)) => {
                    self.visit_entry(&entry);
                    return Some(entry);
                }
                Err(corruption) => self.findings.push(corruption),
            }
        }
    }

    fn visit_block(&mut self, block: RawBlock) {
        if block.is_hidden_by_truncation {
            self.stats.truncated_block_count += 1;
            return;
        }
        self.stats.block_count += 1;
        self.stats.commit_index = self.stats.commit_index.max(block.commit_index);
        self.stats.maybe_unsynced_block = Some(block).filter(|block| block.entry_count > 0);
    }

    fn visit_entry(&mut self, raw: &RawEntry) {
        let entry = &raw.entry;
        if entry.index != self.stats.last_index.unwrap_or(0) + 1 {
            self.expected_next_offset = None;
        }
        self.stats.entry_count += 1;
        self.stats.first_index.get_or_insert(entry.index);
        self.stats.last_index = Some(entry.index);
        self.stats.last_term = Some(entry.term);

        // The no-op entry of a new leader has no data to validate.
        let problems = if entry.data.is_empty() { Vec::new() } else { self.validate_entry(entry) };
        if !problems.is_empty() {
            self.state_and_applied_index.take_if(|(_, applied)| *applied < entry.index);
        }

        for (at, expected, found) in problems.into_iter().chain(self.apply_to_state_machine(entry)) {
            let offset = raw.file_offset + (ENTRY_HEADER_BYTES + at) as u64;
            self.findings.push(CorruptionDetails { file: raw.file.to_string(), offset, expected, found });
        }
    }

    /// Applies an entry to the state machine, if it directly follows the applied index. Returns the problem if applying
    /// it fails.
    fn apply_to_state_machine(&mut self, entry: &Entry) -> Option<EntryProblem> {
        let (mut state, _) =
            self.state_and_applied_index.take_if(|(_, applied)| *applied + 1 == entry.index)?;
        let applied = catch_panic::catch(|| {
            let Ok(effects) = EntryEffectIter::from_entry_data(entry.data.clone()) else { return Ok(()) };
            if !state.begin_entry(entry.index, effects.header.log_time_ms, effects.header.wall_ms) {
                return Err("a log time before that of the checkpoint".to_owned());
            }
            effects.flatten().try_for_each(|effect| {
                let differs =
                    |_| format!("the operation {}, which evaluates differently in this state", effect.name());
                state.apply(&effect).map(drop).map_err(differs)
            })
        });

        match applied.unwrap_or_else(|panic| Err(panic.to_string())) {
            Ok(()) => {
                self.state_and_applied_index = Some((state, entry.index));
                None
            }
            Err(found) => {
                Some((0, format!("entry {} to follow from the state before it", entry.index), found))
            }
        }
    }

    /// Returns the problems in the data of an entry.
    fn validate_entry(&mut self, entry: &Entry) -> Vec<EntryProblem> {
        let mut problems = Vec::new();
        let unreadable = |at: usize, error: &EntryDecodeError| {
            (
                at,
                format!("effects that this version supports, in entry {}", entry.index),
                describe_error(error),
            )
        };

        let effects = match EntryEffectIter::from_entry_data(entry.data.clone()) {
            Ok(effects) => effects,
            Err(error) => {
                self.expected_next_offset = None;
                return vec![unreadable(0, &error)];
            }
        };
        let log_time_ms = effects.header.log_time_ms;
        if log_time_ms < self.last_log_time_ms {
            let expected =
                format!("log time of at least {} ms in entry {}", self.last_log_time_ms, entry.index);
            problems.push((0, expected, format!("{log_time_ms} ms")));
        }
        self.last_log_time_ms = self.last_log_time_ms.max(log_time_ms);

        let mut at = ENTRY_DATA_HEADER_BYTES;
        for effect in effects {
            match effect {
                Ok(effect) => {
                    problems.extend(self.validate_effect(at, &effect));
                    at += effect.encoded_bytes();
                }
                Err(error) => {
                    problems.push(unreadable(at, &error));
                    self.expected_next_offset = None;
                }
            }
        }
        problems
    }

    fn validate_effect(&mut self, at: usize, effect: &EntryEffect) -> Vec<EntryProblem> {
        let batch = match effect {
            EntryEffect::Append(written) => Some(written.op.batch.clone()),
            EntryEffect::StageBatch(staged) => Some(staged.op.batch()),
            _ => None,
        };
        self.stats.batch_count += u64::from(batch.is_some());

        let misplaced = effect.appended_offsets().and_then(|offsets| {
            self.stats.record_count += offsets.end.0 - offsets.start.0;
            let end =
                self.expected_next_offset.replace(offsets.end.0).filter(|end| *end != offsets.start.0)?;
            Some((format!("a batch at offset {end}"), format!("one at offset {}", offsets.start)))
        });
        let invalid = batch.as_ref().and_then(verify_batch_bytes).into_iter().chain(misplaced);
        invalid.map(|(expected, found)| (at, expected, found)).collect()
    }
}

/// Verifies a batch's checksum, records and digest. Returns what was expected and what was found on a mismatch.
fn verify_batch_bytes(batch: &Batch) -> Option<(String, String)> {
    let sequences = format!("{} to {}", batch.first_sequence(), batch.end_sequence().0.saturating_sub(1));
    match Batch::parse(batch.bytes().clone()) {
        Err(Rejection::BadChecksum { expected, found, .. }) => {
            let expected = format!("the batch of sequences {sequences} with checksum {expected:#010x}");
            return Some((expected, format!("checksum {found:#010x}")));
        }
        Err(rejection) => {
            return Some((format!("the batch of sequences {sequences}"), rejection.to_string()));
        }
        Ok(_) => {}
    }

    let batch = match batch.decompressed() {
        Ok(batch) => batch,
        Err(rejection) => {
            let expected = format!("records that can be decompressed in the batch of sequences {sequences}");
            return Some((expected, rejection.to_string()));
        }
    };

    if let Err(rejection) = batch.check_records() {
        return Some((
            format!("records that fill the batch of sequences {sequences}"),
            rejection.to_string(),
        ));
    }
    if batch.verify_digest().is_err() {
        let digest: String = batch.digest().iter().map(|byte| format!("{byte:02x}")).collect();
        return Some((format!("records with digest {digest}"), "records with a different digest".into()));
    }
    None
}

/// Formats an error together with its cause.
pub(super) fn describe_error(error: &EntryDecodeError) -> String {
    match error {
        EntryDecodeError::Batch(rejection) => format!("{error}: {rejection}"),
        _ => error.to_string(),
    }
}
