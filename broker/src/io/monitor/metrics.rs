//! The metrics of a broker, in the Prometheus text format.
//!
//! Metric names are a stable interface: dashboards and alerts use them. `docs/metrics.md` documents them, and a test
//! checks that list. Labels contain the names of clients, topics and groups, but no keys or records.

use std::{cmp::Reverse, collections::BTreeMap, fmt, fs, sync::atomic::Ordering::Relaxed, time::UNIX_EPOCH};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet, prometheus_text},
    metrics::MetricType,
    registry::Registry,
};
use rustix::{
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};
use sequor_protocol::{
    CertificateKind, ConnectionRejectReason, GroupLag, LimitedResourceKind, LogPinHolder, RaftRole,
    ResourceUsage,
    stored::{Counter, IdSequenceDefinition, LastBackup, kinds},
};
use sequor_state::{state_machine::StateMachine, topics::topic::Topic};

use super::published_status::{MonitorState, StatusSnapshot};
use crate::{
    core::BrokerReadiness,
    io::{monitor::histogram::Histogram, relay::RelayMetrics},
    platform,
};

/// The HTTP content type of the Prometheus text format.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Maximum number of topics that have metrics, which bounds the number of time series.
const TOPICS_MAX: usize = 1000;

/// Renders all metrics.
pub(super) fn render(monitor_state: &MonitorState) -> String {
    let mut families = MetricsBuilder::default();
    let version = [("version", env!("CARGO_PKG_VERSION").to_owned())];
    families.add_gauge(
        "sequor_build_info",
        "The version of the broker. The value is always 1.",
        [(version, 1)],
    );

    let ready = u64::from(monitor_state.check_readiness().is_ok());
    families.add_unlabeled_gauge(
        "sequor_ready",
        "Whether this broker can take part in writes; the same as /readyz.",
        ready,
    );

    if let Some(disk_space) = *monitor_state.disk_space.borrow() {
        families.add_unlabeled_gauge(
            "sequor_disk_free_bytes",
            "Free space available to the broker on the file system that holds the log.",
            disk_space.free,
        );
        families.add_unlabeled_gauge(
            "sequor_disk_size_bytes",
            "Size of the file system that holds the log.",
            disk_space.size,
        );
    }

    if let Some(snapshot) = monitor_state.snapshot() {
        families.add_raft_metrics(&snapshot);
        families.add_space_metrics(&snapshot);
        families.add_upgrade_metrics(&snapshot);
        families.add_backup_metrics(&snapshot.state_and_log_time.0);
        families.add_state_metrics(&snapshot);
        families.add_transaction_metrics(&snapshot);
        families.add_group_metrics(&snapshot);
        families.add_topic_metrics(&snapshot);
        families.add_id_sequence_metrics(&snapshot);
        families.add_activity_metrics(&snapshot);
        families.add_network_metrics(&snapshot);
        families.add_relay_metrics(&monitor_state.relay);
    }

    families.add_process_metrics(monitor_state);
    families.into_text()
}

/// A builder for metrics in the Prometheus text format. Each metric has a name, a help text, and its samples:
///
/// ```text
/// # HELP sequor_peer_connected Whether this broker has a connection to the peer.
/// # TYPE sequor_peer_connected gauge
/// sequor_peer_connected{peer="2"} 1
/// sequor_peer_connected{peer="3"} 0
/// ```
#[derive(Debug, Default)]
pub struct MetricsBuilder(Vec<MetricFamily>);

/// One metric, with a value for each set of labels.
#[derive(Debug)]
struct MetricFamily {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    samples: Vec<MetricSample>,
}

type MetricSample = (Vec<(&'static str, String)>, MetricValue);

#[derive(Debug)]
enum MetricValue {
    Integer(u64),
    Float(f64),
    Histogram(Histogram),
}

impl Collector for MetricsBuilder {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for MetricFamily { name, help, kind, samples } in &self.0 {
            // The encoder appends this suffix to the name of each counter.
            let mut family = encoder.encode_descriptor(name.trim_end_matches("_total"), help, None, *kind)?;
            for (labels, value) in samples {
                let mut sample = family.encode_family(labels)?;
                match (kind, value) {
                    (MetricType::Counter, MetricValue::Integer(value)) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(value, None)?;
                    }
                    (MetricType::Counter, MetricValue::Float(value)) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(value, None)?;
                    }
                    (_, MetricValue::Integer(value)) => sample.encode_gauge(value)?,
                    (_, MetricValue::Float(value)) => sample.encode_gauge(value)?,
                    (_, MetricValue::Histogram(times)) => {
                        sample.encode_histogram::<NoLabelSet>(
                            times.sum_s,
                            times.count,
                            &times.buckets(),
                            None,
                        )?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl MetricsBuilder {
    /// Encodes all metrics in the Prometheus text format 0.0.4.
    #[must_use]
    pub fn into_text(self) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }

    fn add_raft_metrics(&mut self, snapshot: &StatusSnapshot) {
        let status = &snapshot.status;
        let labels = [("cluster", snapshot.cluster.to_string()), ("broker", status.id.to_string())];
        self.add_gauge(
            "sequor_broker_info",
            "The cluster and the id of this broker. The value is always 1.",
            [(labels, 1)],
        );

        let is_leader = u64::from(status.role == RaftRole::Leader);
        self.add_unlabeled_gauge(
            "sequor_has_leader",
            "Whether this broker knows a leader.",
            status.leader.is_some().into(),
        );
        self.add_unlabeled_gauge("sequor_is_leader", "Whether this broker is the leader.", is_leader);
        self.add_unlabeled_gauge("sequor_term", "The current Raft term.", status.term);
        self.add_unlabeled_gauge(
            "sequor_log_last_index",
            "The index of the last entry in this broker's log.",
            status.last_index,
        );
        self.add_unlabeled_gauge(
            "sequor_log_commit_index",
            "The highest index that this broker knows to be committed.",
            status.commit,
        );
        self.add_unlabeled_gauge(
            "sequor_log_applied_index",
            "The index of the last entry that this broker has applied.",
            status.applied,
        );
        self.add_unlabeled_gauge(
            "sequor_log_first_offset",
            "The first offset that clients can read.",
            snapshot.first_offset.0,
        );
        self.add_unlabeled_gauge(
            "sequor_log_end_offset",
            "The offset that the next committed record will get.",
            status.end.0,
        );

        let can_grow = u64::from(!matches!(snapshot.readiness, BrokerReadiness::Full(_)));
        self.add_unlabeled_gauge(
            "sequor_log_can_grow",
            "Whether the broker has the disk space, file descriptors and memory for the next log segment.",
            can_grow,
        );
    }

    fn add_state_metrics(&mut self, snapshot: &StatusSnapshot) {
        self.add_unlabeled_gauge(
            "sequor_clock_offset_seconds",
            "Absolute offset of the local clock from the time that the brokers agree on.",
            snapshot.clock.ahead_ms.unsigned_abs() / 1000,
        );

        let pinned = LogPinHolder::LABELS.map(|label| {
            let pins = snapshot.retention.pins.iter().filter(|pin| pin.holder.metric_label() == label);
            ([("holder", label.to_owned())], pins.map(|pin| pin.bytes).max().unwrap_or(0))
        });
        self.add_gauge(
            "sequor_log_pinned_bytes",
            "Size of the log segments that each kind of holder keeps.",
            pinned,
        );
        let mut usage = snapshot.state_and_log_time.0.resource_usage();
        usage.push(snapshot.checkpoint_size_usage.clone());
        usage.extend(snapshot.memory_usage.clone());

        let all = |value: fn(&ResourceUsage) -> u64| {
            let label = |usage: &ResourceUsage| {
                let of = match usage.of {
                    LimitedResourceKind::Leases => "leases",
                    LimitedResourceKind::Locks => "locks",
                    LimitedResourceKind::Writers => "anonymous_producers",
                    LimitedResourceKind::Names => "producer_names",
                    LimitedResourceKind::Topics => "topics",
                    LimitedResourceKind::Fences => "fences",
                    LimitedResourceKind::IdempotencyKeys => "idempotency_keys",
                    LimitedResourceKind::ProducerFences => "producer_fences",
                    LimitedResourceKind::Transactions => "transactions",
                    LimitedResourceKind::RecordBytes => "record_bytes",
                    LimitedResourceKind::KeyBytes => "key_bytes",
                    LimitedResourceKind::CheckpointBytes => "checkpoint_bytes",
                    LimitedResourceKind::MemoryBytes => "memory_bytes",
                    _ => "others",
                };
                let client = usage.client.clone().unwrap_or_default();
                ([("resource", of.to_owned()), ("client", client)], value(usage))
            };
            usage.iter().map(label).collect::<Vec<_>>()
        };

        let help = "Current usage of each limited resource in the state machine.";
        self.add_gauge("sequor_state_used", help, all(|usage| usage.count));
        self.add_gauge(
            "sequor_state_max",
            "The limit of each resource in the state machine.",
            all(|usage| usage.limit),
        );
    }

    fn add_space_metrics(&mut self, snapshot: &StatusSnapshot) {
        self.add_counter(
            "sequor_log_relocated_bytes_total",
            "Bytes of live data copied to the end of the log, so that old segments can be deleted.",
            snapshot.retention.relocated_bytes,
        );

        let Some(space) = snapshot.retention.space else { return };
        self.add_unlabeled_gauge(
            "sequor_log_live_bytes",
            "Size of the retained records, values, key history and staged batches.",
            space.live_bytes,
        );
        self.add_unlabeled_gauge(
            "sequor_log_live_limit_bytes",
            "Size of the live data above which the broker has no space for appends.",
            space.live_bytes_max,
        );
        self.add_unlabeled_gauge(
            "sequor_disk_pressure",
            "Scarcity of disk space: 0 normal, 1 short, 2 appends wait for reclaiming, 3 full of live data.",
            space.pressure as u64,
        );
    }

    /// Adds the metrics of the largest topics. Only the leader reports them, like those of consumer groups.
    fn add_topic_metrics(&mut self, snapshot: &StatusSnapshot) {
        if snapshot.status.role != RaftRole::Leader {
            return;
        }

        let mut topics: Vec<_> = snapshot.state_and_log_time.0.topics().iter_named().collect();
        topics.sort_by_key(|(_, topic)| Reverse(topic.stored_bytes()));
        topics.truncate(TOPICS_MAX);
        let mut add_gauge = |name, help, value: fn(&Topic) -> u64| {
            self.add_gauge(
                name,
                help,
                topics.iter().map(|(name, topic)| ([("topic", name.to_string())], value(topic))),
            );
        };

        add_gauge("sequor_topic_first_offset", "Topic offset of the first readable record.", |topic| {
            topic.first_offset().0
        });
        add_gauge("sequor_topic_end_offset", "Topic offset that the next record will get.", |topic| {
            topic.end_offset().0
        });
        add_gauge(
            "sequor_topic_size_bytes",
            "Stored size of the topic's readable batches.",
            Topic::stored_bytes,
        );
    }

    /// Adds the consumer group metrics. Only the leader reports them, because a broker that is cut off from the cluster
    /// would report stale values.
    fn add_group_metrics(&mut self, snapshot: &StatusSnapshot) {
        if snapshot.status.role != RaftRole::Leader {
            return;
        }

        let (state, log_time_ms) = &snapshot.state_and_log_time;
        let lags: Vec<_> = state.group_lags(&kinds::GROUP_OFFSET.all_keys(), *log_time_ms).collect();
        let mut add_gauge = |name, help, value: fn(&GroupLag) -> u64| {
            let labelled = |lag: &GroupLag| {
                let partition = lag.group.filter.partition.map(|partition| partition.number.to_string());
                (
                    [
                        ("group", lag.group.parent_or_own_name().to_owned()),
                        ("partition", partition.unwrap_or_default()),
                    ],
                    value(lag),
                )
            };
            self.add_gauge(name, help, lags.iter().map(labelled));
        };

        add_gauge("sequor_group_lag_records", "Records that the group still has to process.", |lag| {
            lag.records
        });
        add_gauge(
            "sequor_group_lag_seconds",
            "How long records have been pending without the group processing any.",
            |lag| lag.waiting_ms / 1000,
        );
        add_gauge("sequor_group_members", "Number of active and standby members of the group.", |lag| {
            lag.members
        });
        add_gauge(
            "sequor_group_failed",
            "Whether the group's command has failed and no record has been processed since.",
            |lag| (lag.group.last_error.is_some() || lag.group.failures > 0).into(),
        );
        add_gauge("sequor_group_dead_letter_records", "Number of dead letters of the group.", |lag| {
            lag.dead_letters
        });
        add_gauge(
            "sequor_group_trimmed",
            "Whether records are removed after the group's committed offset.",
            |lag| lag.may_have_missed_records().into(),
        );
    }

    /// Adds the metrics of id sequences. Only the leader reports them.
    fn add_id_sequence_metrics(&mut self, snapshot: &StatusSnapshot) {
        /// Maximum number of sequences that are exported, in the order of their names.
        const SEQUENCES_MAX: usize = 10_000;

        if snapshot.status.role != RaftRole::Leader {
            return;
        }
        let state = &snapshot.state_and_log_time.0;
        let definitions: BTreeMap<_, IdSequenceDefinition> =
            state.decode_inline_values(kinds::ID_DEFINITION, SEQUENCES_MAX).collect();

        let mut next_ids = Vec::new();
        let mut remaining_ids = Vec::new();
        for (key, Counter(next)) in state.decode_inline_values(kinds::ID_COUNTER, SEQUENCES_MAX) {
            let Some((name, [])) = kinds::ID_COUNTER.parse(&key) else { continue };
            let definition = definitions.get(&kinds::ID_DEFINITION.key(name)).copied().unwrap_or_default();
            if !definition.is_deleted {
                let labels = [("sequence", name.to_owned())];
                next_ids.push((labels.clone(), next));
                remaining_ids.push((labels, definition.remaining_ids(next)));
            }
        }
        self.add_gauge(
            "sequor_sequence_next_id",
            "The first id that the sequence has not allocated.",
            next_ids,
        );
        self.add_gauge(
            "sequor_sequence_remaining_ids",
            "Number of ids up to the sequence's maximum.",
            remaining_ids,
        );
    }

    fn add_transaction_metrics(&mut self, snapshot: &StatusSnapshot) {
        let (state, log_time_ms) = &snapshot.state_and_log_time;
        let open = || state.staging().open_transactions();
        self.add_unlabeled_gauge(
            "sequor_transactions_open",
            "Number of open staged transactions.",
            open().count() as u64,
        );
        self.add_unlabeled_gauge(
            "sequor_transactions_staged_bytes",
            "Stored size of the batches of all open transactions.",
            open().map(|transaction| transaction.bytes).sum(),
        );

        let ages_ms = open().map(|transaction| log_time_ms.saturating_sub(transaction.began_at_ms));
        self.add_unlabeled_gauge(
            "sequor_transactions_oldest_age_seconds",
            "Age of the oldest open transaction, or 0 if there is none.",
            ages_ms.max().unwrap_or(0) / 1000,
        );
    }

    fn add_upgrade_metrics(&mut self, snapshot: &StatusSnapshot) {
        let levels = snapshot.feature_levels;
        self.add_unlabeled_gauge(
            "sequor_feature_level",
            "The feature level of the cluster.",
            levels.active.into(),
        );
        self.add_unlabeled_gauge(
            "sequor_supported_feature_level",
            "The highest feature level that this broker supports.",
            levels.supported.into(),
        );
        self.add_unlabeled_gauge(
            "sequor_quarantined",
            "Whether this broker has committed entries that the cluster has lost.",
            (snapshot.readiness == BrokerReadiness::Quarantined).into(),
        );
        self.add_unlabeled_gauge(
            "sequor_diverged_followers",
            "Number of followers whose state hash differs from this leader's.",
            snapshot.diverged_follower_count,
        );
    }

    fn add_backup_metrics(&mut self, state: &StateMachine) {
        let last: Option<LastBackup> = state.inline_value(&kinds::LAST_BACKUP.key(kinds::CLUSTER));
        self.add_unlabeled_gauge(
            "sequor_last_backup_timestamp_seconds",
            "When the last complete backup started, in Unix time. 0 if there is none.",
            last.map_or(0, |last| last.started_ms / 1000),
        );
        let recovery = state.recovery_state();
        self.add_unlabeled_gauge(
            "sequor_recovery_paused",
            "Whether id sequences or tasks are paused after a restore or lost commits.",
            recovery.is_some_and(|recovery| recovery.is_paused()).into(),
        );
    }

    fn add_activity_metrics(&mut self, snapshot: &StatusSnapshot) {
        let counters = &snapshot.status.counters;
        let panics = snapshot.panic_counts.iter().map(|panics| panics.count).sum();
        self.add_counter(
            "sequor_operation_panics_total",
            "Panics in operations that this broker has caught.",
            panics,
        );

        let is_failing = snapshot.is_checkpoint_failing.into();
        self.add_unlabeled_gauge(
            "sequor_checkpoint_failing",
            "Whether the last checkpoint of this broker has failed.",
            is_failing,
        );
        self.add_counter(
            "sequor_elections_won_total",
            "Elections that this broker won.",
            counters.elections_won,
        );
        self.add_counter(
            "sequor_log_entries_proposed_total",
            "Entries that this broker proposed as the leader.",
            counters.proposals,
        );
        self.add_counter(
            "sequor_batches_appended_total",
            "Record batches that this broker appended as the leader.",
            counters.batches,
        );
        self.add_counter(
            "sequor_records_appended_total",
            "Records that this broker appended as the leader.",
            counters.records,
        );
        self.add_counter(
            "sequor_batches_duplicate_total",
            "Retried batches that were recognized as duplicates.",
            counters.duplicates,
        );
        self.add_counter("sequor_log_syncs_total", "Number of fsyncs of the log.", counters.log_syncs);
        self.add_counter(
            "sequor_vote_syncs_total",
            "Number of fsyncs of the vote file.",
            counters.vote_syncs,
        );
        self.add_counter("sequor_log_blocks_written_total", "Blocks written to the log.", counters.blocks);
        self.add_counter(
            "sequor_log_written_bytes_total",
            "Bytes written to the log, with padding.",
            counters.block_bytes,
        );
        self.add_counter(
            "sequor_log_removed_bytes_total",
            "Bytes of segment files deleted from the start of the log.",
            counters.removed_bytes,
        );

        let help = "Time to write and fsync the log or the vote.";
        self.add_histogram("sequor_disk_sync_duration_seconds", help, [(None, &snapshot.fsync_latency)]);
        let help =
            "Duration of one event-loop iteration of the broker's thread, which also sends the heartbeats.";
        self.add_histogram("sequor_loop_duration_seconds", help, [(None, &snapshot.iteration_durations)]);

        let [control, requests] = &snapshot.request_latencies;
        self.add_histogram(
            "sequor_request_duration_seconds",
            "Time from a client's request to its response. The stream `control` carries the small and urgent requests.",
            [(Some(("stream", "control")), control), (Some(("stream", "requests")), requests)],
        );
    }

    fn add_relay_metrics(&mut self, relay: &RelayMetrics) {
        let help = "Whether this broker listens on TCP, for clients that cannot use UDP.";
        self.add_unlabeled_gauge(
            "sequor_relay_tcp_listening",
            help,
            relay.is_listening_on_tcp.load(Relaxed).into(),
        );

        let help = "Client connections that this broker relays to a member.";
        self.add_unlabeled_gauge("sequor_relay_tunnels", help, relay.open_tunnel_count.load(Relaxed));
        let help = "Bytes that this broker has relayed, in both directions.";
        self.add_counter("sequor_relay_bytes_total", help, relay.forwarded_bytes.load(Relaxed));
        let help = "Connections to the relay that got no tunnel.";
        self.add_counter("sequor_relay_rejected_total", help, relay.rejected_tunnel_count.load(Relaxed));
    }

    fn add_network_metrics(&mut self, snapshot: &StatusSnapshot) {
        self.add_unlabeled_gauge(
            "sequor_clients_connected",
            "Number of connected clients.",
            snapshot.connections.clients,
        );
        self.add_unlabeled_gauge(
            "sequor_clients_max",
            "Maximum number of connected clients.",
            snapshot.connections.clients_max,
        );
        self.add_unlabeled_gauge(
            "sequor_subscriptions",
            "Number of tails and watches that this broker serves.",
            snapshot.subscriber_count,
        );

        let rejections = snapshot.rejected_connection_counts.map(|(by, times)| {
            let by = match by {
                ConnectionRejectReason::TooManyClients => "connections_max",
                ConnectionRejectReason::QuotaExceeded => "quota",
                ConnectionRejectReason::Certificate => "certificate",
            };
            (vec![("reason", by.to_owned())], MetricValue::Integer(times))
        });

        let help = "Client connection attempts that this broker has rejected.";
        self.add_family("sequor_clients_rejected_total", help, MetricType::Counter, rejections);
        let rejected = snapshot.is_connected_by_peer.iter().map(|(peer, _)| {
            let is_rejected = snapshot
                .connections
                .peers_rejected
                .iter()
                .any(|rejected| rejected.peer == *peer)
                || snapshot.connections.duplicate_processes.iter().any(|duplicate| duplicate.peer == *peer);
            ([("peer", peer.to_string())], u64::from(is_rejected))
        });
        let help =
            "Whether this broker rejects the peer's certificate or data directory, or a duplicate of it.";
        self.add_gauge("sequor_peer_rejected", help, rejected);

        let peers = snapshot
            .is_connected_by_peer
            .iter()
            .map(|(peer, is_up)| ([("peer", peer.to_string())], u64::from(*is_up)));
        self.add_gauge("sequor_peer_connected", "Whether this broker has a connection to the peer.", peers);

        let counters = &snapshot.status.counters;
        self.add_counter(
            "sequor_network_sent_bytes_total",
            "Bytes sent to clients and peers by UDP.",
            counters.bytes_sent,
        );
        self.add_counter(
            "sequor_network_received_bytes_total",
            "Bytes received by UDP.",
            counters.bytes_received,
        );
        self.add_counter(
            "sequor_network_sent_datagrams_total",
            "UDP datagrams sent.",
            counters.datagrams_sent,
        );
        self.add_counter(
            "sequor_network_received_datagrams_total",
            "UDP datagrams received.",
            counters.datagrams_received,
        );

        let certificates = snapshot.certificate_expiries.iter().map(|certificate| {
            let of = match &certificate.kind {
                CertificateKind::Broker => "broker",
                CertificateKind::PeerCa => "ca_peers",
                CertificateKind::ClientCa => "ca_clients",
                CertificateKind::UnusableFiles => "files",
                CertificateKind::Client(name) => &format!("client {name}"),
            };
            ([("certificate", of.to_owned())], certificate.expires)
        });
        let help = "When a certificate of this broker or of a recent client expires, in seconds since 1970.";
        self.add_gauge("sequor_certificate_expiry_timestamp_seconds", help, certificates);
    }

    /// Adds the standard Prometheus process metrics.
    fn add_process_metrics(&mut self, monitor_state: &MonitorState) {
        let start_time =
            monitor_state.start_time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        self.add_family(
            "process_start_time_seconds",
            "When the broker started, in seconds since 1970.",
            MetricType::Gauge,
            [(vec![], MetricValue::Float(start_time))],
        );

        let used = clock_gettime(ClockId::ProcessCPUTime);
        let used = used.tv_sec as f64 + used.tv_nsec as f64 / 1e9;
        self.add_family(
            "process_cpu_seconds_total",
            "CPU time that the process has used.",
            MetricType::Counter,
            [(vec![], MetricValue::Float(used))],
        );

        if let Some(bytes) = platform::resident_memory_bytes() {
            self.add_unlabeled_gauge(
                "process_resident_memory_bytes",
                "Resident memory of the process, including the mapped parts of the log.",
                bytes,
            );
        }

        if let Ok(files) = fs::read_dir(platform::OPEN_FILES_DIR) {
            self.add_unlabeled_gauge(
                "process_open_fds",
                "Number of open file descriptors. Each segment uses one.",
                files.count() as u64,
            );
        }

        if let Some(limit) = getrlimit(Resource::Nofile).current {
            self.add_unlabeled_gauge("process_max_fds", "Maximum number of open file descriptors.", limit);
        }
    }

    /// Adds a gauge without labels.
    fn add_unlabeled_gauge(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.add_gauge(name, help, [([], value)]);
    }

    /// Adds a gauge with one sample for each set of labels. Adds nothing if there are no samples.
    pub fn add_gauge<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        values: impl IntoIterator<Item = ([(&'static str, String); N], u64)>,
    ) {
        let sample = |(labels, value): ([_; N], _)| (labels.into(), MetricValue::Integer(value));
        self.add_family(name, help, MetricType::Gauge, values.into_iter().map(sample));
    }

    /// Adds a counter without labels.
    fn add_counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.add_family(name, help, MetricType::Counter, [(vec![], MetricValue::Integer(value))]);
    }

    /// Adds a histogram with one series for each label.
    fn add_histogram<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        histograms: [(Option<(&'static str, &'static str)>, &Histogram); N],
    ) {
        let samples = histograms.map(|(label, times)| {
            (
                label.into_iter().map(|(name, value)| (name, value.to_owned())).collect(),
                MetricValue::Histogram(*times),
            )
        });
        self.add_family(name, help, MetricType::Histogram, samples);
    }

    fn add_family(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
        samples: impl IntoIterator<Item = MetricSample>,
    ) {
        let samples: Vec<_> = samples.into_iter().collect();
        // Omit a metric that has no samples, such as the peer metrics in a single-broker cluster.
        if !samples.is_empty() {
            self.0.push(MetricFamily { name, help, kind, samples });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn output_is_in_the_prometheus_text_format() {
        let mut families = MetricsBuilder::default();
        families.add_gauge("empty", "Nothing has it.", [([], 0); 0]);
        families.add_gauge(
            "odd",
            "A name of a user.",
            [([("of", "a\\b\"c\nd".to_owned()), ("n", "1".to_owned())], 7)],
        );

        let mut histogram = Histogram::default();
        histogram.record(Duration::from_millis(1500));
        families.add_histogram("took_seconds", "A time.", [(Some(("of", "x")), &histogram)]);
        let text = families.into_text();
        let odd = "# HELP odd A name of a user.\n# TYPE odd gauge\nodd{of=\"a\\\\b\\\"c\\nd\",n=\"1\"} 7\n";
        let (start, took) = text.split_at(odd.len());
        assert_eq!(start, odd);

        let last = [
            r#"took_seconds_bucket{of="x",le="1"} 0"#,
            r#"took_seconds_bucket{of="x",le="2"} 1"#,
            r#"took_seconds_bucket{of="x",le="5"} 1"#,
            r#"took_seconds_bucket{of="x",le="10"} 1"#,
            r#"took_seconds_bucket{of="x",le="+Inf"} 1"#,
            r#"took_seconds_sum{of="x"} 1.5"#,
            r#"took_seconds_count{of="x"} 1"#,
        ];
        assert!(took.starts_with("# HELP took_seconds A time.\n# TYPE took_seconds histogram\n"), "{took}");
        assert!(took.ends_with(&format!("{}\n", last.join("\n"))), "{took}");
    }
}
