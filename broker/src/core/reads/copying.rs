//! Copying: sends a backup to a client, piece by piece.
//!
//! A backup has a checkpoint, and the log from the first entry that this state needs. Restored, the log gives every
//! later state. If the log still begins with the first entry of the cluster, the checkpoint is the genesis.
//!
//! The client asks for each piece, so it decides the speed. A broker that follows can answer: it first learns from the
//! leader how far the log is committed (`follower.rs`). Nothing is held back for a backup. If the log is trimmed
//! meanwhile, the client is told so, and begins again.
//!
//! Another thread reads what is sent, because most of it lies only on the disk. It reads one piece at a time for all
//! clients: so their questions wait, and not the answers, which are large.

use std::sync::Arc;

use bytes::Bytes;
use sequor_protocol::limits::ENTRY_BYTES_MAX;
use sequor_protocol::{CopyPiece, Lineage, LogPiece, Piece, Response, StatePiece};
use sequor_wal::{Disk, Extract, Index, ReadError};

use super::asked::Asked;
use super::{Found as Read, Question, Tries};
use crate::core::Halt;
use crate::core::applied::snapshot::Snapshot;
use crate::core::applied::state::Applied;
use crate::core::clients::Caller;
use crate::core::time::Time;

/// Time after which a broker forgets a checkpoint for which nobody asks any more. Microseconds.
const KEPT_US: u64 = 60_000_000;
/// Size of a piece. Bytes.
const PIECE_BYTES: usize = ENTRY_BYTES_MAX;
/// Entries in a piece. Count.
const PIECE_ENTRIES: u64 = 4096;

/// What a broker knows of the backups that it sends.
#[derive(Debug, Default)]
pub(super) struct Copying {
    /// The checkpoint that is being copied, and when it is forgotten.
    original: Option<(Snapshot, Time)>,
    order: Option<CopyJob>,
    /// Another thread reads a piece.
    is_reading: bool,
    /// The questions that wait for that.
    waiting: Vec<(Caller, CopyPiece)>,
}

/// A piece of a backup to read, for a thread that may wait for the disk. The driver then calls
/// [`Core::handle_copy_job`](crate::core::Core::handle_copy_job).
#[derive(Debug)]
pub struct CopyJob {
    caller: Caller,
    task: Task,
}

#[derive(Debug)]
enum Task {
    /// Reads the oldest checkpoint. The log of this broker begins with the entry `first`.
    State { disk: Arc<dyn Disk>, first: Index },
    /// Reads entries. The piece lacks only them.
    Log(Box<(Extract, LogPiece)>),
}

/// The result of an [`CopyJob`].
#[derive(Debug)]
pub struct CopyDone {
    caller: Caller,
    found: Found,
}

#[derive(Debug)]
enum Found {
    State(Option<Snapshot>),
    Log(Result<LogPiece, ReadError>),
}

impl CopyJob {
    /// Reads the piece. Blocks until the disk has answered.
    #[must_use]
    pub fn run(&self) -> CopyDone {
        let found = match &self.task {
            Task::State { disk, first } => Found::State(Snapshot::oldest(&**disk, *first).ok().flatten()),
            Task::Log(order) => {
                let (extract, piece) = &**order;
                Found::Log(extract.run().map(|(before, next, entries)| {
                    let (term, chain) = (before.term, before.chain);
                    LogPiece { next, term, chain, entries, ..piece.clone() }
                }))
            }
        };
        CopyDone { caller: self.caller, found }
    }
}

fn piece_of(image: &Snapshot, at: u64) -> StatePiece {
    let (content, needs) = (&image.content, image.before.index + 1);
    let begin = usize::try_from(at).unwrap_or(usize::MAX).min(content.len());
    let bytes = content.slice(begin..content.len().min(begin + PIECE_BYTES));
    StatePiece { index: image.index, needs, total: content.len() as u64, bytes }
}

impl Copying {
    /// Forgets a checkpoint for which nobody asks any more.
    pub(super) fn forget_old(&mut self, now: Time) {
        self.original.take_if(|(_, until)| *until < now);
    }

    /// The next piece to read for a backup.
    pub(super) fn next_job(&mut self) -> Option<CopyJob> {
        self.order.take()
    }

    /// Takes what was read. Returns the answer. Those who waited for it are among the `questions` again.
    ///
    /// # Errors
    /// If the log cannot be read. This broker must stop.
    pub(super) fn handle_job(
        &mut self,
        now: Time,
        CopyDone { caller, found }: CopyDone,
        questions: &mut Asked,
    ) -> Result<(Caller, Response), Halt> {
        self.is_reading = false;
        for (caller, asked) in std::mem::take(&mut self.waiting) {
            questions.push(caller, Question::Asked(asked.into()), Tries::default());
        }
        let response = match found {
            Found::State(image) => {
                let piece = image.as_ref().map(|image| piece_of(image, 0));
                self.original = image.map(|image| (image, now + KEPT_US));
                Response::Piece(Piece::State(piece.unwrap_or_default()))
            }
            Found::Log(piece) => Response::Piece(Piece::Log(piece?)),
        };
        Ok((caller, response))
    }

    /// A piece of a checkpoint or of the log. The first piece is that of the oldest checkpoint.
    pub(super) fn piece(
        &mut self,
        now: Time,
        applied: Applied<'_>,
        lineage: Lineage,
        caller: Caller,
        asked: CopyPiece,
    ) -> Read {
        let log = applied.log();
        let task = match asked {
            CopyPiece::State { index: Some(index), at } => {
                let original = self.original.as_mut().filter(|(original, _)| original.index == index);
                let piece = original.map(|(original, until)| {
                    *until = now + KEPT_US;
                    piece_of(original, at)
                });
                return Read::Answer(Response::Piece(Piece::State(piece.unwrap_or_default())));
            }
            CopyPiece::State { index: None, .. } => {
                Task::State { disk: log.disk(), first: log.first_index() }
            }
            CopyPiece::Log { from, until } => {
                let (first, last) = (log.first_index(), applied.state.index());
                let from = from.clamp(first, last + 1);
                let until = last.min(until).saturating_add(1).clamp(from, from + PIECE_ENTRIES);
                let extract = log.extract(from, until, PIECE_BYTES);
                let holds = applied.machine().end_in(lineage);
                let piece =
                    LogPiece { first, last, holds, next: from, term: 0, chain: 0, entries: Bytes::new() };
                Task::Log(Box::new((extract, piece)))
            }
        };
        match self.is_reading {
            true => self.waiting.push((caller, asked)),
            false => (self.is_reading, self.order) = (true, Some(CopyJob { caller, task })),
        }
        Read::Nothing
    }
}
