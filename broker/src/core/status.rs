//! What a broker says about itself: its status, and its greetings to clients and to peers.

use std::cmp::Reverse;
use std::sync::Arc;

use sequor_protocol::limits::{CLIENT_NAME_BYTES_MAX, STATUS_QUOTAS_MAX};
use sequor_protocol::{self as wire, Activity, BrokerHealth, Clock, Counters, Member, Offset, OperationPanics, ServerHello, Status, Usage};
use sequor_state::machine::Machine;

use super::figures::{Requests, Surroundings, Traffic};
use super::{Core, PEER_VERSIONS, PeerHello, time::Time};

impl Core {
    /// Takes the current counters of the broker's socket. [`Core::status`] reports them.
    pub fn handle_traffic(&mut self, traffic: Traffic) {
        self.traffic = traffic;
    }

    /// Takes what is known of the machine. [`Core::health`] reports it.
    pub fn handle_surroundings(&mut self, surroundings: Surroundings) {
        self.surroundings = surroundings;
    }

    /// Says whether this broker takes part in writes, and names what could soon stop it.
    #[must_use]
    pub fn health(&self) -> BrokerHealth {
        let Surroundings { room, certificates, callers, checkpoint_error, .. } = self.surroundings.clone();
        let (readiness, usage, panics) = (self.readiness(), self.fullest_usage(), self.panics.counts());
        let (log_kept_by, clock) = (self.retention.log_kept_by(self.applied()), self.clock());
        BrokerHealth {
            readiness,
            room,
            certificates,
            usage,
            log_kept_by,
            clock,
            callers,
            panics,
            checkpoint_error,
        }
    }

    /// What this broker runs, and how much it is asked.
    pub(super) fn activity(&self, now: Time) -> Activity {
        let Surroundings { memory, syncs, commits, .. } = self.surroundings;
        let Requests { writes, reads, fenced } = self.requests;
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let uptime_ms = now.since(self.begun) / 1000;
        Activity { version, uptime_ms, memory, writes, reads, fenced, syncs, commits }
    }

    /// The time of day on which the brokers agree, and how the clock of this machine differs from it.
    #[must_use]
    pub fn clock(&self) -> Clock {
        self.replica.wall_clock()
    }

    /// The usage of the cluster's limits, and of the quotas that are closest to their limits. A status has no pages.
    fn fullest_usage(&self) -> Vec<Usage> {
        let all = self.state.machine().usage().into_iter();
        let (mut of_clients, mut usage): (Vec<_>, Vec<_>) = all.partition(|usage| usage.client.is_some());
        let per_mille = |usage: &Usage| u128::from(usage.count) * 1000 / u128::from(usage.limit.max(1));
        of_clients.sort_by_key(|usage| Reverse(per_mille(usage)));
        for mut of_client in of_clients.into_iter().take(STATUS_QUOTAS_MAX) {
            // The name in the key of a rule can be longer than that of any client.
            of_client
                .client
                .iter_mut()
                .for_each(|name| name.truncate(name.floor_char_boundary(CLIENT_NAME_BYTES_MAX)));
            usage.push(of_client);
        }
        usage
    }

    /// The panics that this broker has contained since its start, by operation.
    #[must_use]
    pub fn panics(&self) -> Vec<OperationPanics> {
        self.panics.counts()
    }

    /// The applied state, and the log time. Another thread can read it: the copy shares its memory with the core.
    #[must_use]
    pub fn state_now(&self) -> (Machine, u64) {
        (self.state.machine().clone(), self.replica.log_time_ms(self.replica.next_tick()))
    }

    /// The status of this broker, as it sees itself.
    #[must_use]
    pub fn status(&self) -> Status {
        let log = self.replica.log().counters();
        Status {
            id: self.settings.broker,
            role: self.replica.role(),
            term: self.replica.term(),
            leader: self.leader(),
            last_index: self.replica.next_index() - 1,
            commit: self.replica.commit(),
            applied: self.state.index(),
            end: self.end(),
            lacking: self.lacking(),
            counters: Counters {
                log_syncs: log.log_syncs,
                vote_syncs: log.vote_syncs,
                blocks: log.blocks,
                block_bytes: log.block_bytes,
                sends: self.traffic.sends,
                datagrams_sent: self.traffic.datagrams_sent,
                bytes_sent: self.traffic.bytes_sent,
                receives: self.traffic.receives,
                datagrams_received: self.traffic.datagrams_received,
                bytes_received: self.traffic.bytes_received,
                ..self.counters
            },
        }
    }

    /// The first offset that clients can read. Those before it were trimmed.
    #[must_use]
    pub fn first_offset(&self) -> Offset {
        self.state.machine().first()
    }

    /// The members, if they have changed since the last call. The driver tells all connected clients.
    pub fn poll_members(&mut self) -> Option<Vec<Member>> {
        let members = self.state.machine().members();
        if Arc::ptr_eq(members, &self.told_members) {
            return None;
        }
        self.told_members = Arc::clone(members);
        Some(self.members())
    }

    /// The brokers that clients can ask. None as long as this broker is so new that it does not find itself among them:
    /// those that it knows were the first ones, and may be gone.
    fn members(&self) -> Vec<Member> {
        let members = self.state.machine().members();
        if members.get(self.settings.broker).is_none() {
            return Vec::new();
        }
        let members = members.iter().map(|seated| &seated.member);
        members.map(|member| Member { id: member.id, address: member.address.clone() }).collect()
    }

    /// The greeting of this broker to a client.
    #[must_use]
    pub fn hello(&self) -> ServerHello {
        ServerHello {
            version: wire::VERSION,
            cluster: self.settings.cluster,
            lineage: self.settings.lineage,
            broker: self.settings.broker,
            incarnation: self.settings.incarnation,
            level: self.state.machine().level(),
            batch_bytes_max: u32::try_from(wire::limits::BATCH_BYTES_MAX).expect("it is below 1 MiB"),
            in_flight_batches_max: u32::try_from(wire::limits::IN_FLIGHT_BATCHES_MAX).expect("it is 4096"),
            leader: self.leader(),
            log_time_ms: self.replica.log_time_ms(self.replica.next_tick()),
            members: self.members(),
        }
    }

    /// The greeting of this broker to a peer. `life` stands for the current run of its process.
    #[must_use]
    pub fn peer_hello(&self, life: u64) -> PeerHello {
        let last = self.replica.log().last();
        PeerHello {
            versions: PEER_VERSIONS,
            cluster: self.settings.cluster,
            lineage: self.settings.lineage,
            broker: self.settings.broker,
            incarnation: self.settings.incarnation,
            life,
            level: self.settings.level,
            first_index: self.replica.log().first_index(),
            last: (last.index, last.term, last.chain),
        }
    }
}
