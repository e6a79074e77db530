//! Questions: a client asks, and the broker answers from what it has applied, as soon as `waiting.rs` allows it.

use sequor_client::protocol::batch::Batch;
use sequor_client::protocol::{
    End, GetEnd, Lineage, Moment, Offset, Refusal, Request, Response, Revision, Subscribe,
};
use sequor_state::cluster::access::{Need, needs_to_answer};
use sequor_state::effect::Effect;
use sequor_state::ops::{self, View};
use sequor_wal::{Index, Wait};

use super::cold::{Aside, Tries};
use super::readers::Source;
use super::subscription::Subscription;
use super::time_search::Search;
use super::watcher::Watcher;
use super::{Found, Reads};
use crate::core::Halt;
use crate::core::applied::positions::BYTES_PER_MARK;
use crate::core::applied::state::Applied;
use crate::core::leader::waiting::Caller;
use crate::core::time::Time;

/// A request that changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// An operation that only reads.
    Asked(Request),
    /// Where the records begin that were written at or after a moment.
    Search(Search),
    /// Whether the records of a batch are already written under its numbers, in batches with other borders.
    Regrouped(Batch),
}

/// Entries that a walk through the log has read ahead. Count.
const READ_AHEAD: Index = 64;

impl From<Request> for Question {
    fn from(request: Request) -> Self {
        match request {
            Request::GetEnd(GetEnd { at: Moment::Time(time_ms) }) => Self::Search(Search::new(time_ms)),
            other => Self::Asked(other),
        }
    }
}

impl Question {
    /// The name of the operation.
    pub(in crate::core) fn name(&self) -> &'static str {
        match self {
            Self::Asked(request) => request.name(),
            Self::Search(_) => "GetEnd",
            Self::Regrouped(_) => "Append",
        }
    }

    /// What the question touches.
    pub(in crate::core) fn needs(&self) -> Vec<Need> {
        match self {
            Self::Asked(request) => needs_to_answer(request),
            Self::Search(_) => vec![Need::READ_LOG],
            Self::Regrouped(batch) => vec![Need::Append(batch.producer())],
        }
    }

    /// Whether any broker can answer it. Only the leader serves subscriptions and watches.
    pub(in crate::core) fn is_for_any_broker(&self) -> bool {
        match self {
            Self::Asked(request) => !matches!(request, Request::Subscribe(_) | Request::Watch(_)),
            Self::Search(_) => true,
            Self::Regrouped(_) => false,
        }
    }
}

impl Reads {
    /// Answers a question. A granted subscription or watch begins here. `None` if something has to come from the disk
    /// first: the answer comes later then.
    ///
    /// # Errors
    /// Why this broker must stop.
    pub(in crate::core) fn answer(
        &mut self,
        (now, log_time_ms): (Time, u64),
        applied: Applied<'_>,
        (caller, mut question, tries): (Caller, Question, Tries),
    ) -> Result<Option<Response>, Halt> {
        let (wait, mut tries) = (tries.wait(), tries.more());
        let found = match &mut question {
            Question::Asked(Request::GetEnd(GetEnd { at: Moment::Offset(offset) })) => {
                applied.end_at(*offset, self.lineage, wait)?
            }
            Question::Asked(Request::CopyPiece(asked)) => self.copy_piece(now, applied, caller, *asked),
            Question::Asked(request) => self.look_up(log_time_ms, applied, caller, request, wait)?,
            Question::Search(search) => {
                let before = search.clone();
                let found = search.go_on(applied, self.lineage, wait)?;
                tries = if *search == before { tries } else { Tries::default() };
                found
            }
            Question::Regrouped(batch) => Found::Answer(applied.compare(batch)?),
        };
        Ok(match found {
            Found::Answer(response) => Some(response),
            Found::Nothing => None,
            Found::Lacks(fetches) => {
                self.cold.set_aside(Aside::Question(caller, question.into(), tries), fetches);
                None
            }
        })
    }

    /// Answers from the state alone.
    fn look_up(
        &mut self,
        log_time_ms: u64,
        applied: Applied<'_>,
        caller: Caller,
        request: &Request,
        wait: Wait,
    ) -> Result<Found, Halt> {
        let values = applied.values(wait);
        let view = View { state: applied.machine(), lineage: self.lineage, log_time_ms, values: &values };
        let answer = ops::answer(request, view);
        let lacking = values.into_lacking()?;
        if !lacking.is_empty() {
            return Ok(Found::Lacks(lacking));
        }
        let source = match request {
            Request::Subscribe(Subscribe { from, filter }) => {
                Some(Source::Log(Subscription::filtered(*from, filter.clone())))
            }
            Request::Watch(watch) => {
                Some(Source::Keys(Watcher::new(watch.clone(), applied.machine()).into()))
            }
            _ => None,
        };
        if let Some(source) = source.filter(|_| answer.is_ok()) {
            self.readers.add(caller, source);
        }
        Ok(Found::Answer(answer.unwrap_or_else(Response::Refused)))
    }
}

impl Applied<'_> {
    /// The end of the log when the record at `offset` was written. Its transaction counts for the revision.
    pub(super) fn end_at(self, offset: Offset, lineage: Lineage, wait: Wait) -> Result<Found, Halt> {
        let (first, end) = (self.machine().first(), self.machine().end());
        if offset > end || offset < first {
            return Ok(Found::Answer(Response::Refused(Refusal::OffsetOutOfRange {
                asked: offset,
                first,
                end,
            })));
        }
        let is = |revision| Ok(Found::Answer(Response::End(End { first, end: offset, revision, lineage })));
        if offset == end {
            return is(self.machine().kv().revision());
        }
        let (positions, revisions) = (self.state.positions(), self.state.revisions());
        let near = positions.at_or_before(offset.0).max(self.log().first_index());
        // Without a mark, the revision before `near` is not known until the next change says it.
        let mark = revisions.mark_before(near);
        let begins = self.log().first_index() == 1;
        let (mut revision, mut index) = match mark {
            Some((first, index)) => (Some(Revision(first - 1)), index),
            None => (begins.then_some(Revision(1)), near),
        };
        let last = self.state.index();
        let (begin, mut walked, mut is_behind) = (index, 0, false);
        while index <= last {
            if wait == Wait::Never
                && let Some(first) = self.lacks(index)
            {
                let next = (index + 1..=last.min(index + READ_AHEAD)).filter_map(|index| self.lacks(index));
                return Ok(Found::Lacks([first].into_iter().chain(next).collect()));
            }
            let (bytes, effects) = self.effects_at(index)?;
            // The stretch that belongs to a mark begins behind it.
            walked += if index == begin { 0 } else { bytes };
            for effect in effects {
                let effect = effect?;
                if let Some(change) = effect.change_of_keys() {
                    if is_behind {
                        return is(change.at);
                    }
                    revision = Some(change.at.plus(1));
                }
                if let Effect::Append(done) = &effect
                    && done.stamp.offset.plus(done.op.batch.count().into()) > offset
                {
                    match revision {
                        Some(revision) => return is(revision),
                        None => is_behind = true,
                    }
                }
            }
            // Past the stretch that belongs to a mark, the entries up to the next mark hold no revisions. So the walk
            // can skip them.
            index += 1;
            if walked > BYTES_PER_MARK {
                match is_behind {
                    true => index = revisions.first_entry_from(index).unwrap_or(last + 1),
                    false => index = near.max(index),
                }
            }
        }
        is(self.machine().kv().revision())
    }
}
