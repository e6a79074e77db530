//! The metrics of a broker, in the text format of Prometheus.
//!
//! Their names are a promise: dashboards and alerts use them. `docs/monitoring.md` explains them, and a test compares.
//! They hold the names of clients and of consumer groups, but no key and no record.

use std::{fmt, fs, time::UNIX_EPOCH};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet, prometheus_text},
    metrics::MetricType,
    registry::Registry,
};
use rustix::{
    param::page_size,
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};
use sequor_protocol::{Captured, Certified, Keys, Lag, Limited, Obstacle, POSITIONS, Role, Usage};

use super::board::{Board, Seen};
use crate::{core::Readiness, io::monitor::spread::Spread};

/// The type of the text, as HTTP names it.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Everything that the board says.
pub(super) fn text(board: &Board) -> String {
    let mut families = Families::default();
    let version = [("version", env!("CARGO_PKG_VERSION").to_owned())];
    families.gauge(
        "sequor_build_info",
        "The version of the broker's program. The value is always 1.",
        [(version, 1)],
    );
    let ready = u64::from(board.readiness().is_ok());
    families.one("sequor_ready", "Whether this broker takes part in writes: the answer of /readyz.", ready);
    if let Some(room) = *board.room.borrow() {
        families.one(
            "sequor_disk_free_bytes",
            "Room on the disk of the log that the broker can use.",
            room.free,
        );
        families.one("sequor_disk_size_bytes", "Size of the file system that holds the log.", room.size);
    }
    if let Some(seen) = board.seen() {
        families.raft(&seen);
        families.state(&seen);
        families.groups(&seen);
        families.captures(&seen);
        families.work(&seen);
        families.network(&seen);
    }
    families.process(board);
    families.text()
}

/// Metrics, each with its name, its meaning and its values, as Prometheus reads them:
///
/// ```text
/// # HELP sequor_peer_connected Whether this broker has a connection to the peer.
/// # TYPE sequor_peer_connected gauge
/// sequor_peer_connected{peer="2"} 1
/// sequor_peer_connected{peer="3"} 0
/// ```
#[derive(Debug, Default)]
pub struct Families(Vec<Family>);

/// One metric, with a value for each set of labels.
#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    samples: Vec<Sample>,
}

type Sample = (Vec<(&'static str, String)>, Value);

#[derive(Debug)]
enum Value {
    Integer(u64),
    Float(f64),
    Histogram(Spread),
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Family { name, help, kind, samples } in &self.0 {
            // The encoder appends this suffix to the name of each counter.
            let mut family = encoder.encode_descriptor(name.trim_end_matches("_total"), help, None, *kind)?;
            for (labels, value) in samples {
                let mut sample = family.encode_family(labels)?;
                match (kind, value) {
                    (MetricType::Counter, Value::Integer(value)) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(value, None)?;
                    }
                    (MetricType::Counter, Value::Float(value)) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(value, None)?;
                    }
                    (_, Value::Integer(value)) => sample.encode_gauge(value)?,
                    (_, Value::Float(value)) => sample.encode_gauge(value)?,
                    (_, Value::Histogram(times)) => {
                        sample.encode_histogram::<NoLabelSet>(times.sum_s, times.count, &times.buckets(), None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl Families {
    /// Encodes all metrics in the Prometheus text format 0.0.4.
    #[must_use]
    pub fn text(self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }

    fn raft(&mut self, seen: &Seen) {
        let status = &seen.status;
        let labels = [("cluster", seen.cluster.to_string()), ("broker", status.id.to_string())];
        self.gauge(
            "sequor_broker_info",
            "The cluster and the id of this broker. The value is always 1.",
            [(labels, 1)],
        );
        let leads = u64::from(status.role == Role::Leader);
        self.one("sequor_has_leader", "Whether this broker knows a leader.", status.leader.is_some().into());
        self.one("sequor_is_leader", "Whether this broker leads.", leads);
        self.one("sequor_term", "The Raft term. Each election begins a new one.", status.term);
        self.one("sequor_log_last_index", "The last entry in the log of this broker.", status.last_index);
        self.one(
            "sequor_log_commit_index",
            "The last entry that this broker knows to be committed.",
            status.commit,
        );
        self.one("sequor_log_applied_index", "The last entry in the state of this broker.", status.applied);
        self.one("sequor_log_first_offset", "The first offset that clients can read.", seen.first.0);
        self.one("sequor_log_end_offset", "The offset that the next record gets.", status.end.0);
        let can_grow = u64::from(!matches!(seen.readiness, Readiness::Full(_)));
        self.one(
            "sequor_log_can_grow",
            "Whether the broker has the disk, files and memory for the next segment of its log.",
            can_grow,
        );
    }

    fn state(&mut self, seen: &Seen) {
        self.one(
            "sequor_clock_off_seconds",
            "How far the clock of this machine is from the time on which the brokers agree.",
            seen.clock.ahead_ms.unsigned_abs() / 1000,
        );
        let usage = seen.state.0.usage();
        let all = |value: fn(&Usage) -> u64| {
            let label = |usage: &Usage| {
                let of = match usage.of {
                    Limited::Leases => "leases",
                    Limited::Locks => "locks",
                    Limited::Writers => "writers",
                    Limited::Names => "names",
                    Limited::Guards => "guards",
                    Limited::IdempotencyKeys => "once",
                    Limited::KeyBytes => "keys",
                    _ => "others",
                };
                let client = usage.client.clone().unwrap_or_default();
                ([("of", of.to_owned()), ("client", client)], value(usage))
            };
            usage.iter().map(label).collect::<Vec<_>>()
        };
        let help = "What the state of the cluster holds, for all that has a limit.";
        self.gauge("sequor_state_used", help, all(|usage| usage.count));
        self.gauge("sequor_state_max", "How much of it the state can hold.", all(|usage| usage.limit));
    }

    /// Only the leader tells of consumer groups: a broker that is cut off would tell how they were long ago.
    fn groups(&mut self, seen: &Seen) {
        if seen.status.role != Role::Leader {
            return;
        }
        let (state, log_time_ms) = &seen.state;
        let lags: Vec<_> = state.lags(&Keys::prefix(POSITIONS), *log_time_ms).collect();
        let mut of_each = |name, help, value: fn(&Lag) -> u64| {
            let labelled = |lag: &Lag| {
                let partition = lag.group.filter.partition.map(|partition| partition.number.to_string());
                (
                    [("group", lag.group.family().to_owned()), ("partition", partition.unwrap_or_default())],
                    value(lag),
                )
            };
            self.gauge(name, help, lags.iter().map(labelled));
        };
        of_each("sequor_group_lag_records", "Records that the group still has to process.", |lag| {
            lag.records
        });
        of_each(
            "sequor_group_waiting_seconds",
            "For how long records have waited, and it has processed none.",
            |lag| lag.waiting_ms / 1000,
        );
        of_each("sequor_group_members", "Members of the group that are active or stand by.", |lag| {
            lag.members
        });
        of_each(
            "sequor_group_failed",
            "Whether its command has failed, and it has processed nothing since.",
            |lag| (lag.group.fault.is_some() || lag.group.failures > 0).into(),
        );
        of_each("sequor_group_set_aside_records", "Records that the group has set aside.", |lag| {
            lag.set_aside
        });
        of_each(
            "sequor_group_trimmed",
            "Whether the log is trimmed beyond what the group has processed.",
            |lag| lag.may_have_missed().into(),
        );
    }

    /// The same for captures of databases.
    fn captures(&mut self, seen: &Seen) {
        if seen.status.role != Role::Leader {
            return;
        }
        let all = seen.state.0.captures();
        let mut of_each = |name, help, value: &dyn Fn(Captured) -> u64| {
            self.gauge(name, help, all.iter().map(|(name, it)| ([("capture", name.clone())], value(*it))));
        };
        of_each(
            "sequor_capture_silent_seconds",
            "For how long the capture has not read from its database.",
            &|it| it.age_s(seen.clock.now_ms),
        );
        of_each("sequor_capture_lag_seconds", "For how long changes had waited then.", &|it| it.lag_s.into());
        of_each("sequor_capture_lag_bytes", "WAL of the database that it had not read then.", &|it| {
            u64::from(it.lag_kib) << 10
        });
        of_each("sequor_capture_held_bytes", "WAL that the database kept for it then.", &|it| {
            u64::from(it.held_kib) << 10
        });
    }

    fn work(&mut self, seen: &Seen) {
        let counted = &seen.status.counters;
        let panics = seen.panics.iter().map(|panics| panics.count).sum();
        self.count(
            "sequor_operation_panics_total",
            "Panics in operations that this broker has contained.",
            panics,
        );
        let is_failing = seen.is_checkpoint_failing.into();
        self.one(
            "sequor_checkpoint_failing",
            "Whether the last checkpoint of this broker has failed.",
            is_failing,
        );
        self.count("sequor_elections_won_total", "Elections that this broker won.", counted.elections_won);
        self.count(
            "sequor_log_entries_proposed_total",
            "Entries that this broker wrote as leader.",
            counted.proposals,
        );
        self.count(
            "sequor_batches_appended_total",
            "Batches of records that this broker took as leader.",
            counted.batches,
        );
        self.count("sequor_records_appended_total", "Records in those batches.", counted.records);
        self.count(
            "sequor_batches_duplicate_total",
            "Batches that were sent again and had been written before.",
            counted.duplicates,
        );
        self.count("sequor_log_syncs_total", "Times that the log was synced to the disk.", counted.log_syncs);
        self.count(
            "sequor_vote_syncs_total",
            "Times that the vote was synced to the disk.",
            counted.vote_syncs,
        );
        self.count("sequor_log_blocks_written_total", "Blocks written to the log.", counted.blocks);
        self.count(
            "sequor_log_written_bytes_total",
            "Bytes written to the log, with padding.",
            counted.block_bytes,
        );
        self.count(
            "sequor_log_removed_bytes_total",
            "Bytes of the files that were removed from the beginning of the log.",
            counted.removed_bytes,
        );
        let help = "Time to write to the log or the vote, and to sync it.";
        self.spread("sequor_disk_sync_duration_seconds", help, [(None, &seen.syncs)]);
        let help = "Time of one pass of the broker's thread, which also sends the heartbeats.";
        self.spread("sequor_pass_duration_seconds", help, [(None, &seen.passes)]);
        let [control, requests] = &seen.answers;
        self.spread(
            "sequor_request_duration_seconds",
            "Time from a client's request to the answer. The stream `control` has the small and urgent ones.",
            [(Some(("stream", "control")), control), (Some(("stream", "requests")), requests)],
        );
    }

    fn network(&mut self, seen: &Seen) {
        self.one("sequor_clients_connected", "Clients that are connected.", seen.callers.clients);
        self.one("sequor_clients_max", "Clients that may be connected at once.", seen.callers.clients_max);
        let tries = seen.turned_away.map(|(by, times)| {
            let by = match by {
                Obstacle::NoPlace => "no_place",
                Obstacle::Limit => "limit",
                Obstacle::Certificate => "certificate",
            };
            (vec![("reason", by.to_owned())], Value::Integer(times))
        });
        let help = "Tries of clients to connect that this broker has refused.";
        self.put("sequor_clients_turned_away_total", help, MetricType::Counter, tries);
        let refused = seen.peers.iter().map(|(peer, _)| {
            let is_refused = seen.callers.peers_turned_away.iter().any(|refused| refused.peer == *peer);
            ([("peer", peer.to_string())], u64::from(is_refused))
        });
        let help = "Whether this broker refuses the certificate or the data of the peer.";
        self.gauge("sequor_peer_turned_away", help, refused);
        let peers = seen.peers.iter().map(|(peer, is_up)| ([("peer", peer.to_string())], u64::from(*is_up)));
        self.gauge("sequor_peer_connected", "Whether this broker has a connection to the peer.", peers);
        let counted = &seen.status.counters;
        self.count(
            "sequor_network_sent_bytes_total",
            "Bytes sent to clients and peers by UDP.",
            counted.bytes_sent,
        );
        self.count("sequor_network_received_bytes_total", "Bytes received by UDP.", counted.bytes_received);
        self.count("sequor_network_sent_datagrams_total", "UDP datagrams sent.", counted.datagrams_sent);
        self.count(
            "sequor_network_received_datagrams_total",
            "UDP datagrams received.",
            counted.datagrams_received,
        );
        let certificates = seen.certificates.iter().map(|certificate| {
            let of = match certificate.of {
                Certified::Broker => "broker",
                Certified::PeerAuthority => "ca_peers",
                Certified::ClientAuthority => "ca_clients",
                Certified::Files => "files",
            };
            ([("certificate", of.to_owned())], certificate.expires)
        });
        let clients = seen.client_certificates.iter();
        let clients = clients.map(|(expires, name)| ([("certificate", format!("client {name}"))], *expires));
        let certificates = certificates.chain(clients);
        let help =
            "When a certificate of this broker or of a connected client expires, in seconds since 1970.";
        self.gauge("sequor_certificate_expiry_timestamp_seconds", help, certificates);
    }

    /// What other programs tell of their process, by the same names.
    fn process(&mut self, board: &Board) {
        let began = board.began.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        self.put(
            "process_start_time_seconds",
            "When the broker started, in seconds since 1970.",
            MetricType::Gauge,
            [(vec![], Value::Float(began))],
        );
        let used = clock_gettime(ClockId::ProcessCPUTime);
        let used = used.tv_sec as f64 + used.tv_nsec as f64 / 1e9;
        self.put(
            "process_cpu_seconds_total",
            "Processor time that the process has used.",
            MetricType::Counter,
            [(vec![], Value::Float(used))],
        );
        let pages = fs::read_to_string("/proc/self/statm").ok();
        if let Some(pages) = pages.and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok()) {
            let bytes = pages * page_size() as u64;
            self.one(
                "process_resident_memory_bytes",
                "Memory of the process, with the parts of the log in it.",
                bytes,
            );
        }
        if let Ok(files) = fs::read_dir("/proc/self/fd") {
            self.one(
                "process_open_fds",
                "Files that the process has open. Each segment is one.",
                files.count() as u64,
            );
        }
        if let Some(most) = getrlimit(Resource::Nofile).current {
            self.one("process_max_fds", "Files that the process may have open.", most);
        }
    }

    /// A number that may fall.
    fn one(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.gauge(name, help, [([], value)]);
    }

    /// Adds a number that may fall, for each set of labels.
    pub fn gauge<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        values: impl IntoIterator<Item = ([(&'static str, String); N], u64)>,
    ) {
        let sample = |(labels, value): ([_; N], _)| (labels.into(), Value::Integer(value));
        self.put(name, help, MetricType::Gauge, values.into_iter().map(sample));
    }

    /// A number that only grows, and begins anew with the process.
    fn count(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.put(name, help, MetricType::Counter, [(vec![], Value::Integer(value))]);
    }

    /// How long something took, for each label.
    fn spread<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        spreads: [(Option<(&'static str, &'static str)>, &Spread); N],
    ) {
        let samples = spreads.map(|(label, times)| {
            (label.into_iter().map(|(name, value)| (name, value.to_owned())).collect(), Value::Histogram(*times))
        });
        self.put(name, help, MetricType::Histogram, samples);
    }

    fn put(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
        samples: impl IntoIterator<Item = Sample>,
    ) {
        let samples: Vec<_> = samples.into_iter().collect();
        // A metric without samples is left out: that of the peers in a cluster of one broker, for example.
        if !samples.is_empty() {
            self.0.push(Family { name, help, kind, samples });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_text_is_what_prometheus_reads() {
        let mut families = Families::default();
        families.gauge("empty", "Nothing has it.", [([], 0); 0]);
        families.gauge(
            "odd",
            "A name of a user.",
            [([("of", "a\\b\"c\nd".to_owned()), ("n", "1".to_owned())], 7)],
        );
        let mut spread = Spread::default();
        spread.add(Duration::from_millis(1500));
        families.spread("took_seconds", "A time.", [(Some(("of", "x")), &spread)]);
        let text = families.text();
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
