//! Admission: the leader turns the queued requests into a log entry.
//!
//! In each pass the leader decides all queued requests, in their order. It decides them against a *draft*, which is a
//! copy of the head state (`head.rs`). All their writes become **one** entry, or several if one would be too large. The
//! draft becomes the new head state only if raft takes the entry, at the index and term that the leader expected.
//! Otherwise the leader drops the draft, and nothing has changed. Drafts are cheap: a copy of the state is O(1).
//!
//! A leader that steps down drops its head state (`notice_leadership` in `replies.rs`). A new one decides nothing until
//! it has applied an entry of its own term, and so all earlier ones (`Replica::may_decide`).

use std::collections::VecDeque;

use bytes::Bytes;
use sequor_client::protocol::limits::ENTRY_BYTES_MAX;
use sequor_client::protocol::{
    Acks, Context, Feature, MemberChange, ProducerId, Refusal, Report, Request, Response, Token,
};
use sequor_state::cluster::access::{Asker, meant_by};
use sequor_state::effect::{self, ENVELOPE_BYTES, Envelope};
use sequor_state::machine::Machine;
use sequor_state::ops::{Effect, Operation, RaiseLevel, Verdict, is_lasting};

use super::head::{Head, Leader};
use super::queue::{Arrived, Task};
use super::waiting::Answer;
use crate::core::applied::state::Applied;
use crate::core::reads::{Aside, Question, Tries};
use crate::core::time::Time;
use crate::core::{Caller, Core, EFFORT_PER_WRITE, Halt, StreamId};

/// Maximum number of sessions that one entry ends. The next pass ends the others. Count.
const EXPIRIES_PER_ENTRY_MAX: usize = 1024;

/// The decisions that go into one entry.
pub(in crate::core) struct Draft {
    pub(in crate::core) machine: Machine,
    effects: Vec<Effect>,
    pub(in crate::core) bytes: usize,
    /// Values that the entry writes to keys, each with its position in the entry's data, ascending.
    values: Vec<(usize, Bytes)>,
    pub(in crate::core) answers: Vec<(Caller, Answer)>,
    /// Early answers. They leave as soon as this broker's own disk has the entry.
    early: Vec<(Caller, Response)>,
}

impl Draft {
    /// Adds an effect to the entry and applies it to the draft. Returns the answer for the client.
    pub(in crate::core) fn write(&mut self, mut effect: Effect) -> Response {
        self.bytes += effect.bytes();
        effect.ends_at(self.bytes);
        if let Effect::Commit(done) = &effect
            && !done.op.values.is_empty()
        {
            self.values.push((done.op.values_at, done.op.values.clone()));
        }
        let response = self.machine.absorb(&effect);
        self.effects.push(effect);
        response
    }

    /// Adds an operation that no client has asked for, if the state allows it.
    pub(in crate::core) fn do_it(&mut self, operation: &Operation) {
        if let Verdict::Write(effect) = self.machine.decide(operation) {
            self.write(effect);
        }
    }
}

impl Core {
    /// Checks a request of a client and queues it for the next pass. The core refuses a malformed request at once. It
    /// also answers a read at once, if the client accepts the current state of this broker.
    pub fn handle_request(&mut self, now: Time, caller: Caller, context: &Context, request: Request) {
        let request = meant_by(self.clients.who(caller.client), request);
        if matches!(request, Request::GetStatus(_)) {
            let (status, hashes, health) = (self.status(), self.state.hashes().to_vec(), self.health());
            let report = Report { status, hashes, health, activity: self.activity(now) };
            return self.reply(caller, Response::Status(Box::new(report)));
        }
        *if request.changes() { &mut self.requests.writes } else { &mut self.requests.reads } += 1;
        let until = now + u64::from(context.deadline_ms) * 1000;
        let early = matches!(&request, Request::Append(append) if append.acks == Acks::Leader);
        let name = request.name();
        let queued = context
            .check()
            .and_then(|()| self.check_seen(context))
            .and_then(|()| request.check())
            .and_then(|()| Task::read(request))
            .and_then(|task| match task {
                Task::Ask(question) if self.knows_enough(context, &question) => {
                    self.reads.ask(caller, question);
                    Ok(())
                }
                task => {
                    let (reads, tokens, tries) = (context.reads, context.tokens.clone(), Tries::default());
                    self.queue.push(Arrived { caller, until, reads, tokens, tries, early, name, task })
                }
            });
        if let Err(refusal) = queued {
            self.reply(caller, Response::Refused(refusal));
        }
    }

    /// Refuses a session that has seen another history, or more of the log than this leader has. A leader that may
    /// decide has every committed entry in its head state. It can lack one only if it was deposed and does not know it
    /// yet.
    fn check_seen(&self, context: &Context) -> Result<(), Refusal> {
        let lineage = self.settings.lineage;
        match (context.seen, self.head()) {
            (Some(seen), _) if seen.lineage != lineage => {
                Err(Refusal::OtherLineage { expected: seen.lineage, found: lineage })
            }
            (Some(seen), Some(head)) if seen.end > head.machine.end() => Err(Refusal::Behind),
            _ => Ok(()),
        }
    }

    /// Decides all queued requests.
    pub(in crate::core) fn admit(&mut self, now: Time, has_room: &dyn Fn(StreamId) -> bool) {
        self.notice_leadership(now);
        let Some(leading) = &mut self.leading else { return self.follow(now) };
        if sequor_wal::bugs::is_planted("overlay-dropped-at-commit") {
            leading.head.take_if(|head| head.index <= self.replica.commit());
        }
        if self.replica.may_decide() && leading.head.is_none() {
            self.replica.bound_grace(now, self.state.machine());
            leading.head = Some(Head {
                index: self.state.index(),
                machine: self.state.machine().clone(),
                keys: VecDeque::new(),
            });
        }
        if leading.head.is_none()
            && let Some(refusal) = self.replica.shortage().filter(|_| self.replica.is_stalled())
        {
            // The reserve of disk space is used up. This leader cannot write even the entry that begins its term, and
            // that may last long. So it refuses the requests instead of letting them wait.
            while let Some(arrived) = self.queue.pop() {
                self.reply(arrived.caller, Response::Refused(refusal.clone()));
            }
        }
        self.queue.resume_those(has_room);
        while self.queue.next_entry_bytes().is_some() && self.replica.may_propose() && !self.is_tired() {
            let Some(head) = self.head() else { return };
            let draft = self.draft(now, head.machine.clone(), has_room);
            self.submit(draft);
        }
        if self.queue.next_entry_bytes().is_none() && self.replica.may_propose() {
            self.do_its_own(now);
        }
    }

    /// Proposes what no client asks for: the end of expired sessions, a new feature level, old values written again,
    /// and trims. The leader waits until its queue is empty, so that a keep-alive that has already arrived still
    /// counts.
    fn do_its_own(&mut self, now: Time) {
        self.settle_members(now);
        let retention = self.next_retention(now);
        let Some(head) = self.head() else { return };
        let (due, level) = (self.sessions_due(now, head), self.next_level(head));
        if due.is_empty() && level.is_none() && retention.is_empty() {
            return;
        }
        let mut draft = self.draft(now, head.machine.clone(), &|_| true);
        for session in due {
            let operation = Operation::EndSession(draft.machine.end_of(session, false));
            if draft.bytes + operation.bytes_max() > ENTRY_BYTES_MAX {
                break;
            }
            draft.do_it(&operation);
        }
        level.iter().for_each(|operation| draft.do_it(operation));
        for operation in retention {
            if draft.bytes + operation.bytes_max() <= ENTRY_BYTES_MAX {
                draft.do_it(&operation);
            }
        }
        self.submit(draft);
    }

    /// What the leader writes for retention in this pass, if it is time for something.
    fn next_retention(&mut self, now: Time) -> Vec<Operation> {
        let Some(Leader { head: Some(Head { machine, .. }), .. }) = &self.leading else { return Vec::new() };
        let applied = Applied { state: &self.state, replica: &self.replica, effort: &self.effort };
        let mut due = self.retention.next_chores(now, applied, machine, self.settings.keep, &mut self.reads);
        match self.retention.next_slice(now, applied, machine, &mut self.reads) {
            Ok(slice) => due.extend(slice),
            Err(error) => self.halt(Halt::Log(error)),
        }
        due
    }

    /// The state against which this leader decides. None if it may not decide yet, or does not lead.
    pub(in crate::core) fn head(&self) -> Option<&Head> {
        self.leading.as_ref()?.head.as_ref()
    }

    /// The sessions to end because their keep-alives stopped. The list is empty while this broker refuses
    /// keep-alives, and for a while after that.
    fn sessions_due(&self, now: Time, head: &Head) -> Vec<ProducerId> {
        let may_end = self.replica.may_end_sessions(now);
        let is_stale = sequor_wal::bugs::is_planted("stale-expiry");
        let state = if is_stale { self.state.machine() } else { &head.machine };
        let due = may_end.then(|| state.sessions_due(self.replica.log_time_ms(now)));
        due.into_iter().flatten().take(EXPIRIES_PER_ENTRY_MAX).collect()
    }

    /// The feature level to which the leader can raise the cluster, if every broker knows a higher one than the
    /// cluster uses.
    fn next_level(&self, head: &Head) -> Option<Operation> {
        let members = self.state.machine().members().iter();
        let level = members.map(|seated| self.replica.level_of(seated.member.id)).min()?;
        (level > head.machine.level()).then_some(Operation::RaiseLevel(RaiseLevel { level }))
    }

    /// Decides as many queued requests as one entry can hold.
    pub(in crate::core) fn draft(
        &mut self,
        now: Time,
        machine: Machine,
        has_room: &dyn Fn(StreamId) -> bool,
    ) -> Draft {
        let (effects, values, answers, early) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut draft = Draft { machine, effects, bytes: ENVELOPE_BYTES, values, answers, early };
        let index = self.replica.next_index();
        let follows = draft.machine.begin(index, self.replica.log_time_ms(now));
        debug_assert!(follows, "a leader's clock goes on from the time of the last entry");
        // Any single request fits, and so do many in the segments of a usual log. Those of a test can be smaller.
        let bytes_max = ENTRY_BYTES_MAX.min(self.log().settings().entry_data_bytes_max());
        while let Some(bytes) = self.queue.next_entry_bytes().filter(|_| !self.is_tired()) {
            let is_for_members = self.queue.next_changes_members();
            let is_full = is_for_members || draft.bytes + bytes > bytes_max;
            if is_full && !draft.effects.is_empty() {
                break;
            }
            let Some(arrived) = self.queue.pop() else { break };
            if arrived.until < now {
                let log_time_ms = self.replica.log_time_ms(now);
                self.reply(arrived.caller, Response::Refused(Refusal::DeadlinePassed { log_time_ms }));
                continue;
            }
            if let Some(producer) = self.queue.is_aside(&arrived.task) {
                self.queue.set_aside(producer, arrived);
                continue;
            }
            if let Task::Change(Operation::Transact(transaction)) = &arrived.task
                && !has_room(arrived.caller.stream)
            {
                self.queue.wait_for_room(transaction.line(), arrived);
                continue;
            }
            self.does(arrived.name);
            match arrived.task {
                Task::Ask(question) => draft.answers.push((arrived.caller, Answer::Question(question))),
                task @ Task::Change(_) => self.decide(now, &mut draft, Arrived { task, ..arrived }),
            }
            if is_for_members && !draft.effects.is_empty() {
                break;
            }
        }
        draft
    }

    /// Decides what a client wants to change. If that needs a value that is not in memory, sets it aside.
    fn decide(&mut self, now: Time, draft: &mut Draft, arrived: Arrived) {
        let Arrived { caller, tries, early, task: Task::Change(operation), tokens, .. } = &arrived else {
            return;
        };
        let caller = *caller;
        if let Some(asker) = self.clients.asker(caller.client)
            && let Err(refusal) = draft.machine.check_access(asker, &operation.needs())
        {
            return draft.answers.push((caller, Answer::Nothing(Response::Refused(refusal))));
        }
        if operation.level() > draft.machine.level() {
            let what = Feature::Level(operation.level());
            return self.reply(caller, Response::Refused(Refusal::Unsupported { what }));
        }
        let values = self.applied().values(tries.wait()).while_making(draft.machine.index(), &draft.values);
        let is_late = sequor_wal::bugs::is_planted("compared-on-applied")
            && matches!(operation, Operation::Transact(_));
        let state = if is_late { self.state.machine() } else { &draft.machine };
        let verdict = operation.decide(state, &values);
        match (values.into_lacking(), arrived.task.producer()) {
            (Ok(lacking), Some(producer)) if !lacking.is_empty() => {
                self.queue.set_aside(producer, Arrived { tries: tries.more(), ..arrived });
                return self.reads.set_aside(Aside::Producer(producer), lacking);
            }
            (Ok(_), _) => {}
            (Err(error), _) => self.halt(Halt::Log(error)),
        }
        let unproven = sequor_wal::bugs::is_planted("unproven-duplicate");
        if is_lasting(operation, &verdict) && (unproven || self.state.machine().decide(operation) == verdict)
        {
            return self.reply_lasting(caller, verdict);
        }
        if let Some(refusal) = self.replica.cannot_write(operation, &verdict) {
            return self.reply(caller, Response::Refused(refusal));
        }
        if let Operation::ChangeMember(asked) = operation
            && (matches!(verdict, Verdict::Write(_)) || asked.change == MemberChange::Lead)
            && !matches!(verdict, Verdict::Refuse(_))
            && let Some(refusal) = self.objection(now, &draft.machine, asked)
        {
            return self.reply(caller, Response::Refused(refusal));
        }
        let answer = self.write_down(draft, self.clients.who(caller.client), tokens, verdict);
        if *early && let Answer::Wrote(Response::Appended(appended)) = &answer {
            draft.early.push((caller, Response::Accepted(appended.clone())));
        }
        draft.answers.push((caller, answer));
    }

    /// Adds what a verdict writes to the draft, with its note for the audit, unless a guard or a limit forbids it.
    fn write_down(&self, draft: &mut Draft, asker: &Asker, tokens: &[Token], verdict: Verdict) -> Answer {
        let state = &draft.machine;
        let effects = match &verdict {
            Verdict::Write(effect) => std::slice::from_ref(effect),
            Verdict::Commit(effects, _) => effects,
            _ => &[],
        };
        let may = match &verdict {
            Verdict::Write(Effect::OpenSession(_)) => state.check_leases_of(asker),
            Verdict::Write(_) => state.check_tokens(effects, tokens),
            Verdict::Commit(..) => {
                state.check_tokens(effects, tokens).and_then(|()| state.check_keys_of(asker, effects))
            }
            _ => Ok(()),
        };
        let changes = state.audited(asker, effects);
        let answer = match may.map_or_else(Verdict::Refuse, |()| verdict) {
            Verdict::Write(effect) => Answer::Wrote(draft.write(effect)),
            Verdict::Commit(effects, response) => {
                self.works(effects.iter().map(Effect::writes).sum::<usize>() * EFFORT_PER_WRITE);
                effects.into_iter().for_each(|effect| _ = draft.write(effect));
                Answer::Wrote(response)
            }
            Verdict::Known(response) => Answer::Nothing(response),
            Verdict::Refuse(refusal) => Answer::Nothing(Response::Refused(refusal)),
            // This broker compares the records later, when it has applied those numbers and can read them.
            Verdict::Regrouped(batch) => Answer::Question(Question::Regrouped(batch)),
        };
        if matches!(answer, Answer::Wrote(_))
            && let Some(note) = draft.machine.note(asker, self.replica.agreed_ms(), changes)
        {
            draft.write(note);
        }
        answer
    }

    /// Answers at once with a fact that no later entry can change. So this needs no proof that this broker still leads.
    fn reply_lasting(&mut self, caller: Caller, verdict: Verdict) {
        match verdict {
            Verdict::Known(response) => self.reply(caller, response),
            Verdict::Refuse(refusal) => self.reply(caller, Response::Refused(refusal)),
            Verdict::Write(_) | Verdict::Commit(..) | Verdict::Regrouped(_) => {
                debug_assert!(false, "neither is a lasting fact");
            }
        }
    }

    /// Proposes the draft's entry. If the draft writes nothing, starts a proof of leadership for its answers instead.
    pub(in crate::core) fn submit(&mut self, draft: Draft) {
        let Some(Leader { term, head: Some(head) }) = &mut self.leading else { return };
        if draft.effects.is_empty() {
            if !draft.answers.is_empty() {
                let is_proven = sequor_wal::bugs::is_planted("unproven-read");
                let needs = if is_proven { 0 } else { head.index };
                let number = self.waiting.for_proof(needs, draft.answers);
                if is_proven {
                    self.waiting.proven(number, 0);
                }
                self.replica.ask_for_proof(number);
            }
            return;
        }
        let expected = (self.replica.next_index(), *term);
        let (level, log_time_ms) = (draft.machine.level(), draft.machine.log_time_ms());
        let wall_ms = u64::try_from(self.replica.agreed_ms()).unwrap_or_default();
        let envelope = Envelope { level, log_time_ms, wall_ms };
        let entry = effect::encode(envelope, &draft.effects);
        assert!(entry.len() <= ENTRY_BYTES_MAX, "no follower takes an entry of {} bytes", entry.len());
        match self.replica.propose(entry, head.machine.members(), draft.machine.members()) {
            Some(place) => {
                assert_eq!(place, expected, "raft put the entry elsewhere than admission decided it for");
                head.index = place.0;
                head.keys.push_back((place.0, draft.machine.kv().clone()));
                head.machine = draft.machine;
                self.counters.proposals += 1;
                self.count_written(&draft.effects);
                self.waiting.for_sync(place.0, place.1, draft.early);
                self.waiting.for_entry(place.0, place.1, draft.answers);
            }
            None => {
                for (caller, _) in draft.answers {
                    self.reply(caller, Response::Refused(Refusal::Unavailable));
                }
            }
        }
    }

    fn count_written(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Append(written) = effect {
                self.counters.batches += 1;
                self.counters.records += u64::from(written.op.batch.count());
            }
        }
    }
}
