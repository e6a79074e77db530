//! Read-only inspection of a data directory.
//!
//! Recovery stops at the first fault that prevents it from opening the log, whereas an inspection reports all faults.
//! Both read the segments with the same code (`segment_scan.rs`, `replay.rs`). An inspection therefore reports
//! everything that recovery would reject, and if it reports nothing, recovery succeeds.
//!
//! | file | checks |
//! |---|---|
//! | `identity` | exists and is readable; has an incarnation if the broker was ever started |
//! | `checkpoint-…` | at least one exists; all are readable; each matches its file name and the log's checksum |
//! | `vote` | all four copies are valid; no entry has a later term; the newest recorded segment exists |
//! | `durable-end` | both copies are valid; the log reaches the recorded end |
//! | `segment-…` | everything that recovery checks: headers, blocks, entries, their order and their checksums |
//!
//! To start, a broker needs only one valid copy of each generation of the vote, and repairs the other copy.
//!
//! A finding is a corruption: bytes that differ from what was made durable. A torn write at the end of the log is not a
//! finding ([`InspectionReport::torn_write`] returns its location), and neither is anything that a truncation hides.

use crate::{
    BrokerIdentity, CorruptionDetails, Disk, DurableEnd, EntryId, Index, OpenError, Vote,
    format::{
        checkpoint::{self, Checkpoint, CheckpointError},
        durable_end::{self, DurableEndFile},
        entry,
        identity_file::{self, IdentityFileError},
        segment::{self, DecodedHeader, SegmentHeader},
        vote_file::{self, VoteFile, VoteRecord},
    },
    integrity::block_iterator::RawLogIter,
    recovery::{
        detect_lost_segments::check_newest_segment_exists,
        replay::{FAULTS_MAX, LogReplay, Truncation},
        segment_scan::{SegmentOwner, SegmentScanner, UsedSegment, segment_names_and_ids},
    },
};

/// Maximum number of findings that are stored for one directory. Further findings are only counted.
pub const FINDINGS_MAX: usize = FAULTS_MAX;

/// The corruptions that an inspection found.
#[derive(Clone, Debug, Default)]
pub struct CorruptionFindings {
    first_findings: Vec<CorruptionDetails>,
    total_count: u64,
}

/// The result of an inspection.
#[derive(Debug)]
pub struct InspectionReport {
    identity: Option<BrokerIdentity>,
    vote: Option<VoteRecord>,
    durable_end: Option<DurableEnd>,
    findings: CorruptionFindings,
    torn_write: Option<CorruptionDetails>,
    lost_log_end_finding: Option<CorruptionDetails>,
    last_entry: EntryId,
    commit_index: Index,
    used_segments: Vec<UsedSegment>,
    spare_segment_count: u64,
    truncations: Vec<Truncation>,
}

/// An error that prevents the inspection of a directory.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The directory holds no broker files.
    #[error(
        "this is not a data directory: it has no identity, checkpoint or log. The `data` setting in a broker's \
         configuration is the path of its data directory"
    )]
    NoData,
    /// The directory could not be listed.
    #[error("could not list the files of the data directory")]
    List {
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

impl CorruptionFindings {
    /// Adds a finding.
    pub fn push(&mut self, corruption: CorruptionDetails) {
        if self.first_findings.len() < FINDINGS_MAX {
            self.first_findings.push(corruption);
        }
        self.total_count += 1;
    }

    /// Returns the first [`FINDINGS_MAX`] findings.
    #[must_use]
    pub fn first_findings(&self) -> &[CorruptionDetails] {
        &self.first_findings
    }

    /// Returns the total number of findings.
    #[must_use]
    pub fn total_count(&self) -> u64 {
        self.total_count
    }

    /// Returns whether there are no findings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.total_count == 0
    }
}

/// Inspects a data directory without writing or syncing anything. Reads every file once, and holds one whole segment
/// (at most 1 GiB) in memory.
///
/// # Errors
/// Returns [`InspectError::List`] if the directory cannot be listed, and [`InspectError::NoData`] if it holds no broker
/// files. A problem with a single file is a finding, not an error.
pub fn inspect(disk: &dyn Disk) -> Result<InspectionReport, InspectError> {
    let names = disk.list().map_err(|source| InspectError::List { source })?;
    let has_segments = segment_names_and_ids(&names).next().is_some();
    if !has_segments
        && checkpoint::indexes_in_file_names(&names).next().is_none()
        && !contains_name(&names, identity_file::NAME)
    {
        return Err(InspectError::NoData);
    }

    let mut findings = CorruptionFindings::default();
    let was_started = has_segments || contains_name(&names, vote_file::NAME);
    let identity = check_identity(disk, was_started, &mut findings);
    let owner =
        identity.as_ref().and_then(expected_segment_owner).or_else(|| first_segment_owner(disk, &names));
    let mut vote = owner.and_then(|owner| check_vote(disk, &names, owner.incarnation, &mut findings));
    let durable_end = owner
        .filter(|_| was_started)
        .and_then(|owner| check_durable_end(disk, owner.incarnation, &mut findings));

    // If the owner is unknown because no segment has a readable header, scan with a placeholder owner: segment files
    // may still exist.
    let start = owner.unwrap_or(SegmentOwner { cluster_id: [0; 16], incarnation: [0; 16] });
    let (scanner, used, corruptions, more) = scan_segments(disk, &names, start);
    let SegmentScanner { replay, blank_segments: blank, .. } = &scanner;
    let end = owner.map_or(Ok(0), |owner| check_newest_segment_exists(disk, &names, owner.incarnation));
    // The replay stops at a corrupt block, so it shows the end of the log only if there is none.
    let expected_end = durable_end.filter(|_| corruptions.is_empty()).unwrap_or_default();
    let end = end.and_then(|in_use| scanner.check_no_segment_zeroed(in_use));
    let lost_log_end_finding = match end.and_then(|()| replay.check_reaches(expected_end)) {
        Err(OpenError::EndLost(corruption)) => Some(corruption),
        _ => None,
    };
    lost_log_end_finding.clone().into_iter().for_each(|corruption| findings.push(corruption));
    if let Some(Err(corruption)) =
        vote.map(|record| vote_file::check_vote_not_stale(record.vote, replay.highest_term_entry))
    {
        findings.push(corruption);
        vote = None;
    }

    check_checkpoints(disk, &names, owner.map(|_| replay), &mut findings);
    corruptions.into_iter().for_each(|corruption| findings.push(corruption));
    findings.total_count += more;

    Ok(InspectionReport {
        identity,
        vote,
        durable_end,
        torn_write: replay.torn_write().filter(|_| lost_log_end_finding.is_none()).cloned(),
        lost_log_end_finding,
        last_entry: replay.last_entry,
        commit_index: replay.commit_index,
        spare_segment_count: blank.len() as u64 + u64::from(scanner.has_unfinished_segment()),
        truncations: replay.truncations.clone(),
        used_segments: used,
        findings,
    })
}

/// Returns the corruptions in the metadata files that can be detected without reading the log.
pub(crate) fn check_metadata_files(disk: &dyn Disk, incarnation: [u8; 16]) -> Vec<CorruptionDetails> {
    let names = disk.list().unwrap_or_default();
    let mut findings = CorruptionFindings::default();
    for index in checkpoint::indexes_in_file_names(&names) {
        // Opening a file evicts it from the page cache. The check reports any error.
        let _ = disk.open(&checkpoint::file_name(index));
    }
    check_checkpoints(disk, &names, None, &mut findings);
    check_durable_end(disk, incarnation, &mut findings);
    check_vote(disk, &names, incarnation, &mut findings);
    findings.first_findings
}

impl InspectionReport {
    /// Returns the identity of the directory, if it is readable.
    #[must_use]
    pub fn identity(&self) -> Option<&BrokerIdentity> {
        self.identity.as_ref()
    }

    /// Returns the vote, if it is readable and the broker was ever started.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.vote.map(|record| record.vote)
    }

    /// Returns the id of the newest segment in use according to the vote file, or 0 if it is unknown.
    #[must_use]
    pub fn newest_segment_id(&self) -> u64 {
        self.vote.map_or(0, |record| record.newest_segment_id)
    }

    /// Returns how far the log was synced according to the file `durable-end`, if that has a valid copy.
    #[must_use]
    pub fn durable_end(&self) -> Option<DurableEnd> {
        self.durable_end
    }

    /// Returns the corruptions that were found.
    #[must_use]
    pub fn findings(&self) -> &CorruptionFindings {
        &self.findings
    }

    /// Returns the location of a torn write at the end of the log, if any. The next start truncates it.
    #[must_use]
    pub fn torn_write(&self) -> Option<&CorruptionDetails> {
        self.torn_write.as_ref()
    }

    /// Returns the finding that the end of the log is missing, if there is one. This directory alone cannot show
    /// which entries were lost.
    #[must_use]
    pub fn lost_log_end_finding(&self) -> Option<&CorruptionDetails> {
        self.lost_log_end_finding.as_ref()
    }

    /// Returns the findings in segments, including missing segments before the last one, but excluding a lost end of
    /// the log.
    pub fn segment_findings(&self) -> impl Iterator<Item = &CorruptionDetails> {
        let listed = self.findings.first_findings.iter();
        listed.filter(|corruption| {
            corruption.is_in_segment() && Some(*corruption) != self.lost_log_end_finding.as_ref()
        })
    }

    /// Returns the last entry that recovery would restore. If there are findings, returns the last entry before the
    /// first finding.
    #[must_use]
    pub fn last_entry(&self) -> EntryId {
        self.last_entry
    }

    /// Returns the highest commit index in the blocks up to [`Self::last_entry`].
    #[must_use]
    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the number of segments that hold blocks or other data.
    #[must_use]
    pub fn used_segment_count(&self) -> u64 {
        self.used_segments.len() as u64
    }

    /// Returns the number of spare segments.
    #[must_use]
    pub fn spare_segment_count(&self) -> u64 {
        self.spare_segment_count
    }

    /// Iterates over all blocks and entries in file order, including hidden ones. Starts at the first segment that has
    /// an entry at or above `from`. Reads each segment into memory again, one at a time.
    #[must_use]
    pub fn iter_blocks_and_entries(&self, from: Index) -> RawLogIter<'_> {
        RawLogIter::new(&self.used_segments, &self.truncations, from)
    }
}

fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|found| found == name)
}

/// Returns the cluster id and incarnation that all segments must have, or `None` if no broker was ever started on the
/// directory.
fn expected_segment_owner(identity: &BrokerIdentity) -> Option<SegmentOwner> {
    identity.incarnation.map(|incarnation| SegmentOwner { cluster_id: identity.cluster_id, incarnation })
}

/// Returns the cluster id and incarnation recorded in the first segment with a valid header.
fn first_segment_owner(disk: &dyn Disk, names: &[String]) -> Option<SegmentOwner> {
    segment_names_and_ids(names).find_map(|(name, id)| {
        let region = disk.open(name).ok()?;
        let mut head = [0; segment::HEADER_BYTES];
        region.read_into(0, &mut head).ok()?;
        match SegmentHeader::decode(&head, id, region.bytes()) {
            DecodedHeader::Valid(SegmentHeader { cluster_id, incarnation, .. }) => {
                Some(SegmentOwner { cluster_id, incarnation })
            }
            DecodedHeader::NewerFormat(_) | DecodedHeader::Invalid(_) => None,
        }
    })
}

fn check_identity(
    disk: &dyn Disk,
    was_started: bool,
    findings: &mut CorruptionFindings,
) -> Option<BrokerIdentity> {
    let corruption = |expected: &str, found: String| CorruptionDetails {
        file: identity_file::NAME.into(),
        offset: 0,
        expected: expected.into(),
        found,
    };

    match BrokerIdentity::load(disk) {
        Ok(identity) => {
            if was_started && identity.incarnation.is_none() {
                findings
                    .push(corruption("an incarnation, because the broker was started before", "none".into()));
            }
            return Some(identity);
        }
        Err(IdentityFileError::File(error)) => findings.push(error.into_corruption(identity_file::NAME)),
        Err(IdentityFileError::NotInitialised) => {
            findings.push(corruption("the identity of a broker", "no file".into()));
        }
        Err(error) => findings.push(corruption("the identity of a broker", error.to_string())),
    }
    None
}

fn check_checkpoints(
    disk: &dyn Disk,
    names: &[String],
    replay: Option<&LogReplay>,
    findings: &mut CorruptionFindings,
) {
    if checkpoint::indexes_in_file_names(names).next().is_none() {
        let expected = "the initial checkpoint".into();
        let found = "no file".into();
        findings.push(CorruptionDetails { file: checkpoint::file_name(0), offset: 0, expected, found });
    }
    for index in checkpoint::indexes_in_file_names(names) {
        let file = checkpoint::file_name(index);
        match Checkpoint::load(disk, index) {
            Ok(None) => {}
            Ok(Some(checkpoint)) => {
                // An entry that cannot be read is already a finding of its segment.
                let logged = replay.and_then(|replay| replay.entry_id(index).ok().flatten());
                let recorded = checkpoint.last_entry();
                if let Some(logged) = logged.filter(|logged| *logged != recorded) {
                    let expected = format!("a checkpoint at the log's entry {logged:?}");
                    findings.push(CorruptionDetails {
                        file,
                        offset: 0,
                        expected,
                        found: format!("one at {recorded:?}"),
                    });
                }
            }
            Err(CheckpointError::File(error)) => findings.push(error.into_corruption(&file)),
            Err(CheckpointError::NoPosition { .. }) => {
                let expected = format!("a position section with index {index}");
                let found = "none".into();
                findings.push(CorruptionDetails { file, offset: 0, expected, found });
            }
        }
    }
}

fn check_vote(
    disk: &dyn Disk,
    names: &[String],
    incarnation: [u8; 16],
    findings: &mut CorruptionFindings,
) -> Option<VoteRecord> {
    if !contains_name(names, vote_file::NAME) {
        // The vote file is created before the first segment.
        if segment_names_and_ids(names).next().is_some() {
            findings.push(vote_file::missing_file_corruption());
        }
        return None;
    }

    let region = disk.open(vote_file::NAME);
    match region.and_then(|region| VoteFile::inspect(&*region, incarnation)) {
        Ok((record, corruptions)) => {
            corruptions.into_iter().for_each(|corruption| findings.push(corruption));
            record
        }
        Err(source) => {
            findings.push(CorruptionDetails::unreadable(vote_file::NAME, 0, &source));
            None
        }
    }
}

fn check_durable_end(
    disk: &dyn Disk,
    incarnation: [u8; 16],
    findings: &mut CorruptionFindings,
) -> Option<DurableEnd> {
    let loaded = DurableEndFile::load(disk, incarnation);
    let loaded = loaded.unwrap_or_else(|error| Err(to_corruption(error, durable_end::NAME)));
    let file = loaded.map_err(|corruption| findings.push(corruption)).ok()?;
    file.invalid_copy.into_iter().for_each(|corruption| findings.push(corruption));
    Some(file.loaded_end)
}

/// Scans all segments. The log may have been trimmed, provided that a checkpoint covers the missing entries.
fn scan_segments(disk: &dyn Disk, names: &[String], owner: SegmentOwner) -> ScanOutcome {
    let untrimmed = scan_trimmed_log(EntryId::before_first_entry(&owner.cluster_id), disk, names, owner);
    if untrimmed.2.is_empty() {
        return untrimmed;
    }
    let latest_checkpoint =
        || Checkpoint::list_indexes(disk).ok()?.into_iter().find_map(|at| Checkpoint::load(disk, at).ok()?);
    let trimmed = latest_checkpoint().filter(|state| state.index > 0);
    let trimmed = trimmed.map(|state| scan_trimmed_log(state.last_entry(), disk, names, owner));
    trimmed.filter(|trimmed| trimmed.2.len() < untrimmed.2.len()).unwrap_or(untrimmed)
}

/// The scanner, the used segments, the corruptions in file order, and the number of further corruptions that were only
/// counted.
type ScanOutcome = (SegmentScanner, Vec<UsedSegment>, Vec<CorruptionDetails>, u64);

/// Scans all segments of a log that may have been trimmed up to the entry `trimmed_to`.
fn scan_trimmed_log(
    trimmed_to: EntryId,
    disk: &dyn Disk,
    names: &[String],
    owner: SegmentOwner,
) -> ScanOutcome {
    let mut scanner = SegmentScanner::new(owner, trimmed_to);
    let mut used = Vec::new();
    let mut segment_errors = Vec::new();
    for (name, id) in segment_names_and_ids(names) {
        let errors_before = segment_errors.len();
        segment_errors.extend(scanner.advance_and_check_no_gap(id).err());
        segment_errors.extend(scanner.check_previous_has_header().err());
        if segment_errors.len() > errors_before {
            scanner.replay.mark_file_lost();
        }

        match scanner.scan_segment(disk, name, id) {
            Ok(found) => used.extend(found),
            Err(error) => {
                segment_errors.push(to_corruption(error, name));
                scanner.replay.mark_file_lost();
            }
        }
    }

    let (mut corruptions, more) = scanner.replay.corruptions_and_omitted_count();
    corruptions.append(&mut segment_errors);
    corruptions.sort_by(|a, b| (&a.file, a.offset).cmp(&(&b.file, b.offset)));
    (scanner, used, corruptions, more)
}

/// Converts the error for a segment that cannot be part of the log into a finding.
fn to_corruption(error: OpenError, name: &str) -> CorruptionDetails {
    let (offset, expected, found) = match error {
        OpenError::Corrupt(corruption) => return corruption,
        OpenError::Io { source, .. } => return CorruptionDetails::unreadable(name, 0, &source),
        OpenError::WrongFormat { found, supported, .. } => {
            (entry::FORMAT_OFFSET, format!("a segment of format {supported}"), format!("format {found}"))
        }
        OpenError::WrongCluster { .. } => (
            segment::CLUSTER_OFFSET,
            "a segment of this cluster".into(),
            "a segment of another cluster: files from different data directories were mixed".into(),
        ),
        OpenError::WrongIncarnation { .. } => (
            segment::INCARNATION_OFFSET,
            "a segment of this incarnation".into(),
            "a segment of another incarnation: files from different data directories were mixed".into(),
        ),
        error => (0, "a segment of this log".into(), error.to_string()),
    };
    CorruptionDetails { file: name.into(), offset: offset as u64, expected, found }
}
