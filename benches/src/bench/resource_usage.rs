//! The resource usage of a load, sampled from the brokers and the OS before and after the measurement window.
//!
//! | metric | source |
//! |---|---|
//! | fsyncs, blocks, entries, datagrams | the brokers' counters, as `status` shows them |
//! | CPU time, memory, bytes written to disk | `/proc` of the broker processes; absent for an existing cluster |
//! | the client's CPU time | the CPU clock of the client's single thread |
//!
//! A *cycle* is one group commit: the single entry that one event-loop iteration of the leader proposes.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use sequor_cli::local_cluster::process_stats::ProcessStats;
use sequor_cli_common::{cluster_status, exit_codes::CliError};
use sequor_client::{Client, Config, protocol::BrokerCounters};
use serde::Serialize;

/// Timeout for reading a loaded broker's counters, in addition to the round-trip time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Microseconds in a second.
const SECOND_US: u64 = 1_000_000;

/// A snapshot of the broker and process counters at one point in time.
#[derive(Clone, Debug)]
pub(super) struct ResourceSample {
    /// The counters summed over all brokers, or `None` if a broker did not respond.
    summed_broker_counters: Option<BrokerCounters>,
    process_stats: Option<ProcessStats>,
    client_cpu_us: u64,
}

impl ResourceSample {
    /// Takes a sample. Must be called on the client's thread, whose CPU time it reads.
    pub(super) async fn take(
        client: &Client,
        config: &Config,
        rtt: Duration,
        process_stats: Option<&[u32]>,
    ) -> Result<Self, CliError> {
        // Read the process statistics first, because querying the brokers adds to their CPU time.
        let process_stats = process_stats.map(ProcessStats::read).transpose()?;
        let cpu = clock_gettime(ClockId::ThreadCPUTime);
        let rows =
            cluster_status::fetch_status_rows(client, &config.brokers, RESPONSE_TIMEOUT + rtt * 2).await;
        let summed_broker_counters = rows
            .iter()
            .try_fold(BrokerCounters::default(), |sum, row| Some(add_counters(sum, row.counters?)));
        let client_cpu_us = cpu.tv_sec.unsigned_abs() * SECOND_US + cpu.tv_nsec.unsigned_abs() / 1000;
        Ok(Self { summed_broker_counters, process_stats, client_cpu_us })
    }
}

fn add_counters(one: BrokerCounters, other: BrokerCounters) -> BrokerCounters {
    combine_counters(one, other, u64::saturating_add)
}

fn combine_counters(one: BrokerCounters, other: BrokerCounters, with: fn(u64, u64) -> u64) -> BrokerCounters {
    BrokerCounters {
        log_syncs: with(one.log_syncs, other.log_syncs),
        vote_syncs: with(one.vote_syncs, other.vote_syncs),
        blocks: with(one.blocks, other.blocks),
        block_bytes: with(one.block_bytes, other.block_bytes),
        removed_bytes: with(one.removed_bytes, other.removed_bytes),
        proposals: with(one.proposals, other.proposals),
        batches: with(one.batches, other.batches),
        records: with(one.records, other.records),
        duplicates: with(one.duplicates, other.duplicates),
        elections_won: with(one.elections_won, other.elections_won),
        sends: with(one.sends, other.sends),
        datagrams_sent: with(one.datagrams_sent, other.datagrams_sent),
        bytes_sent: with(one.bytes_sent, other.bytes_sent),
        receives: with(one.receives, other.receives),
        datagrams_received: with(one.datagrams_received, other.datagrams_received),
        bytes_received: with(one.bytes_received, other.bytes_received),
    }
}

/// The resource usage of all brokers between two samples. A field is `None` if it could not be read, or if it is a
/// ratio and nothing was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct BrokerResourceUsage {
    /// Number of elections won in the window. Any election means that the load was not steady.
    pub(super) elections: Option<u64>,
    /// Number of fdatasync calls.
    pub(super) fdatasyncs: Option<u64>,
    /// Number of entries that the leader proposed.
    pub(super) cycles: Option<u64>,
    /// Number of records that one fdatasync on one broker made durable, on average.
    pub(super) records_per_sync: Option<f64>,
    pub(super) syncs_per_cycle: Option<f64>,
    /// Number of send system calls by the brokers per group commit.
    pub(super) sends_per_cycle: Option<f64>,
    /// Number of datagrams per group commit that the brokers sent to each other and to the client.
    pub(super) datagrams_per_cycle: Option<f64>,
    /// Total size in bytes of the datagrams sent per group commit.
    pub(super) net_bytes_per_cycle: Option<f64>,
    pub(super) net_bytes_per_payload_byte: Option<f64>,
    /// Number of log bytes that the brokers wrote per group commit.
    pub(super) log_bytes_per_cycle: Option<f64>,
    /// Number of log bytes that one broker wrote per byte of record values.
    pub(super) log_bytes_per_payload_byte: Option<f64>,
    /// Number of bytes written to disk by one broker per byte of record values, including segment preallocation.
    pub(super) disk_bytes_per_payload_byte: Option<f64>,
    pub(super) broker_cpu_us_per_record: Option<f64>,
    pub(super) client_cpu_us_per_record: Option<f64>,
    /// RssAnon + RssShmem of the largest broker at the end, in bytes.
    pub(super) rss_bytes: Option<u64>,
}

impl BrokerResourceUsage {
    /// Computes the usage between two samples, for a load with records of `size` bytes.
    pub(super) fn between(before: &ResourceSample, after: &ResourceSample, brokers: u64, size: u64) -> Self {
        let rss_bytes = after.process_stats.map(|processes| processes.largest_process_memory_bytes);
        let (Some(from), Some(to)) = (before.summed_broker_counters, after.summed_broker_counters) else {
            return Self { rss_bytes, ..Self::default() };
        };

        let delta = combine_counters(to, from, u64::saturating_sub);
        let per = |what: u64, of: u64| (of > 0).then(|| what as f64 / of as f64);
        let cycles = delta.proposals;
        let payload = delta.records * size;
        let syncs = delta.log_syncs + delta.vote_syncs;
        let processes = before.process_stats.zip(after.process_stats);
        let increase = |of: fn(&ProcessStats) -> u64| {
            processes.map(|(before, after)| of(&after).saturating_sub(of(&before)))
        };
        Self {
            elections: Some(delta.elections_won),
            fdatasyncs: Some(syncs),
            cycles: Some(cycles),
            records_per_sync: per(delta.records * brokers, syncs),
            syncs_per_cycle: per(syncs, cycles),
            sends_per_cycle: per(delta.sends, cycles),
            datagrams_per_cycle: per(delta.datagrams_sent, cycles),
            net_bytes_per_cycle: per(delta.bytes_sent, cycles),
            net_bytes_per_payload_byte: per(delta.bytes_sent, payload),
            log_bytes_per_cycle: per(delta.block_bytes, cycles),
            log_bytes_per_payload_byte: per(delta.block_bytes, payload * brokers),
            disk_bytes_per_payload_byte: increase(|processes| processes.written_bytes)
                .and_then(|written| per(written, payload * brokers)),
            broker_cpu_us_per_record: increase(|processes| processes.cpu_us)
                .and_then(|cpu| per(cpu, delta.records)),
            client_cpu_us_per_record: per(
                after.client_cpu_us.saturating_sub(before.client_cpu_us),
                delta.records,
            ),
            rss_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_ratios_of_counter_deltas() {
        let sample = |scale: u64, cpu: u64| ResourceSample {
            summed_broker_counters: Some(BrokerCounters {
                log_syncs: 30 * scale,
                proposals: 10 * scale,
                records: 1000 * scale,
                block_bytes: 330_000 * scale,
                sends: 60 * scale,
                datagrams_sent: 80 * scale,
                bytes_sent: 250_000 * scale,
                ..BrokerCounters::default()
            }),
            process_stats: Some(ProcessStats {
                cpu_us: cpu,
                written_bytes: 660_000 * scale,
                largest_process_memory_bytes: 1 << 20,
            }),
            client_cpu_us: cpu / 2,
        };

        let costs = BrokerResourceUsage::between(&sample(1, 1000), &sample(2, 9000), 3, 100);
        assert_eq!((costs.fdatasyncs, costs.cycles, costs.elections), (Some(30), Some(10), Some(0)));
        assert_eq!(costs.records_per_sync, Some(100.0));
        assert_eq!((costs.syncs_per_cycle, costs.datagrams_per_cycle), (Some(3.0), Some(8.0)));
        assert_eq!((costs.sends_per_cycle, costs.net_bytes_per_payload_byte), (Some(6.0), Some(2.5)));
        assert_eq!(costs.log_bytes_per_payload_byte, Some(1.1));
        assert_eq!(costs.disk_bytes_per_payload_byte, Some(2.2));
        assert_eq!((costs.broker_cpu_us_per_record, costs.client_cpu_us_per_record), (Some(8.0), Some(4.0)));
        assert_eq!(costs.rss_bytes, Some(1 << 20));
    }

    #[test]
    fn unavailable_metrics_are_none() {
        let foreign = ResourceSample {
            summed_broker_counters: Some(BrokerCounters::default()),
            process_stats: None,
            client_cpu_us: 0,
        };
        let costs = BrokerResourceUsage::between(&foreign, &foreign, 3, 100);
        assert_eq!((costs.rss_bytes, costs.broker_cpu_us_per_record), (None, None));
        assert_eq!((costs.cycles, costs.records_per_sync), (Some(0), None));
        let silent = ResourceSample { summed_broker_counters: None, ..foreign.clone() };
        assert_eq!(BrokerResourceUsage::between(&foreign, &silent, 3, 100), BrokerResourceUsage::default());
    }
}
