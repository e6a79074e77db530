//! The simulated operator. It adds, removes and replaces brokers and transfers leadership while faults are injected.
//!
//! Like `sequor member`, the operator retries a change until a broker acknowledges it. It sometimes sends the request
//! to a follower, and sometimes removes a learner instead of promoting it. It starts a new broker once the cluster has
//! added it. It may also restart a removed broker, because nothing prevents a real operator from doing so.

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::{BrokerCore, OutgoingResponse, RequestOrigin, StreamId, time::MonotonicTime};
use sequor_protocol::{
    BrokerId, ChangeMemberRequest, MemberChange, MemberRole, Request, RequestId, RequestMetadata, Response,
    RetryClass,
};
use sequor_state::cluster::members::ClusterMembership;

use super::{
    checks::invariants::InvariantViolation,
    random::{chance_per_mille, pick, random_in_range},
    world::{SimEvent, SimWorld, initial_config},
};

/// Number of brokers that can join in one run.
pub(super) const NEW_BROKERS: u64 = 6;
/// Maximum number of voters that the operator aims for.
const VOTERS_MAX: usize = 5;
/// Time between two actions of the operator, in milliseconds.
const ACTION_INTERVAL_MS: (u64, u64) = (20, 700);
/// Time after which the operator retries a request, in microseconds.
const RETRY_AFTER_US: u64 = 1_000_000;
/// Probability, per mille, that the operator sends its request to a random broker instead of the leader.
const RANDOM_BROKER_PER_MILLE: u64 = 100;
/// Probability, per mille, that the operator removes a learner instead of promoting it.
const REMOVE_LEARNER_PER_MILLE: u64 = 30;
/// Range of the delay between adding a broker and starting it, in milliseconds.
const START_DELAY_MS: (u64, u64) = (1, 800);
/// The stream of the operator's requests. No client uses this ID.
const OPERATOR_STREAM: StreamId = StreamId(u64::MAX);

/// The state of the simulated operator: its current membership change, and the request in flight.
#[derive(Debug, Default)]
pub(super) struct SimOperator {
    pending_change: Option<Request>,
    in_flight_request: Option<(RequestId, MonotonicTime)>,
    next_request_id: u64,
}

impl SimOperator {
    /// Picks the next membership change at random.
    fn random_change(
        members: &ClusterMembership,
        machine_count: u64,
        random: &mut ChaCha8Rng,
    ) -> Option<Request> {
        let all: Vec<_> = members.iter().collect();
        if let Some(learner) = all.iter().find(|member| member.role == MemberRole::Learner) {
            let removes_learner = chance_per_mille(random, REMOVE_LEARNER_PER_MILLE);
            let change = if removes_learner { MemberChange::Remove } else { MemberChange::Promote };
            return Some(ChangeMemberRequest { member: learner.member.id, change }.into());
        }

        let voters: Vec<_> = members.voters().collect();
        let next = members.highest_id_ever().0 + 1;
        let one = *pick(random, &voters);
        let has_next = next <= machine_count;
        let add = |replaces| {
            let new_member = initial_config(next).members().last().cloned()?;
            let address = new_member.address;
            let certificate = new_member.certificate_fingerprint;
            let change = MemberChange::Add { address, certificate, replaces };
            Some(ChangeMemberRequest { member: new_member.id, change }.into())
        };

        match random_in_range(random, (0, 5)) {
            0 | 1 if has_next => add(Some(one)),
            2 if has_next && voters.len() < VOTERS_MAX => add(None),
            3 | 4 if voters.len() > 1 => {
                Some(ChangeMemberRequest { member: one, change: MemberChange::Remove }.into())
            }
            _ => Some(ChangeMemberRequest { member: one, change: MemberChange::TransferLeadership }.into()),
        }
    }
}

impl SimWorld {
    /// Sends or retries the operator's current membership change, and schedules its next action.
    pub(super) fn run_membership_operator(&mut self) -> Result<(), InvariantViolation> {
        let pause = 1000 * random_in_range(&mut self.random, ACTION_INTERVAL_MS);
        self.schedule_after(pause, SimEvent::RunOperator);
        let Some(members) = self.invariant_checker.members().cloned() else { return Ok(()) };
        if self
            .membership_operator
            .in_flight_request
            .is_some_and(|(_, at)| self.now.micros_since(at) < RETRY_AFTER_US)
        {
            return Ok(());
        }

        if self.membership_operator.pending_change.is_none() {
            let machine_count = self.machines.len() as u64;
            self.membership_operator.pending_change =
                SimOperator::random_change(&members, machine_count, &mut self.random);
        }

        let is_leader = |broker: &u64| self.is_unpaused_and(*broker, BrokerCore::is_leader);
        let awake: Vec<u64> =
            self.broker_ids().filter(|broker| self.is_unpaused_and(*broker, |_| true)).collect();
        let leader = self.broker_ids().filter(is_leader).max_by_key(|broker| {
            self.machines[super::brokers::cluster::machine_index(*broker)]
                .core
                .as_ref()
                .map(|core| core.status().term)
        });

        if awake.is_empty() {
            return Ok(());
        }

        let broker = match leader {
            Some(leader) if !chance_per_mille(&mut self.random, RANDOM_BROKER_PER_MILLE) => leader,
            _ => *pick(&mut self.random, &awake),
        };
        let Some(request) = self.membership_operator.pending_change.clone() else { return Ok(()) };

        self.membership_operator.next_request_id += 1;
        let id = RequestId(self.membership_operator.next_request_id);
        self.membership_operator.in_flight_request = Some((id, self.now));
        let now = self.local_time(broker);
        let caller = RequestOrigin { stream: OPERATOR_STREAM, id, ..RequestOrigin::default() };
        let context = RequestMetadata { timeout_ms: 2_000, ..RequestMetadata::default() };
        if let Some(core) = self.core(broker) {
            core.handle_request(now, caller, &context, request);
        }
        self.schedule_loop_iteration(broker);
        Ok(())
    }

    /// Handles a response to the operator. Returns `false` if the response is for a client.
    pub(super) fn handle_operator_response(&mut self, reply: &OutgoingResponse) -> bool {
        if reply.caller.stream != OPERATOR_STREAM {
            return false;
        }
        if self.membership_operator.in_flight_request.is_none_or(|(id, _)| id != reply.caller.id) {
            return true;
        }

        self.membership_operator.in_flight_request = None;
        let is_finished = match &reply.response {
            Response::Rejected(rejection) => rejection.retry_class() == RetryClass::Permanent,
            _ => {
                self.coverage.record(match &self.membership_operator.pending_change {
                    Some(Request::ChangeMember(request)) => match &request.change {
                        MemberChange::Add { replaces: None, .. } => "member added",
                        MemberChange::Add { .. } => "member added to replace another",
                        MemberChange::Promote => "member promoted",
                        MemberChange::Remove => "member removed",
                        MemberChange::SetAddress { .. } => "member moved",
                        MemberChange::TransferLeadership => "leadership transferred",
                    },
                    _ => "other operator request",
                });
                true
            }
        };
        if is_finished {
            self.membership_operator.pending_change = None;
        }
        true
    }

    /// Starts the brokers that have become members, and updates the bootstrap brokers of the clients.
    pub(super) fn handle_membership_change(&mut self) {
        let Some(members) = self.invariant_checker.take_members_if_changed() else { return };
        let ids: Vec<u64> = members.iter().map(|member| member.member.id.0).collect();
        for id in &ids {
            let machine = self.machine(*id);
            if machine.is_waiting_to_join {
                machine.is_waiting_to_join = false;
                let start = 1000 * random_in_range(&mut self.random, START_DELAY_MS);
                self.schedule_after(start, SimEvent::Start { broker: *id });
            }
        }
        self.clients.iter_mut().for_each(|client| client.bootstrap_brokers.clone_from(&ids));
    }

    /// After the last fault, restarts the clients that know no current member. All brokers that such a client knew were
    /// replaced while it was frozen or partitioned, so it cannot discover the new members.
    pub(super) fn restart_clients_without_members(&mut self) -> Result<(), InvariantViolation> {
        let Some(members) = self.invariant_checker.members().cloned() else { return Ok(()) };
        for number in 0..self.clients.len() {
            let is_member = |id| members.get(id).is_some();
            let knows_a_member = self.clients[number].core.brokers().any(|broker| is_member(broker.id));
            if !knows_a_member {
                self.coverage.record("client knew no current member");
                self.restart_client(number)?;
                self.clients[number].end_fault_phase(self.now);
            }
        }
        Ok(())
    }

    /// Returns whether a broker is a member of the cluster.
    pub(super) fn is_member(&self, broker: u64) -> bool {
        self.invariant_checker.members().is_none_or(|members| members.get(BrokerId(broker)).is_some())
    }
}
