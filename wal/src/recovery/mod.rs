//! Recovery: opens the log after any crash, so that everything it shows can be trusted.
//!
//! 1. Recovery reads every segment whole, from the disk and not from the page cache, in ascending order of ids
//!    (`survey.rs`). It finds the blocks in each segment (`segment.rs`) and folds them into the visible log
//!    (`fold.rs`). The inspection (`inspection.rs`) does the same. If the caller has the table of an earlier state
//!    (`table.rs`), recovery only opens the segments in the table, and reads those behind them.
//! 2. The fold gives a verdict: all is well, or the tail is torn and will be cut, or durable bytes are
//!    damaged. In the last case recovery changes nothing and does not open the log.
//!    It does not open it either if the vote names a later segment than those that are there (`end.rs`).
//! 3. Recovery removes leftovers: spares that a crash left unfinished, and segments that hold only a torn
//!    first block. Segment ids have no gap from 1 on, so that a lost file is noticed. So recovery also
//!    removes all segments above a leftover, the highest id first. These can only be spares.
//! 4. After a kill, the bytes just read may exist only in the page cache. So recovery syncs the segment of
//!    the last block, and writes the vote again and syncs it. Only then does the caller see anything, and the
//!    caller takes all of it as durable.
//!
//! Recovery does not erase a torn tail. The next block goes to a new segment and hides the tail. Until then,
//! every start finds the tail again.

pub(crate) mod fold;
pub(crate) mod survey;
pub(crate) mod end;
pub(crate) mod truncated;
pub mod installation;

use std::collections::VecDeque;
use std::sync::Arc;

use end::check_end;
use crate::error::{OpenError, io_error};
use fold::Verdict;
use crate::format::segment;
use crate::log::spares::Spares;
use survey::{Owner, Survey, segments_of};
use crate::format::vote::{self, Record, VoteFile, Votes};
use crate::{Damage, Disk, Identity, Index, Log, Position, Settings, SyncError, Table, Vote, VoteState};

/// Recovery asks the disk for so many segments while it reads the first of them. Count.
const SEGMENTS_AHEAD: usize = 4;

/// A log that was opened.
#[derive(Debug)]
pub struct Opened {
    /// The log. All its entries are durable.
    pub log: Log,
    /// The vote, written again and durable if it is known.
    pub vote: VoteState,
    /// Highest commit index found. Not above the last index.
    pub commit: Index,
}

/// Opens the log of a data directory. Reads every segment once, and returns when all visible entries are
/// durable.
///
/// # Errors
/// Damage, files of another broker, or an error of the disk; see [`OpenError`]. Nothing was changed, unless a
/// write or a sync failed.
pub fn open(disk: Arc<dyn Disk>, identity: &Identity, settings: Settings) -> Result<Opened, OpenError> {
    open_after(Position::start(&identity.cluster), disk, identity, settings, |_, _| {})
}

/// Like [`open`], for a caller who has the state after the entry `gone`. Segments that hold only entries up
/// to `gone` may be missing, the lowest ids first. If there is no segment at all, the log begins after
/// `gone`.
///
/// Before each segment, recovery calls `tell` with the number of segments read so far and the number of all
/// segments. A large log takes minutes.
///
/// # Errors
/// As [`open`]. Also if the log holds another entry at that index, or ends before it.
pub fn open_after(
    gone: Position,
    disk: Arc<dyn Disk>,
    identity: &Identity,
    settings: Settings,
    tell: impl FnMut(u64, u64),
) -> Result<Opened, OpenError> {
    open_with(None, gone, disk, identity, settings, tell)
}

/// Like [`open_after`], for a caller who has the table of an earlier state of this log. Recovery then reads only the
/// segments behind those of the table. If the table does not fit, it reads everything.
///
/// # Errors
/// As [`open_after`].
pub fn open_with(
    table: Option<&Table>,
    gone: Position,
    disk: Arc<dyn Disk>,
    identity: &Identity,
    settings: Settings,
    tell: impl FnMut(u64, u64),
) -> Result<Opened, OpenError> {
    open_trusting(Trust::Whole, table, gone, disk, identity, settings, tell)
}

/// What the caller expects of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Its newest part must be there.
    Whole,
    /// Its newest part is lost, and the vote with it.
    TruncatedLog,
}

pub(crate) fn open_trusting(
    trust: Trust,
    table: Option<&Table>,
    gone: Position,
    disk: Arc<dyn Disk>,
    identity: &Identity,
    settings: Settings,
    mut tell: impl FnMut(u64, u64),
) -> Result<Opened, OpenError> {
    let incarnation = identity.incarnation.ok_or(OpenError::NoIncarnation { broker: identity.broker })?;
    if let Some(why) = settings.contradiction() {
        return Err(OpenError::Settings { why });
    }
    let names = disk.list().map_err(|source| io_error("list", "the data directory", source))?;
    let in_use = if trust == Trust::Whole { check_end(&*disk, &names, incarnation)? } else { 0 };
    let owner = Owner { cluster: identity.cluster, incarnation };
    let known = table.and_then(|table| table.open(owner, gone, &*disk, &names).ok());
    // If the table does not fit, or something is wrong behind it, only a look at everything can tell what it is.
    let mut read = |survey| read_all(survey, &*disk, &names, &mut tell);
    let (mut survey, verdict) = match known.map(&mut read) {
        Some(Ok(read)) => read,
        Some(Err(_)) | None => read(Survey::new(owner, gone))?,
    };
    survey.expect_header(in_use)?;
    let vote = find_vote(&*disk, &names, incarnation, survey.fold.latest)?;

    // From here on, recovery changes the disk. It first writes the vote again. The vote must not name a leftover as the
    // newest segment when recovery removes it.
    let newest = survey.fold.active.as_ref().map_or(0, |active| active.header.segment);
    let (vote, state) = match vote {
        Ok((mut file, vote)) => {
            let record = Record { vote, newest };
            if !crate::bugs::is_planted("trust-unsynced") {
                rewrite(&mut file, record)?;
            }
            (Some((file, record)), VoteState::Known(vote))
        }
        Err(damage) => (None, VoteState::Damaged(damage)),
    };
    if !names.iter().any(|name| name == vote::NAME) && vote.is_none() {
        vote::keep_missing(&*disk).map_err(|source| SyncError::new("create", vote::NAME, source))?;
    }
    let next_segment = remove_leftovers(&*disk, &survey, &verdict, &settings, gone)?;
    let spares = survey.spares(next_segment);
    let used = survey.fold.active.as_ref().map(|active| &active.region);
    let unsynced = used.into_iter().chain(spares.iter().map(|spare| &spare.region));
    for region in unsynced.filter(|_| !crate::bugs::is_planted("trust-unsynced")) {
        region.sync().map_err(|source| SyncError::new("sync", region.name(), source))?;
    }

    let commit = survey.fold.commit.max(gone.index);
    survey.fold.commit = commit;
    let spares = Spares::new(disk, (identity.cluster, incarnation), spares, next_segment);
    let log = Log::new(settings, incarnation, survey.fold, verdict.cut_pending, spares, Votes::new(vote));
    Ok(Opened { log, vote: state, commit })
}

/// Step 3 of the file's header. Returns the id of the next segment.
fn remove_leftovers(
    disk: &dyn Disk,
    survey: &Survey,
    verdict: &Verdict,
    settings: &Settings,
    gone: Position,
) -> Result<u64, SyncError> {
    let next_segment = survey.first_leftover(&verdict.remove, settings).unwrap_or(survey.next_segment);
    // The first segment of a log always begins with the first entry of the cluster.
    let next_segment = next_segment.max(if gone.index > 0 { 2 } else { 1 });
    for segment in (next_segment..survey.next_segment).rev() {
        let name = segment::file_name(segment);
        disk.remove(&name).map_err(|source| SyncError::new("remove", &name, source))?;
    }
    Ok(next_segment)
}

/// Reads all segments that the survey does not know yet.
fn read_all(
    mut survey: Survey,
    disk: &dyn Disk,
    names: &[String],
    tell: &mut impl FnMut(u64, u64),
) -> Result<(Survey, Verdict), OpenError> {
    let first = survey.next_segment;
    let unread = || segments_of(names).filter(|(_, segment)| *segment >= first);
    let all = unread().count() as u64;
    let mut ahead = VecDeque::with_capacity(SEGMENTS_AHEAD);
    let mut rest = unread().peekable();
    for read in 0..all {
        tell(read, all);
        // A disk gives more if several reads wait for it.
        while let Some((name, segment)) = rest.next_if(|_| ahead.len() < SEGMENTS_AHEAD) {
            let region = disk.open(name).map_err(|source| io_error("open", name, source))?;
            region.expect(0, region.bytes());
            ahead.push_back((segment, region));
        }
        let (segment, region) = ahead.pop_front().expect("as many segments as were counted");
        survey.expect_no_gap(segment)?;
        survey.expect_finished()?;
        survey.add_open(region, segment)?;
    }
    let verdict = survey.fold.verdict()?;
    survey.fold.check_start()?;
    Ok((survey, verdict))
}

/// Finds the vote, or makes the vote file if the directory is new. `latest` is the last entry of the highest
/// term: the vote must not be older than that term.
fn find_vote(
    disk: &dyn Disk,
    names: &[String],
    incarnation: [u8; 16],
    latest: Position,
) -> Result<Result<(VoteFile, Vote), Damage>, OpenError> {
    if !names.iter().any(|name| name == vote::NAME) {
        // The vote file is made before the first segment. So if there are segments, a missing vote file is a
        // loss.
        if segments_of(names).next().is_some() {
            return Ok(Err(vote::missing()));
        }
        let made = VoteFile::create(disk, incarnation, Record::default());
        made.map_err(|source| SyncError::new("create", vote::NAME, source))?;
    }
    let region = disk.open(vote::NAME).map_err(|source| io_error("open", vote::NAME, source))?;
    let found = VoteFile::load(region, incarnation).map_err(|source| io_error("read", vote::NAME, source))?;
    Ok(found.and_then(|(file, Record { vote, .. })| vote::check_age(vote, latest).map(|()| (file, vote))))
}

/// Writes the vote as the next two generations, each synced. All four copies are then good and durable.
fn rewrite(file: &mut VoteFile, record: Record) -> Result<(), SyncError> {
    for _ in 0..2 {
        let update = file.update(record);
        update.write().map_err(|source| SyncError::new("write", vote::NAME, source))?;
        update.sync().map_err(|source| SyncError::new("sync", vote::NAME, source))?;
    }
    Ok(())
}
