//! The operator of the simulated cluster: lets brokers join, leave, take the place of others and lead, while everything
//! else goes wrong.
//!
//! The operator asks for one change until a broker says that it is done, as `sequor member` does. Now and then it asks
//! a broker that does not lead, and gives up a newcomer before it votes. It starts a new broker when the cluster has
//! taken it in, and may start a removed one again: nobody can keep an operator from that.

use rand_chacha::ChaCha8Rng;
use sequor_protocol::{BrokerId, ChangeMember, Class, Context, MemberChange, Request, RequestId, Response, Seat};
use sequor_state::cluster::members::Members;

use super::chance::{chance, pick, within};
use super::checks::judge::Violation;
use super::world::{Event, World, genesis};
use crate::core::time::Time;
use crate::core::{Caller, Core, Reply, StreamId};

/// Brokers that can join in one run. Count.
pub(super) const NEWCOMERS: u64 = 6;
/// Voters that the operator wants at most. Count.
const VOTERS_MAX: usize = 5;
/// Time between two looks of the operator. Milliseconds.
const LOOK_MS: (u64, u64) = (20, 700);
/// The operator asks again when it has waited for so long. Microseconds.
const PATIENCE_US: u64 = 1_000_000;
/// How often the operator asks any broker, and not the one that leads. Per thousand.
const ASTRAY_PER_MILLE: u64 = 100;
/// How often it gives up a newcomer at one look. Per thousand.
const GIVE_UP_PER_MILLE: u64 = 30;
/// Time until a new broker is started. Milliseconds.
const START_MS: (u64, u64) = (1, 800);
/// The session of the operator. No client has it.
const SESSION: StreamId = StreamId(u64::MAX);

/// See the file's header.
#[derive(Debug, Default)]
pub(super) struct Operator {
    task: Option<Request>,
    asked: Option<(RequestId, Time)>,
    next_id: u64,
}

impl Operator {
    /// The next change to ask for.
    fn draw(members: &Members, machines: u64, random: &mut ChaCha8Rng) -> Option<Request> {
        let all: Vec<_> = members.iter().collect();
        if let Some(learner) = all.iter().find(|member| member.seat == Seat::Learner) {
            let gives_up = chance(random, GIVE_UP_PER_MILLE);
            let change = if gives_up { MemberChange::Remove } else { MemberChange::Promote };
            return Some(ChangeMember { member: learner.member.id, change }.into());
        }
        let voters: Vec<_> = members.voters().collect();
        let (next, one) = (members.newest().0 + 1, *pick(random, &voters));
        let has_next = next <= machines;
        let add = |replaces| {
            let newcomer = genesis(next).members().last().cloned()?;
            let (address, certificate) = (newcomer.address, newcomer.certificate);
            let change = MemberChange::Add { address, certificate, replaces };
            Some(ChangeMember { member: newcomer.id, change }.into())
        };
        match within(random, (0, 5)) {
            0 | 1 if has_next => add(Some(one)),
            2 if has_next && voters.len() < VOTERS_MAX => add(None),
            3 | 4 if voters.len() > 1 => {
                Some(ChangeMember { member: one, change: MemberChange::Remove }.into())
            }
            _ => Some(ChangeMember { member: one, change: MemberChange::Lead }.into()),
        }
    }
}

impl World {
    /// Lets the operator look after the cluster.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let pause = 1000 * within(&mut self.random, LOOK_MS);
        self.after(pause, Event::Operate);
        let Some(members) = self.judge.members().cloned() else { return Ok(()) };
        if self.operator.asked.is_some_and(|(_, at)| self.now.since(at) < PATIENCE_US) {
            return Ok(());
        }
        if self.operator.task.is_none() {
            let machines = self.machines.len() as u64;
            self.operator.task = Operator::draw(&members, machines, &mut self.random);
        }
        let leads = |broker: &u64| self.is_awake_there(*broker, Core::leads);
        let awake: Vec<u64> =
            self.brokers().filter(|broker| self.is_awake_there(*broker, |_| true)).collect();
        let leader = self.brokers().filter(leads).max_by_key(|broker| {
            self.machines[super::brokers::cluster::slot(*broker)].core.as_ref().map(|core| core.status().term)
        });
        if awake.is_empty() {
            return Ok(());
        }
        let broker = match leader {
            Some(leader) if !chance(&mut self.random, ASTRAY_PER_MILLE) => leader,
            _ => *pick(&mut self.random, &awake),
        };
        let Some(request) = self.operator.task.clone() else { return Ok(()) };
        self.operator.next_id += 1;
        let id = RequestId(self.operator.next_id);
        self.operator.asked = Some((id, self.now));
        let (now, caller) = (self.time_at(broker), Caller { stream: SESSION, id, ..Caller::default() });
        let context = Context { deadline_ms: 2_000, ..Context::default() };
        if let Some(core) = self.core(broker) {
            core.handle_request(now, caller, &context, request);
        }
        self.request_pass(broker);
        Ok(())
    }

    /// Takes an answer to the operator. `false` if it is for somebody else.
    pub(super) fn answer_operator(&mut self, reply: &Reply) -> bool {
        if reply.caller.stream != SESSION {
            return false;
        }
        if self.operator.asked.is_none_or(|(id, _)| id != reply.caller.id) {
            return true;
        }
        self.operator.asked = None;
        let is_over = match &reply.response {
            Response::Refused(refusal) => refusal.class() == Class::Final,
            _ => {
                self.reached.note(match &self.operator.task {
                    Some(Request::ChangeMember(asked)) => match &asked.change {
                        MemberChange::Add { replaces: None, .. } => "member added",
                        MemberChange::Add { .. } => "member added to replace another",
                        MemberChange::Promote => "member promoted",
                        MemberChange::Remove => "member removed",
                        MemberChange::Move { .. } => "member moved",
                        MemberChange::Lead => "leadership transferred",
                    },
                    _ => "asked for nothing else",
                });
                true
            }
        };
        if is_over {
            self.operator.task = None;
        }
        true
    }

    /// Starts those who have become members, and tells new clients whom to ask.
    pub(super) fn follow_members(&mut self) {
        let Some(members) = self.judge.take_new_members() else { return };
        let ids: Vec<u64> = members.iter().map(|member| member.member.id.0).collect();
        for id in &ids {
            let machine = self.machine(*id);
            if machine.is_stranger {
                machine.is_stranger = false;
                let start = 1000 * within(&mut self.random, START_MS);
                self.after(start, Event::Start { broker: *id });
            }
        }
        self.clients.iter_mut().for_each(|client| client.brokers.clone_from(&ids));
    }

    /// After the last fault, starts those clients again that know no member any more. All brokers that they knew were
    /// replaced while they were frozen or cut off, and nobody can tell them whom to ask now.
    pub(super) fn help_lost_clients(&mut self) -> Result<(), Violation> {
        let Some(members) = self.judge.members().cloned() else { return Ok(()) };
        for number in 0..self.clients.len() {
            let is_member = |id| members.get(id).is_some();
            let knows_one = self.clients[number].session.brokers().any(|broker| is_member(broker.id));
            if !knows_one {
                self.reached.note("a client knew no member any more");
                self.replace_client(number)?;
                self.clients[number].calm_down(self.now);
            }
        }
        Ok(())
    }

    /// Whether a broker belongs to the cluster.
    pub(super) fn is_member(&self, broker: u64) -> bool {
        self.judge.members().is_none_or(|members| members.get(BrokerId(broker)).is_some())
    }
}
