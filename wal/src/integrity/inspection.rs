//! The inspection: reads everything in a data directory and changes nothing.
//!
//! Recovery reads a directory to open its log, and stops at the first fault that prevents that. The
//! inspection reports all faults. Both read the segments with the same code (`survey.rs`, `fold.rs`). So
//! everything that recovery refuses is a finding, and if there are no findings, recovery opens the log.
//!
//! | file | what must be true |
//! |---|---|
//! | `identity` | it exists and is readable; it has an incarnation if the broker was ever started |
//! | `checkpoint-…` | at least one exists; all are readable; each has the index of its name and the chain of the log |
//! | `vote` | all four copies are good, no entry has a later term, and the newest segment that it names is there |
//! | `segment-…` | everything that recovery checks: headers, blocks, entries, their order and their chain |
//!
//! A start needs only one good copy of each generation of the vote, and repairs the other copy.
//!
//! A finding is damage: bytes that differ from what was once made durable. Two things are not findings: the
//! end of a log that a crash tore, and anything that a cut hides. [`Inspection::torn`] says where the torn
//! end is.

use crate::format::checkpoint::{self, Checkpoint, CheckpointError};
use crate::recovery::end::check_end;
use crate::format::entry;
use crate::recovery::fold::{Cut, FAULTS_MAX, Fold};
use crate::format::identity::{self, IdentityError};
use crate::format::segment::{self, Found, Header};
use crate::recovery::survey::{Owner, Survey, Used, segments_of};
use crate::format::vote::{self, Record, VoteFile};
use crate::integrity::walk::Walk;
use crate::{Damage, Disk, Identity, Index, OpenError, Position, Vote};

/// Most findings that are kept for one directory. Further findings are only counted. Count.
pub const FINDINGS_MAX: usize = FAULTS_MAX;

/// The places where bytes differ from what was once made durable.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    listed: Vec<Damage>,
    count: u64,
}

/// The result of an inspection.
#[derive(Debug)]
pub struct Inspection {
    identity: Option<Identity>,
    vote: Option<Record>,
    findings: Findings,
    torn: Option<Damage>,
    lost_end: Option<Damage>,
    last: Position,
    commit: Index,
    used: Vec<Used>,
    spares: u64,
    cuts: Vec<Cut>,
}

/// Why a directory could not be inspected at all.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The directory holds nothing of a broker.
    #[error(
        "this is no data directory: it has neither an identity nor a checkpoint nor a log. The data directories of a \
         cluster are those that `data` names in the brokers' configurations"
    )]
    NoData,
    /// Its files could not be listed.
    #[error("could not list the files of the data directory")]
    List {
        /// What the disk said.
        source: std::io::Error,
    },
}

impl Findings {
    /// Adds a finding.
    pub fn push(&mut self, damage: Damage) {
        if self.listed.len() < FINDINGS_MAX {
            self.listed.push(damage);
        }
        self.count += 1;
    }

    /// The first [`FINDINGS_MAX`] findings.
    #[must_use]
    pub fn listed(&self) -> &[Damage] {
        &self.listed
    }

    /// The number of all findings.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// Inspects a data directory. Reads every file once, and holds one whole segment (at most 1 GiB) in memory.
/// Writes and syncs nothing.
///
/// # Errors
/// Only if there is nothing to inspect. Whatever is wrong with a single file is a finding.
pub fn inspect(disk: &dyn Disk) -> Result<Inspection, InspectError> {
    let names = disk.list().map_err(|source| InspectError::List { source })?;
    let has_segments = segments_of(&names).next().is_some();
    if !has_segments && checkpoint::indexes(&names).next().is_none() && !has(&names, identity::NAME) {
        return Err(InspectError::NoData);
    }
    let mut findings = Findings::default();
    let was_started = has_segments || has(&names, vote::NAME);
    let identity = look_at_identity(disk, was_started, &mut findings);
    let owner = identity.as_ref().and_then(owner).or_else(|| first_owner(disk, &names));
    let mut vote = owner.and_then(|owner| look_at_vote(disk, &names, owner.incarnation, &mut findings));
    // Without an owner, no segment has a readable header, but there may still be segments.
    let start = owner.unwrap_or(Owner { cluster: [0; 16], incarnation: [0; 16] });
    let (survey, used, damages, more) = look_at_segments(disk, &names, start);
    let Survey { fold, blank, .. } = &survey;
    let end = owner.map_or(Ok(0), |owner| check_end(disk, &names, owner.incarnation));
    let lost_end = match end.and_then(|in_use| survey.expect_header(in_use)) {
        Err(OpenError::EndLost(damage)) => Some(damage),
        _ => None,
    };
    lost_end.clone().into_iter().for_each(|damage| findings.push(damage));
    if let Some(Err(damage)) = vote.map(|record| vote::check_age(record.vote, fold.latest)) {
        findings.push(damage);
        vote = None;
    }
    look_at_checkpoints(disk, &names, owner.map(|_| fold), &mut findings);
    damages.into_iter().for_each(|damage| findings.push(damage));
    findings.count += more;
    Ok(Inspection {
        identity,
        vote,
        torn: fold.torn().cloned(),
        lost_end,
        last: fold.last,
        commit: fold.commit,
        spares: blank.len() as u64 + u64::from(survey.has_unfinished()),
        cuts: fold.cuts.clone(),
        used,
        findings,
    })
}

/// What is wrong with the checkpoints and the vote, as far as these files tell by themselves.
pub(crate) fn look_beside_the_log(disk: &dyn Disk, incarnation: [u8; 16]) -> Vec<Damage> {
    let (names, mut findings) = (disk.list().unwrap_or_default(), Findings::default());
    look_at_checkpoints(disk, &names, None, &mut findings);
    look_at_vote(disk, &names, incarnation, &mut findings);
    findings.listed
}

impl Inspection {
    /// The identity in this directory, if it is readable.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// The vote, if it is readable and the broker was ever started.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.vote.map(|record| record.vote)
    }

    /// The newest segment in which the broker has begun a block, according to the vote file. 0 if it does not say.
    #[must_use]
    pub fn newest_segment(&self) -> u64 {
        self.vote.map_or(0, |record| record.newest)
    }

    /// The places where bytes differ from what was once made durable.
    #[must_use]
    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// Where a crash tore the end of the log. The next start hides it.
    #[must_use]
    pub fn torn(&self) -> Option<&Damage> {
        self.torn.as_ref()
    }

    /// The finding that the newest part of the log is lost, if it is. Nothing here tells what it held.
    #[must_use]
    pub fn lost_end(&self) -> Option<&Damage> {
        self.lost_end.as_ref()
    }

    /// The findings in segments that are there, or have later ones.
    pub fn damaged_segments(&self) -> impl Iterator<Item = &Damage> {
        let listed = self.findings.listed.iter();
        listed.filter(|damage| damage.is_in_log() && Some(*damage) != self.lost_end.as_ref())
    }

    /// The last entry that the log would show after a start. With findings: the last entry before the first
    /// finding.
    #[must_use]
    pub fn last(&self) -> Position {
        self.last
    }

    /// Highest commit index in the blocks up to [`Self::last`].
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Number of segments that hold blocks or other bytes.
    #[must_use]
    pub fn segments(&self) -> u64 {
        self.used.len() as u64
    }

    /// Number of spare segments.
    #[must_use]
    pub fn spares(&self) -> u64 {
        self.spares
    }

    /// All blocks and entries in the order of the files, including hidden ones. Begins with the first segment
    /// that has an entry at or above `from`. Reads the segments again, one at a time and whole.
    #[must_use]
    pub fn walk(&self, from: Index) -> Walk<'_> {
        Walk::new(&self.used, &self.cuts, from)
    }
}

fn has(names: &[String], name: &str) -> bool {
    names.iter().any(|found| found == name)
}

/// The owner that all segments must have, once a broker was started on the directory.
fn owner(identity: &Identity) -> Option<Owner> {
    identity.incarnation.map(|incarnation| Owner { cluster: identity.cluster, incarnation })
}

/// The owner named by the first segment with a readable header.
fn first_owner(disk: &dyn Disk, names: &[String]) -> Option<Owner> {
    segments_of(names).find_map(|(name, id)| {
        let region = disk.open(name).ok()?;
        let mut head = [0; segment::HEADER_BYTES];
        region.scan(0, &mut head).ok()?;
        match Header::read(&head, id, region.bytes()) {
            Found::Header(Header { cluster, incarnation, .. }) => Some(Owner { cluster, incarnation }),
            Found::Format(_) | Found::Nothing(_) => None,
        }
    })
}

fn look_at_identity(disk: &dyn Disk, was_started: bool, findings: &mut Findings) -> Option<Identity> {
    let damage = |expected: &str, found: String| Damage {
        file: identity::NAME.into(),
        offset: 0,
        expected: expected.into(),
        found,
    };
    match Identity::load(disk) {
        Ok(identity) => {
            if was_started && identity.incarnation.is_none() {
                findings.push(damage("an incarnation, for the broker was started before", "none".into()));
            }
            return Some(identity);
        }
        Err(IdentityError::File(error)) => findings.push(error.into_damage(identity::NAME)),
        Err(IdentityError::NotInitialised) => {
            findings.push(damage("the identity of a broker", "no file".into()));
        }
        Err(error) => findings.push(damage("the identity of a broker", error.to_string())),
    }
    None
}

fn look_at_checkpoints(disk: &dyn Disk, names: &[String], fold: Option<&Fold>, findings: &mut Findings) {
    if checkpoint::indexes(names).next().is_none() {
        let (expected, found) = ("the first state of the cluster".into(), "no file".into());
        findings.push(Damage { file: checkpoint::file_name(0), offset: 0, expected, found });
    }
    for index in checkpoint::indexes(names) {
        let file = checkpoint::file_name(index);
        match Checkpoint::load(disk, index) {
            Ok(None) => {}
            Ok(Some(checkpoint)) => {
                // An entry that cannot be read is already a finding of its segment.
                let logged = fold.and_then(|fold| fold.position(index).ok().flatten());
                let held = checkpoint.position();
                if let Some(logged) = logged.filter(|logged| *logged != held) {
                    let expected = format!("the state after the log's entry {logged:?}");
                    findings.push(Damage { file, offset: 0, expected, found: format!("after {held:?}") });
                }
            }
            Err(CheckpointError::File(error)) => findings.push(error.into_damage(&file)),
            Err(CheckpointError::NoPosition { .. }) => {
                let (expected, found) = (format!("a section that says: after entry {index}"), "none".into());
                findings.push(Damage { file, offset: 0, expected, found });
            }
        }
    }
}

fn look_at_vote(
    disk: &dyn Disk,
    names: &[String],
    incarnation: [u8; 16],
    findings: &mut Findings,
) -> Option<Record> {
    if !has(names, vote::NAME) {
        // The vote file is made before the first segment.
        if segments_of(names).next().is_some() {
            findings.push(vote::missing());
        }
        return None;
    }
    let region = disk.open(vote::NAME);
    match region.and_then(|region| VoteFile::inspect(&*region, incarnation)) {
        Ok((record, damages)) => {
            damages.into_iter().for_each(|damage| findings.push(damage));
            record
        }
        Err(source) => {
            findings.push(unreadable(vote::NAME, &source));
            None
        }
    }
}

/// Surveys all segments. The log may begin later than the first entry of the cluster, if there is a checkpoint of the
/// state at that time.
fn look_at_segments(disk: &dyn Disk, names: &[String], owner: Owner) -> Surveyed {
    let whole = look_after(Position::start(&owner.cluster), disk, names, owner);
    if whole.2.is_empty() {
        return whole;
    }
    let known = || Checkpoint::list(disk).ok()?.into_iter().find_map(|at| Checkpoint::load(disk, at).ok()?);
    let later = known().filter(|state| state.index > 0);
    let later = later.map(|state| look_after(state.position(), disk, names, owner));
    later.filter(|later| later.2.len() < whole.2.len()).unwrap_or(whole)
}

/// What the segments hold, the damages in the order of the files, and the number of further damages.
type Surveyed = (Survey, Vec<Used>, Vec<Damage>, u64);

/// Surveys all segments of a log that may begin after any entry up to `gone`.
fn look_after(gone: Position, disk: &dyn Disk, names: &[String], owner: Owner) -> Surveyed {
    let mut survey = Survey::new(owner, gone);
    let (mut used, mut obstacles) = (Vec::new(), Vec::new());
    for (name, id) in segments_of(names) {
        let known = obstacles.len();
        obstacles.extend(survey.expect_no_gap(id).err());
        obstacles.extend(survey.expect_finished().err());
        if obstacles.len() > known {
            survey.fold.lose_file();
        }
        match survey.add(disk, name, id) {
            Ok(found) => used.extend(found),
            Err(error) => {
                obstacles.push(damage_of(error, name));
                survey.fold.lose_file();
            }
        }
    }
    let (mut damages, more) = survey.fold.damages();
    damages.append(&mut obstacles);
    damages.sort_by(|a, b| (&a.file, a.offset).cmp(&(&b.file, b.offset)));
    (survey, used, damages, more)
}

/// Describes what is wrong with a segment that cannot be part of the log.
fn damage_of(error: OpenError, name: &str) -> Damage {
    let (offset, expected, found) = match error {
        OpenError::Damaged(damage) => return damage,
        OpenError::Io { source, .. } => return unreadable(name, &source),
        OpenError::WrongFormat { found, supported, .. } => {
            (entry::FORMAT_AT, format!("a segment of format {supported}"), format!("format {found}"))
        }
        OpenError::WrongCluster { .. } => (
            segment::CLUSTER_AT,
            "a segment of this cluster".into(),
            "one of another cluster: this directory was mixed with another one".into(),
        ),
        OpenError::WrongIncarnation { .. } => (
            segment::INCARNATION_AT,
            "a segment of this incarnation".into(),
            "one of another incarnation: this directory was mixed with another one".into(),
        ),
        error => (0, "a segment of this log".into(), error.to_string()),
    };
    Damage { file: name.into(), offset: offset as u64, expected, found }
}

fn unreadable(name: &str, source: &std::io::Error) -> Damage {
    let (expected, found) = ("bytes that can be read".into(), source.to_string());
    Damage { file: name.into(), offset: 0, expected, found }
}
