//! Builds a broker's status, and its handshake messages for clients and peers.

use std::{cmp::Reverse, sync::Arc};

use sequor_protocol::{
    self as wire, BrokerActivityStats, BrokerCounters, BrokerHealth, BrokerStatus, ClockStatus,
    DivergedFollower, FeatureLevels, Member, Offset, OperationPanicCount, ResourceUsage, ServerHello,
    limits::{CLIENT_NAME_BYTES_MAX, STATUS_QUOTAS_MAX},
};
use sequor_state::{
    cluster::authorization::{Principal, RequiredPermission},
    state_machine::StateMachine,
};

use super::{
    BrokerCore, PEER_VERSIONS, PeerHello, RegisteredAddress,
    stats::{IoDriverStats, RequestCounters, SocketStats},
    time::MonotonicTime,
};

impl BrokerCore {
    /// Updates the socket counters that [`BrokerCore::status`] reports.
    pub fn set_socket_stats(&mut self, traffic: SocketStats) {
        self.socket_stats = traffic;
    }

    /// Updates the host statistics that [`BrokerCore::health`] reports.
    pub fn set_host_stats(&mut self, host_status: IoDriverStats) {
        self.host_stats = host_status;
    }

    /// Returns this broker's readiness, and the conditions that could soon stop it.
    #[must_use]
    pub fn health(&self) -> BrokerHealth {
        let IoDriverStats {
            disk_space,
            certificate_expiries: certificates,
            connections: callers,
            checkpoint_error,
            ..
        } = self.host_stats.clone();
        let readiness = self.readiness();
        let usage = self.limit_and_quota_usage();
        let panics = self.panics.counts_by_operation();
        BrokerHealth {
            readiness,
            disk_space,
            certificates,
            usage,
            retention: self.retention_status(),
            clock: self.clock_status(),
            connections: callers,
            panics,
            checkpoint_error,
            starvation_delay_ms: self.replica.starvation_delay_ms(),
        }
    }

    /// Like [`BrokerCore::health`], but without the usage and certificates of other clients unless `principal` may
    /// read the state.
    pub(super) fn health_for(&self, principal: &Principal) -> BrokerHealth {
        let mut health = self.health();
        let read_state = RequiredPermission::Grant(wire::AclPermission::ReadState);
        if self.state.machine().check_access(principal, &[read_state]).is_err() {
            let own_name = self.state.machine().kv().acl().quota_owner(principal);
            health.usage.retain(|usage| usage.client.as_deref().is_none_or(|client| client == own_name));
            health.certificates.retain(
                |certificate| !matches!(&certificate.kind, wire::CertificateKind::Client(name) if name != own_name),
            );
        }
        health
    }

    /// Returns this broker's version, uptime and load.
    pub(super) fn activity_stats(&self, now: MonotonicTime) -> BrokerActivityStats {
        let memory = self.host_stats.memory_usage.as_ref().map(|usage| usage.count);
        let IoDriverStats { fsync_latency: syncs, commit_latency: commits, .. } = self.host_stats;
        let RequestCounters { writes, reads } = self.request_counters;
        let fenced = self.responses.fenced_request_count();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let uptime_ms = now.micros_since(self.started_at) / 1000;
        BrokerActivityStats { version, uptime_ms, memory, writes, reads, fenced, syncs, commits }
    }

    /// Returns the wall-clock time that the brokers agree on, and the offset of this machine's clock from it.
    #[must_use]
    pub fn clock_status(&self) -> ClockStatus {
        self.replica.clock_status()
    }

    /// Returns the usage of the cluster's limits, and of the quotas and shares that are closest to their limits. The
    /// list is capped because a status is not paginated.
    fn limit_and_quota_usage(&self) -> Vec<ResourceUsage> {
        let all = self
            .state
            .machine()
            .resource_usage()
            .into_iter()
            .chain(self.space_shares())
            .chain(self.host_stats.checkpoint_size_usage.clone())
            .chain(self.host_stats.memory_usage.clone());
        let (mut of_clients, mut usage): (Vec<_>, Vec<_>) = all.partition(|usage| usage.client.is_some());
        let per_mille =
            |usage: &ResourceUsage| u128::from(usage.count) * 1000 / u128::from(usage.limit.max(1));
        of_clients.sort_by_key(|usage| Reverse(per_mille(usage)));

        for mut of_client in of_clients.into_iter().take(STATUS_QUOTAS_MAX) {
            // The name in an ACL's key can exceed the maximum length of a client name.
            of_client
                .client
                .iter_mut()
                .for_each(|name| name.truncate(name.floor_char_boundary(CLIENT_NAME_BYTES_MAX)));
            usage.push(of_client);
        }
        usage
    }

    /// Returns how much of this broker's disk and checkpoint each principal holds, with its shares.
    fn space_shares(&self) -> impl Iterator<Item = ResourceUsage> {
        let share = |client: &str, count, total: &ResourceUsage| {
            let limit = wire::limits::principal_share(total.limit, total.count.saturating_sub(count));
            (count > 0).then(|| ResourceUsage { of: total.of, client: Some(client.to_owned()), count, limit })
        };
        let state = self.state.machine();
        let disk = self.replica.volume.usage();
        state.clients_with_shares().flat_map(move |client| {
            let of_disk = disk.as_ref().and_then(|disk| share(client, state.disk_bytes_of(client), disk));
            let of_checkpoint = self.host_stats.checkpoint_size_usage.as_ref().and_then(|checkpoint| {
                share(client, state.checkpoint_bytes_of(client).min(checkpoint.count), checkpoint)
            });
            of_disk.into_iter().chain(of_checkpoint)
        })
    }

    /// Returns the feature level of the cluster, and the highest one that this broker supports.
    #[must_use]
    pub fn feature_levels(&self) -> FeatureLevels {
        FeatureLevels { active: self.state.machine().feature_level(), supported: self.settings.feature_level }
    }

    /// Returns the followers whose state differs from this leader's.
    #[must_use]
    pub fn diverged_followers(&self) -> Vec<DivergedFollower> {
        self.state_comparison.diverged_followers(self.state.machine().members())
    }

    /// Returns the number of subscriptions and watches that this broker serves.
    #[must_use]
    pub fn subscriber_count(&self) -> usize {
        self.read_service.subscriber_count()
    }

    /// Returns the number of panics caught since the broker started, by operation.
    #[must_use]
    pub fn panics(&self) -> Vec<OperationPanicCount> {
        self.panics.counts_by_operation()
    }

    /// Returns a copy of the applied state machine, and the current log time. The copy shares memory with the core, and
    /// another thread can read it.
    #[must_use]
    pub fn state_and_log_time(&self) -> (StateMachine, u64) {
        (self.state.machine().clone(), self.replica.log_time_ms(self.replica.next_tick()))
    }

    /// Returns this broker's Raft status and counters.
    #[must_use]
    pub fn status(&self) -> BrokerStatus {
        let log = self.replica.log().counters();
        BrokerStatus {
            id: self.settings.broker,
            role: self.replica.role(),
            term: self.replica.term(),
            leader: self.leader(),
            last_index: self.replica.next_index() - 1,
            commit: self.replica.commit_index(),
            applied: self.state.applied_index(),
            end: self.end_offset(),
            exhausted: self.exhausted_resource(),
            counters: BrokerCounters {
                log_syncs: log.segment_sync_count,
                vote_syncs: log.vote_sync_count,
                blocks: log.synced_block_count,
                block_bytes: log.synced_block_bytes,
                sends: self.socket_stats.send_calls,
                datagrams_sent: self.socket_stats.datagrams_sent,
                bytes_sent: self.socket_stats.bytes_sent,
                receives: self.socket_stats.receive_calls,
                datagrams_received: self.socket_stats.datagrams_received,
                bytes_received: self.socket_stats.bytes_received,
                duplicates: self.responses.duplicate_append_count(),
                ..self.counters
            },
        }
    }

    /// Returns the first offset that clients can read. Earlier records were trimmed.
    #[must_use]
    pub fn first_offset(&self) -> Offset {
        self.state.machine().first_offset()
    }

    /// Returns the members if they have changed since the last call. The driver notifies all connected clients.
    pub fn poll_membership_change(&mut self) -> Option<Vec<Member>> {
        let members = self.state.machine().members();
        if Arc::ptr_eq(members, &self.announced_members) {
            return None;
        }
        self.announced_members = Arc::clone(members);
        Some(self.members())
    }

    /// Returns the brokers that clients can connect to. On a new broker, the list is empty until it has applied the
    /// entry that adds it to the cluster, because its membership is outdated until then.
    fn members(&self) -> Vec<Member> {
        let members = self.state.machine().members();
        if members.get(self.settings.broker).is_none() {
            return Vec::new();
        }
        let members = members.iter().map(|entry| &entry.member);
        members.map(|member| Member { id: member.id, address: member.address.clone() }).collect()
    }

    /// Returns the handshake message for a client.
    #[must_use]
    pub fn server_hello(&self) -> ServerHello {
        ServerHello {
            version: wire::VERSION,
            cluster: self.settings.cluster,
            timeline: self.settings.timeline,
            broker: self.settings.broker,
            incarnation: self.settings.incarnation,
            level: self.state.machine().feature_level(),
            batch_bytes_max: u32::try_from(wire::limits::BATCH_BYTES_MAX).expect("it is below 2 MiB"),
            in_flight_batches_max: u32::try_from(wire::limits::IN_FLIGHT_BATCHES_MAX).expect("it is 4096"),
            leader: self.leader(),
            log_time_ms: self.replica.log_time_ms(self.replica.next_tick()),
            members: self.members(),
        }
    }

    /// Returns the handshake message for a peer. `boot_id` identifies the current run of this process.
    #[must_use]
    pub fn peer_hello(&self, boot_id: u64, registered_address: Option<RegisteredAddress>) -> PeerHello {
        let last = self.replica.log().last_entry_id();
        PeerHello {
            protocol_versions: PEER_VERSIONS,
            cluster: self.settings.cluster,
            timeline: self.settings.timeline,
            broker: self.settings.broker,
            incarnation: self.settings.incarnation,
            boot_id,
            feature_level: self.settings.feature_level,
            first_index: self.replica.log().first_index(),
            last_entry: (last.index, last.term, last.chained_crc),
            registered_address,
        }
    }
}
