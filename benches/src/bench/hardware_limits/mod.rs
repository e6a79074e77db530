//! The hardware limits of this host, which bound any system that runs on it.
//!
//! | file | contents |
//! |---|---|
//! | `disk.rs` | fdatasync latency with one and with three writers; sequential write throughput |
//! | `quic.rs` | QUIC round-trip latency and bulk throughput |
//! | `checksum_throughput.rs` | throughput of checksums and of building batches |
//!
//! The measured limits give two upper bounds on throughput, which the report's charts show as lines:
//!
//! ```text
//!   sequential appends   1 / ( client RTT + q  +  broker RTT + q  +  F )    q: QUIC round trip, F: fdatasync
//!   disk                 D / brokers                                        D: sequential writes to one shared disk
//! ```
//!
//! The leader syncs in parallel with its followers. A single broker does not replicate, so its broker RTT and second q
//! are zero.

mod checksum_throughput;
mod disk;
mod quic;

use std::path::Path;

use sequor_cli_common::{exit_codes::CliError, terminal::humanize::format_number};
use serde::Serialize;

use super::{append_result::AppendBenchResult, output_format::format_micros};

/// Microseconds in a second.
const SECOND_US: f64 = 1e6;

/// The measured limits of this host's disk, QUIC stack and memory.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct HardwareLimits {
    /// Latency of writing and syncing 4 KiB in a preallocated file, with one writer.
    pub(super) fdatasync_p50_us: u64,
    pub(super) fdatasync_p99_us: u64,
    /// Latency of writing and syncing 4 KiB with three concurrent writers.
    pub(super) fdatasync_3_p50_us: u64,
    pub(super) fdatasync_3_p99_us: u64,
    /// Sequential write throughput, with one sync at the end.
    pub(super) write_bytes_per_s: f64,
    /// Round-trip time of 256 bytes on one QUIC stream over loopback.
    pub(super) quic_ping_pong_p50_us: u64,
    pub(super) quic_ping_pong_p99_us: u64,
    /// Throughput of one QUIC stream over loopback, with one thread at each end.
    pub(super) quic_bulk_bytes_per_s: f64,
    /// CRC-32 throughput of one thread.
    pub(super) crc_bytes_per_s: f64,
    /// Throughput of copying, hashing and sealing a prebuilt batch, which the benchmark client does for each request.
    pub(super) seal_bytes_per_s: f64,
    /// Throughput of building and sealing the same batch of 256-byte values record by record.
    pub(super) push_bytes_per_s: f64,
}

impl HardwareLimits {
    /// Measures the limits, using temporary files in `dir`. Blocks for several seconds.
    ///
    /// # Errors
    /// Fails if a file or socket operation fails.
    pub(super) fn measure(dir: &Path) -> Result<Self, CliError> {
        let one = disk::measure_fdatasync_latency(dir, 1)?;
        let three = disk::measure_fdatasync_latency(dir, 3)?;
        let write_bytes_per_s = disk::measure_write_throughput(dir)?;
        let (ping_pong, quic_bulk_bytes_per_s) = quic::measure_latency_and_throughput()?;
        Ok(Self {
            fdatasync_p50_us: one.value_at_quantile(0.5),
            fdatasync_p99_us: one.value_at_quantile(0.99),
            fdatasync_3_p50_us: three.value_at_quantile(0.5),
            fdatasync_3_p99_us: three.value_at_quantile(0.99),
            write_bytes_per_s,
            quic_ping_pong_p50_us: ping_pong.value_at_quantile(0.5),
            quic_ping_pong_p99_us: ping_pong.value_at_quantile(0.99),
            quic_bulk_bytes_per_s,
            crc_bytes_per_s: checksum_throughput::measure_crc_throughput(),
            seal_bytes_per_s: checksum_throughput::measure_batch_seal_throughput(),
            push_bytes_per_s: checksum_throughput::measure_batch_build_throughput(),
        })
    }

    /// Returns the upper bound in records per second for a client that waits for each record before it sends the next.
    /// Returns `None` for an existing cluster, to which this host's limits do not apply.
    pub(super) fn sequential_records_per_s_max(&self, outcome: &AppendBenchResult) -> Option<f64> {
        let to_leader = outcome.client_rtt_us? + self.quic_ping_pong_p50_us;
        let to_followers = if outcome.brokers > 1 { outcome.rtt_us? + self.quic_ping_pong_p50_us } else { 0 };
        // Use the faster of the two measurements, so that other disk activity does not lower the bound.
        let sync = self.fdatasync_p50_us.min(self.fdatasync_3_p50_us);
        Some(SECOND_US / (to_leader + to_followers + sync).max(1) as f64)
    }

    /// Returns the upper bound in records per second that the brokers' shared disk allows for records of `size` bytes.
    pub(super) fn disk_records_per_s_max(&self, brokers: u64, size: u64) -> f64 {
        self.write_bytes_per_s / (brokers * size.max(1)) as f64
    }

    /// Returns a label and a formatted value for each limit.
    pub(super) fn table_rows(&self) -> Vec<(&'static str, String)> {
        let pair = |p50, p99| format!("p50 {}, p99 {}", format_micros(p50), format_micros(p99));
        let rate = |bytes_per_s: f64| format!("{} MB/s", format_number(bytes_per_s / 1e6));
        vec![
            ("fdatasync of 4 KiB, one writer", pair(self.fdatasync_p50_us, self.fdatasync_p99_us)),
            ("fdatasync of 4 KiB, three writers", pair(self.fdatasync_3_p50_us, self.fdatasync_3_p99_us)),
            ("sequential writes, synced", rate(self.write_bytes_per_s)),
            ("QUIC round trip, 256 bytes", pair(self.quic_ping_pong_p50_us, self.quic_ping_pong_p99_us)),
            ("QUIC, one stream", rate(self.quic_bulk_bytes_per_s)),
            ("CRC-32, one thread", rate(self.crc_bytes_per_s)),
            ("client: seal a prebuilt batch", rate(self.seal_bytes_per_s)),
            ("client: push 256-byte records, seal", rate(self.push_bytes_per_s)),
        ]
    }

    /// Describes how close each measurement of sequential single-record appends came to its bound.
    pub(super) fn describe_results_vs_limits(&self, outcomes: &[AppendBenchResult]) -> Vec<String> {
        let is_sequential = |outcome: &&AppendBenchResult| outcome.batch == 1 && outcome.in_flight == Some(1);
        let share = |outcome: &AppendBenchResult| {
            let records_per_s = outcome.records_per_s?;
            let rtt_us = outcome.rtt_us?;
            let bound = self.sequential_records_per_s_max(outcome)?;
            let share = 100.0 * records_per_s / bound;
            let rtt = format_micros(rtt_us);
            let caveat =
                if share > 100.0 { "; the machine was busier when the limits were measured" } else { "" };
            Some(format!(
                "sequential appends, {} brokers, rtt {rtt}: {share:.0} % of the {} records/s that sync and \
                 network allow{caveat}",
                outcome.brokers,
                format_number(bound)
            ))
        };
        outcomes.iter().filter(is_sequential).filter_map(share).collect()
    }
}

#[cfg(test)]
pub(super) const EXAMPLE: HardwareLimits = HardwareLimits {
    fdatasync_p50_us: 100,
    fdatasync_p99_us: 200,
    fdatasync_3_p50_us: 150,
    fdatasync_3_p99_us: 400,
    write_bytes_per_s: 768e6,
    quic_ping_pong_p50_us: 50,
    quic_ping_pong_p99_us: 90,
    quic_bulk_bytes_per_s: 2e9,
    crc_bytes_per_s: 10e9,
    seal_bytes_per_s: 3e9,
    push_bytes_per_s: 1e9,
};

#[cfg(test)]
mod tests {
    use super::{super::append_result::sample_result, *};

    #[test]
    fn bounds_are_derived_from_the_measured_limits() {
        let bound = |brokers, rtt_us, client_rtt_us| {
            let rtt_us = Some(rtt_us);
            let client_rtt_us = Some(client_rtt_us);
            EXAMPLE.sequential_records_per_s_max(&AppendBenchResult {
                brokers,
                rtt_us,
                client_rtt_us,
                ..sample_result(1, 1, 0.0)
            })
        };
        assert_eq!(bound(3, 0, 0), Some(5000.0));
        assert_eq!(bound(1, 4800, 0), Some(1e6 / 150.0), "a single broker does not replicate");
        assert_eq!(bound(3, 4800, 0), Some(200.0), "one round trip to a follower");
        assert_eq!(bound(3, 4900, 4900), Some(100.0), "one round trip to the leader, one to a follower");
        assert_eq!(EXAMPLE.disk_records_per_s_max(3, 256), 1e6);

        let shares =
            EXAMPLE.describe_results_vs_limits(&[sample_result(1, 1, 4000.0), sample_result(8, 1, 9000.0)]);
        assert_eq!(shares.len(), 1);
        assert!(shares[0].ends_with("80 % of the 5,000 records/s that sync and network allow"), "{shares:?}");
        let impossible = EXAMPLE.describe_results_vs_limits(&[sample_result(1, 1, 6000.0)]);
        assert!(impossible[0].contains("120 % of") && impossible[0].contains("was busier"), "{impossible:?}");
        let disturbed = HardwareLimits { fdatasync_p50_us: 3000, fdatasync_3_p50_us: 100, ..EXAMPLE };
        assert_eq!(disturbed.sequential_records_per_s_max(&sample_result(1, 1, 0.0)), Some(5000.0));
    }
}
