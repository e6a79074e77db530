//! Checks every answer of a broker against the log.
//!
//! For each request, this notes how long the log was when the request arrived, and how long it was at the
//! answer. At the end, this folds the log again into a state. At some point between these two places, the
//! state must give exactly this answer. So a new operation needs no code here.
//!
//! The state machine used here is that of the brokers, so this check cannot find a bug in the state machine
//! itself. For that, `broker/tests/machine/models.rs` compares the operations with a plain model.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;

use bytes::Bytes;
use sequor_protocol::{Class, Context, Lineage, Reads, Refusal, Request, RequestId, Response, Token};
use sequor_state::cluster::access::{Asker, meant_by};
use sequor_state::effect::{Commit, Effect, Effects};
use sequor_state::machine::{Machine, Operation, Verdict};
use sequor_state::ops::{self, View, Write};

use crate::core::{Question, Task};
use sequor_wal::Index;

use super::judge::{Violation, violated};
use crate::core::Reply;
use crate::core::{Caller, StreamId};

/// The state is written as a checkpoint and read back after this many entries.
const CHECKPOINT_EVERY: Index = 64;

/// The requests and their answers. See the file's header.
#[derive(Debug, Default)]
pub(in crate::sim) struct Answers {
    open: BTreeMap<(StreamId, RequestId), Asked>,
    given: Vec<Given>,
    /// An answer, other than a refusal, to a request that nobody can fulfil.
    wrong: Option<String>,
}

/// How long the log was when a request reached a broker. Indexes.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct Since {
    /// The last entry that this broker had applied.
    pub(in crate::sim) applied: Index,
    /// The last entry that any broker knew to be committed. No answer may be older.
    pub(in crate::sim) committed: Index,
}

#[derive(Debug)]
struct Asked {
    request: Request,
    tokens: Vec<Token>,
    since: Since,
}

#[derive(Debug)]
struct Given {
    request: Task,
    tokens: Vec<Token>,
    response: Response,
    since: Since,
    /// The last entry that the answering broker knew to be committed.
    until: Index,
    /// Log time at the answer. The state forgets old versions of keys as time passes, also before the next entry.
    log_time_ms: u64,
}

impl Answers {
    /// Notes that a request reaches a broker.
    pub(in crate::sim) fn ask(&mut self, caller: Caller, context: &Context, request: &Request, mut since: Since) {
        if context.reads == Reads::Stale {
            // What the client was told before shows whether the answer is new enough for its session.
            since.committed = 0;
        }
        // All clients of a simulation are administrators.
        let request = meant_by(&Asker::administrator(), request.clone());
        let asked = Asked { request, tokens: context.tokens.clone(), since };
        let key = (caller.stream, caller.id);
        if self.open.insert(key, asked).is_some() {
            // No client library uses one number for two open requests. Nobody could tell which of them is
            // answered.
            self.open.remove(&key);
        }
    }

    /// Notes a broker's answer at this log time. The broker knows the entries up to `until` to be committed.
    pub(in crate::sim) fn give(&mut self, reply: &Reply, until: Index, log_time_ms: u64) {
        if !reply.response.is_final() {
            return;
        }
        let Some(Asked { request, tokens, since }) =
            self.open.remove(&(reply.caller.stream, reply.caller.id))
        else {
            return;
        };
        let response = reply.response.clone();
        match request.check().and_then(|()| Task::read(request)) {
            Ok(request) if is_of_the_state(&response) => {
                self.given.push(Given { request, tokens, response, since, until, log_time_ms });
            }
            Err(why) if !matches!(response, Response::Refused(_)) => {
                self.wrong = Some(format!("what has to be refused ({why}) was answered {response:?}"));
            }
            _ => {}
        }
    }

    /// Folds a log, with checkpoints on the way. The log is given as the data of its entries from index 1 on.
    /// Returns the final state.
    ///
    /// # Errors
    /// The first answer that the log does not give, or an entry that cannot be folded.
    pub(in crate::sim) fn judge(
        mut self,
        mut state: Machine,
        lineage: Lineage,
        log: impl Iterator<Item = Result<Bytes, Violation>>,
    ) -> Result<Machine, Violation> {
        if let Some(wrong) = self.wrong {
            return violated(wrong);
        }
        self.given.sort_by_key(|given| given.since.applied);
        let mut later = VecDeque::from(self.given);
        let (mut open, mut entries) = (Vec::new(), Vec::new());
        for (index, data) in (0..).zip(std::iter::once(Ok(Bytes::new())).chain(log)) {
            entries.push(data?);
            fold(&mut state, lineage, &entries, &mut open)?;
            while later.front().is_some_and(|given| given.since.applied <= index) {
                open.extend(later.pop_front());
            }
            open.retain(|given| !given.is_given_at(index, view_of(&state, lineage, &entries)));
            let is_given_later = |given: &Given| {
                let mut aged = state.clone();
                aged.begin(index + 1, given.log_time_ms)
                    && given.is_given_at(index, view_of(&aged, lineage, &entries))
            };
            open.retain(|given| given.until > index || !is_given_later(given));
            if let Some(given) = open.iter().find(|given| given.until <= index) {
                return violated(given.complaint());
            }
        }
        open.iter().chain(&later).next().map_or(Ok(state), |given| violated(given.complaint()))
    }
}

fn view_of<'a>(state: &'a Machine, lineage: Lineage, entries: &'a Vec<Bytes>) -> View<'a> {
    View { state, lineage, log_time_ms: state.log_time_ms(), values: entries }
}

/// Folds the last entry. Removes from the open answers all that the state gives on the way.
fn fold(
    state: &mut Machine,
    lineage: Lineage,
    entries: &Vec<Bytes>,
    open: &mut Vec<Given>,
) -> Result<(), Violation> {
    let index = entries.len() as Index - 1;
    let Some(data) = entries.last().filter(|data| !data.is_empty()) else { return Ok(()) };
    let wrong = |what: &dyn Display| Violation(format!("entry {index} cannot be folded again: {what}"));
    let effects = Effects::open(data.clone()).map_err(|error| wrong(&error))?;
    if !state.begin(index, effects.envelope.log_time_ms) {
        return Err(wrong(&"its time is before that of the entry before"));
    }
    for (at, effect) in effects.enumerate() {
        let effect = effect.map_err(|error| wrong(&error))?;
        let view = view_of(state, lineage, entries);
        if at > 0 {
            open.retain(|given| !given.is_given_within(index, view));
        }
        if let Effect::Commit(commit) = &effect {
            open.retain(|given| !given.is_done_by(index, &commit.op, view));
        }
        let response = state.apply(&effect).map_err(|error| wrong(&error))?;
        let operation = effect.operation();
        open.retain(|given| !given.is_written_by(index, &operation, &response));
    }
    if index.is_multiple_of(CHECKPOINT_EVERY) {
        let sections = state.encode();
        let sections = sections.iter().map(|section| (section.id, section.content()));
        *state = Machine::decode(sections).map_err(|error| wrong(&error))?;
    }
    Ok(())
}

/// Whether an answer depends on the state. Other answers depend only on the broker, or on the way to it.
fn is_of_the_state(response: &Response) -> bool {
    match response {
        Response::Status(_) | Response::LeaderChanged(_) | Response::MembersChanged(_) => false,
        // These also depend on the broker's clock: they have a lease's remaining TTL, and a group's waiting time.
        Response::Leases(_) | Response::Groups(_) => false,
        Response::Refused(
            Refusal::Internal { .. }
            | Refusal::DeadlinePassed { .. }
            | Refusal::OtherLineage { .. }
            | Refusal::Unsupported { .. },
        ) => false,
        Response::Refused(refusal) => refusal.class() == Class::Final,
        _ => true,
    }
}

impl Given {
    /// Whether the state after the entry at `index` gives this answer.
    fn is_given_at(&self, index: Index, view: View<'_>) -> bool {
        index <= self.until && self.is_given(view, index >= self.since.committed)
    }

    /// Whether the state during that entry gives this answer.
    fn is_given_within(&self, index: Index, view: View<'_>) -> bool {
        index <= self.until && self.is_given(view, index > self.since.committed)
    }

    fn is_given(&self, view: View<'_>, is_recent: bool) -> bool {
        match &self.request {
            Task::Ask(Question::Asked(request)) => {
                is_recent && ops::answer(request, view).unwrap_or_else(Response::Refused) == self.response
            }
            // The broker asks itself these.
            Task::Ask(_) => false,
            Task::Change(operation) => {
                let verdict = operation.decide(view.state, view.values);
                (is_recent || ops::is_lasting(operation, &verdict)) && self.is_said_by(view.state, verdict)
            }
        }
    }

    /// Whether this is the answer to a client whose tokens do not match the guards.
    fn is_kept_out(&self, state: &Machine, effects: &[Effect]) -> bool {
        let refusal = state.check_tokens(effects, &self.tokens).err();
        refusal.is_some_and(|refusal| Response::Refused(refusal) == self.response)
    }

    fn is_said_by(&self, state: &Machine, verdict: Verdict) -> bool {
        match verdict {
            Verdict::Write(effect) => self.is_kept_out(state, &[effect]),
            Verdict::Commit(effects, _) => self.is_kept_out(state, &effects),
            Verdict::Known(response) => response == self.response,
            Verdict::Refuse(refusal) => Response::Refused(refusal) == self.response,
            // The records were compared one by one. The history knows what each of them contains.
            Verdict::Regrouped(batch) => match &self.response {
                Response::Refused(Refusal::AlreadyCommitted { .. }) => state.has_trimmed(&batch),
                Response::Appended(_) | Response::Refused(Refusal::SequenceReused { .. }) => true,
                _ => false,
            },
        }
    }

    /// Whether this answer is about an effect of the entry at `index`.
    fn is_written_by(&self, index: Index, operation: &Operation, response: &Response) -> bool {
        (self.since.committed + 1..=self.until).contains(&index)
            && *response == self.response
            && match (&self.request, operation) {
                (Task::Change(Operation::Revoke(asked)), Operation::EndSession(end)) => {
                    end.revoked && end.session == asked.session
                }
                (Task::Change(asked), operation) => asked == operation,
                _ => false,
            }
    }

    /// Whether this answer is about the transaction that the entry at `index` will apply to this state.
    fn is_done_by(&self, index: Index, commit: &Commit, view: View<'_>) -> bool {
        let Task::Change(operation @ Operation::Transact(transaction)) = &self.request else { return false };
        let asked = &transaction.asked;
        (self.since.committed + 1..=self.until).contains(&index)
            && (asked.producer, asked.first, asked.once) == (commit.producer, commit.first, commit.once)
            && matches!(operation.decide(view.state, view.values), Verdict::Commit(_, response) if response == self.response)
    }

    fn complaint(&self) -> String {
        let Self { request, response, since: Since { committed, .. }, until, .. } = self;
        let request = match request {
            // The whole content would hide what the entry is.
            Task::Change(Operation::Append(Write { batch, .. })) => {
                let (producer, epoch, first) = (batch.producer(), batch.epoch(), batch.first_sequence());
                format!("{} records of producer {producer}, epoch {epoch}, from {first} on", batch.count())
            }
            Task::Change(Operation::Transact(transaction)) => format!("{:?}", transaction.asked),
            Task::Change(operation) => format!("{operation:?}"),
            Task::Ask(question) => format!("{question:?}"),
        };
        format!("NOT THE LOG'S ANSWER: {request}: {response:?}; no entry from {committed} to {until} says so")
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::batch::{Batch, BatchBuilder};
    use sequor_protocol::{End, Epoch, GetEnd, Instance, Offset, Open, ProducerId, Revision, Sequence};

    use crate::sim::brokers::machine::LINEAGE;
    use crate::sim::world::genesis;
    use super::*;
    use sequor_state::effect::{self, Envelope};

    fn open(instance: u8) -> Open {
        Open { name: "a".into(), instance: Instance([instance; 16]), expected_epoch: Epoch(0) }
    }

    /// A log in which a client opens a name and then writes one record. Also returns both answers.
    fn log() -> ([Bytes; 2], [Response; 2]) {
        let mut builder = BatchBuilder::new();
        builder.push_value(None, b"x", 0).unwrap();
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
        let mut state = Machine::new(&genesis(1));
        let write = Operation::Append(Write { batch, settled: Sequence(0) });
        let entries = [Operation::Open(open(1)), write].map(|operation| {
            let Verdict::Write(effect) = state.decide(&operation) else { panic!("it can be done") };
            let envelope = Envelope { level: 1, log_time_ms: 1, wall_ms: 1 };
            (effect::encode(envelope, std::slice::from_ref(&effect)), state.absorb(&effect))
        });
        (entries.clone().map(|(data, _)| data), entries.map(|(_, response)| response))
    }

    /// Whether the log gives this answer. When the request came, `committed` entries were committed; at the
    /// answer, all were.
    fn is_given(request: impl Into<Request>, response: &Response, committed: Index) -> bool {
        let mut answers = Answers::default();
        let caller = Caller::default();
        answers.ask(caller, &Context::default(), &request.into(), Since { applied: committed, committed });
        answers.give(&Reply { caller, response: response.clone() }, 2, 1);
        answers.judge(Machine::new(&genesis(1)), LINEAGE, log().0.into_iter().map(Ok)).is_ok()
    }

    #[test]
    fn an_answer_has_to_be_that_of_the_log() {
        let [opened, _] = log().1;
        assert!(is_given(open(1), &opened, 0), "it was written");
        assert!(!is_given(open(2), &opened, 0), "by somebody else");
        let fenced =
            |by| Response::Refused(Refusal::Fenced { by: Epoch(by), at: Offset(0), next: Sequence(0) });
        assert!(is_given(open(2), &fenced(1), 0));
        assert!(!is_given(open(2), &fenced(2), 0), "that epoch was never given");
    }

    #[test]
    fn an_answer_has_to_fit_its_time() {
        let end = |end| {
            Response::End(End { first: Offset(0), end: Offset(end), revision: Revision(1), lineage: LINEAGE })
        };
        assert!(is_given(GetEnd::now(), &end(0), 1) && is_given(GetEnd::now(), &end(1), 1));
        assert!(!is_given(GetEnd::now(), &end(0), 2), "the record was committed before it was asked");
        assert!(!is_given(GetEnd::now(), &end(2), 0), "nobody has written that");
    }
}
