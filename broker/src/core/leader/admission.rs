//! Admission: the leader turns the queued requests into a log entry.
//!
//! In each pass the leader decides all queued requests, in their order. It decides them against a *draft*, which is a
//! copy of the head state (`head.rs`). All their writes become **one** entry, or several if one would be too large. The
//! draft becomes the new head state only if raft takes the entry, at the index and term that the leader expected.
//! Otherwise the leader drops the draft, and nothing has changed. Drafts are cheap: a copy of the state is O(1).
//!
//! If an operation panics, the leader rebuilds the draft without it (`Core::contain`). The request fails with an
//! internal error, and the other requests of the draft stay as they were decided.
//!
//! A leader that steps down drops its head state (`notice_leadership` in `replies.rs`). A new one decides nothing until
//! it has applied an entry of its own term, and so all earlier ones (`Replica::may_decide`).

use std::collections::VecDeque;

use sequor_protocol::limits::ENTRY_BYTES_MAX;
use sequor_protocol::{Acks, Context, Feature, Limited, MemberChange, ProducerId, Refusal, Report, Request, Response, Token};
use sequor_state::cluster::access::{Asker, meant_by};
use sequor_state::effect::{self, Envelope};
use sequor_state::machine::Machine;
use sequor_state::ops::{Effect, Operation, Verdict, is_lasting};
use sequor_state::panics::{self, Panic};
use sequor_state::work::Meter;
use sequor_wal::{Fetch, ReadError};

use super::draft::Draft;
use super::head::{Head, Leader};
use super::queue::{Arrived, Task};
use super::waiting::Answer;
use crate::core::reads::{Aside, Question, Tries};
use crate::core::time::Time;
use crate::core::{Caller, Core, EFFORT_PER_PASS_MAX, EFFORT_PER_WRITE, Halt, StreamId};

/// What the leader has found out about a request, before it writes anything.
enum Evaluation {
    /// The response needs no proof of leadership.
    Immediate(Response),
    /// The request needs values that are only on the disk.
    Lacks(ProducerId, Vec<Fetch>),
    Unreadable(ReadError),
    Decided(Verdict),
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
            .and_then(|()| {
                let task = panics::catch(|| request.check().and_then(|()| Task::read(request)));
                task.map_err(|panic| self.panics.fail_request(name, panic))?
            })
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
        while self.queue.next_entry_bytes().is_some()
            && self.replica.may_propose()
            && !self.budget_exhausted()
        {
            let Some(mut draft) = self.begin_draft(now) else { return };
            self.fill(now, &mut draft, has_room);
            self.submit(draft);
        }
        if self.queue.next_entry_bytes().is_none() && self.replica.may_propose() {
            self.propose_internal(now);
        }
    }

    /// The state against which this leader decides. None if it may not decide yet, or does not lead.
    pub(in crate::core) fn head(&self) -> Option<&Head> {
        self.leading.as_ref()?.head.as_ref()
    }

    /// An empty draft of the next entry. None if this broker may not decide.
    pub(super) fn begin_draft(&self, now: Time) -> Option<Draft> {
        Some(Draft::new(&self.head()?.machine, self.replica.next_index(), self.replica.log_time_ms(now)))
    }

    /// The size up to which an entry takes further operations, in bytes. Any single operation fits a usual log. The
    /// segments of a test can be smaller.
    pub(super) fn entry_bytes_max(&self) -> usize {
        ENTRY_BYTES_MAX.min(self.log().settings().entry_data_bytes_max())
    }

    /// Runs one step of an operation, and charges its work to this pass. If the step panics, this rebuilds the draft
    /// without the step's effects. The step cannot change the core, so nothing else has to be undone.
    pub(super) fn contain<T>(
        &self,
        draft: &mut Draft,
        step: impl FnOnce(&Self, &mut Draft) -> T,
    ) -> Result<T, Panic> {
        let (kept, effort, meter) = (draft.effects.len(), self.effort.get(), Meter::start());
        let result = panics::catch(|| step(self, draft));
        self.charge_measured(effort, meter);
        if result.is_err() {
            draft.roll_back(kept, &self.head().expect("a draft is made from the head state").machine);
            // The entry ends here. Otherwise each further panic would rebuild it again.
            self.works(EFFORT_PER_PASS_MAX);
        }
        result
    }

    /// Decides as many queued requests as the size and the work budget of one entry allow.
    fn fill(&mut self, now: Time, draft: &mut Draft, has_room: &dyn Fn(StreamId) -> bool) {
        let bytes_max = self.entry_bytes_max();
        while let Some(bytes) = self.queue.next_entry_bytes().filter(|_| !self.budget_exhausted()) {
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
                task @ Task::Change(_) => {
                    let Arrived { caller, name, .. } = arrived;
                    if let Err(panic) = self.decide(now, draft, Arrived { task, ..arrived }) {
                        let refusal = self.panics.fail_request(name, panic);
                        draft.answers.push((caller, Answer::Nothing(Response::Refused(refusal))));
                    }
                }
            }
            if is_for_members && !draft.effects.is_empty() {
                break;
            }
        }
    }

    /// Decides what a client wants to change. If that needs a value that is not in memory, sets it aside. After an
    /// error, the request has no effect and no answer.
    fn decide(&mut self, now: Time, draft: &mut Draft, mut arrived: Arrived) -> Result<(), Panic> {
        if let Task::Change(Operation::KeepAlive(renewal)) = &mut arrived.task {
            // No session has the id 0, so the response says that the lease has ended.
            let expired =
                renewal.sessions.iter_mut().filter(|id| self.is_expiry_failing(**id, &draft.machine));
            expired.for_each(|id| *id = ProducerId(0));
        }
        let Arrived { caller, tries, early, name, task: Task::Change(operation), tokens, .. } = &arrived
        else {
            return Ok(());
        };
        let caller = *caller;
        let verdict = match self.contain(draft, |core, draft| core.evaluate(draft, &arrived, operation))? {
            Evaluation::Decided(verdict) => verdict,
            Evaluation::Immediate(response) => {
                self.reply(caller, response);
                return Ok(());
            }
            Evaluation::Lacks(producer, lacking) => {
                self.queue.set_aside(producer, Arrived { tries: tries.more(), ..arrived });
                self.reads.set_aside(Aside::Producer(producer), lacking);
                return Ok(());
            }
            Evaluation::Unreadable(error) => {
                self.halt(Halt::Log(error));
                return Ok(());
            }
        };
        if let Operation::ChangeMember(asked) = operation
            && (matches!(verdict, Verdict::Write(_)) || asked.change == MemberChange::Lead)
            && !matches!(verdict, Verdict::Refuse(_))
            && let Some(refusal) = self.objection(now, &draft.machine, asked)
        {
            self.reply(caller, Response::Refused(refusal));
            return Ok(());
        }
        if let (Verdict::Refuse(Refusal::TooMany { of: Limited::BulkDeletions, .. }), Some(leader)) =
            (&verdict, &mut self.leading)
        {
            leader.is_deletion_blocked = true;
        }
        let answer = self.contain(draft, |core, draft| {
            let answer = core.write_down(draft, core.clients.who(caller.client), tokens, verdict);
            core.trigger_injected_panic(name);
            answer
        })?;
        if *early && let Answer::Wrote(Response::Appended(appended)) = &answer {
            draft.early.push((caller, Response::Accepted(appended.clone())));
        }
        draft.answers.push((caller, answer));
        Ok(())
    }

    /// Evaluates a request against the draft. Nothing changes.
    fn evaluate(&self, draft: &Draft, arrived: &Arrived, operation: &Operation) -> Evaluation {
        if let Some(asker) = self.clients.asker(arrived.caller.client)
            && let Err(refusal) = draft.machine.check_access(asker, &operation.needs())
        {
            return Evaluation::Decided(Verdict::Refuse(refusal));
        }
        if operation.level() > draft.machine.level() {
            let what = Feature::Level(operation.level());
            return Evaluation::Immediate(Response::Refused(Refusal::Unsupported { what }));
        }
        let values = self.applied().values(arrived.tries.wait());
        let values = values.while_making(draft.machine.index(), &draft.values);
        let is_late = sequor_wal::bugs::is_planted("compared-on-applied")
            && matches!(operation, Operation::Transact(_));
        let state = if is_late { self.state.machine() } else { &draft.machine };
        let verdict = operation.decide(state, &values);
        match (values.into_lacking(), arrived.task.producer()) {
            (Ok(lacking), Some(producer)) if !lacking.is_empty() => {
                return Evaluation::Lacks(producer, lacking);
            }
            (Ok(_), _) => {}
            (Err(error), _) => return Evaluation::Unreadable(error),
        }
        // A fact that no later entry can change needs no proof that this broker still leads.
        let unproven = sequor_wal::bugs::is_planted("unproven-duplicate");
        let is_final = is_lasting(operation, &verdict)
            && (unproven || self.state.machine().decide(operation) == verdict);
        match verdict {
            Verdict::Known(response) if is_final => Evaluation::Immediate(response),
            Verdict::Refuse(refusal) if is_final => Evaluation::Immediate(Response::Refused(refusal)),
            verdict => match self.replica.cannot_write(operation, &verdict) {
                Some(refusal) => Evaluation::Immediate(Response::Refused(refusal)),
                None => Evaluation::Decided(verdict),
            },
        }
    }

    /// Whether a lease has expired in `state`, and the leader has failed to end it.
    fn is_expiry_failing(&self, lease: ProducerId, state: &Machine) -> bool {
        self.leading.as_ref().is_some_and(|leader| leader.backoffs.is_expiry_failing(lease, state))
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
        let may =
            may.and_then(|()| match self.leading.as_ref().is_some_and(|leader| leader.backoffs.is_empty()) {
                true => Ok(()),
                false => state.check_not_expired(effects, |lease| self.is_expiry_failing(lease, state)),
            });
        let changes = state.audited(asker, effects);
        self.works(effects.iter().map(Effect::writes).sum::<usize>() * EFFORT_PER_WRITE);
        let answer = match may.map_or_else(Verdict::Refuse, |()| verdict) {
            Verdict::Write(effect) => Answer::Wrote(draft.write(effect)),
            Verdict::Commit(effects, response) => {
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

    /// Proposes the draft's entry. If the draft writes nothing, starts a proof of leadership for its answers instead.
    pub(super) fn submit(&mut self, draft: Draft) {
        let Some(Leader { term, head: Some(head), .. }) = &mut self.leading else { return };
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
