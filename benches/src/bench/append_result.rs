//! The result of one append measurement, and its text, JSON and CSV output.

use std::{borrow::Cow, time::Duration};

use sequor_cli_common::terminal::humanize::{format_number, format_thousands};
use serde::Serialize;
use serde_json::Value;

use super::{
    latency_recorder::{LatencyPercentiles, LoadMeter},
    output_format::format_latency,
    parameter_sweep::{LoadMode, SweepPoint},
    resource_usage::BrokerResourceUsage,
    target_cluster::ClusterUnderTest,
    warm_up_and_measure::TrialResult,
};

/// The throughput, latency and resource usage of one append load on one cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct AppendBenchResult {
    pub(super) brokers: u64,
    /// The emulated round-trip time between the brokers. `None` for an existing cluster.
    pub(super) rtt_us: Option<u64>,
    /// The emulated round-trip time between the client and the leader. `None` for an existing cluster.
    pub(super) client_rtt_us: Option<u64>,
    /// The brokers' heartbeat interval in milliseconds. `None` for an existing cluster, as is the election timeout
    /// below.
    pub(super) heartbeat_ms: Option<u64>,
    pub(super) election_ms: Option<u64>,
    /// `closed` if each response triggers the next request, `open` if requests follow a fixed schedule.
    pub(super) mode: &'static str,
    pub(super) batch: u64,
    /// Number of requests in flight, in a closed loop.
    pub(super) in_flight: Option<u64>,
    /// Target records per second, in an open loop.
    pub(super) rate: Option<u64>,
    pub(super) size: u64,
    pub(super) seconds: f64,
    /// Number of requests that completed in the measurement window.
    pub(super) requests: u64,
    /// Number of acknowledged records: `requests` times `batch`.
    pub(super) records: u64,
    /// Completed requests per second. `None` if no request completed, because such a window has no meaningful rate.
    pub(super) requests_per_s: Option<f64>,
    pub(super) records_per_s: Option<f64>,
    /// Bytes of record values per second, excluding framing.
    pub(super) bytes_per_s: Option<f64>,
    #[serde(flatten)]
    pub(super) latency: LatencyPercentiles,
    #[serde(flatten)]
    pub(super) costs: BrokerResourceUsage,
    /// Number of datagrams that the latency-injecting UDP proxy dropped because of overflow.
    pub(super) relay_overflowed: u64,
    /// Number of requests that were scheduled in the measurement window but never sent. `None` in a closed loop.
    pub(super) unsent_requests: Option<u64>,
}

/// The CSV columns: every JSON field, in a stable order.
pub(super) const COLUMNS: [&str; 39] = [
    "brokers",
    "rtt_us",
    "heartbeat_ms",
    "election_ms",
    "mode",
    "batch",
    "in_flight",
    "rate",
    "size",
    "seconds",
    "requests",
    "records",
    "requests_per_s",
    "records_per_s",
    "bytes_per_s",
    "mean_us",
    "p50_us",
    "p90_us",
    "p99_us",
    "p999_us",
    "max_us",
    "elections",
    "fdatasyncs",
    "cycles",
    "records_per_sync",
    "syncs_per_cycle",
    "sends_per_cycle",
    "datagrams_per_cycle",
    "net_bytes_per_cycle",
    "net_bytes_per_payload_byte",
    "log_bytes_per_cycle",
    "log_bytes_per_payload_byte",
    "disk_bytes_per_payload_byte",
    "broker_cpu_us_per_record",
    "client_cpu_us_per_record",
    "rss_bytes",
    "relay_overflowed",
    "unsent_requests",
    "client_rtt_us",
];

impl AppendBenchResult {
    pub(super) fn new(
        target: &ClusterUnderTest,
        point: &SweepPoint,
        length: Duration,
        TrialResult {
            recorder: meter,
            unsent_requests,
            resource_usage: costs,
            proxy_overflow_drops: overflowed,
        }: &TrialResult<LoadMeter>,
    ) -> Self {
        let seconds = length.as_secs_f64();
        let per_s = |count: u64| (meter.request_count() > 0).then(|| count as f64 / seconds);
        let (mode, in_flight, rate) = match point.load_mode {
            LoadMode::InFlight(count) => ("closed", Some(count), None),
            LoadMode::Rate(rate) => ("open", None, Some(rate)),
        };
        Self {
            brokers: target.setup.broker_count,
            rtt_us: target.broker_rtt_us(),
            client_rtt_us: target.client_rtt_us(),
            heartbeat_ms: target.timeouts().map(|timing| timing.heartbeat_ms),
            election_ms: target.timeouts().map(|timing| timing.election_ms),
            mode,
            batch: point.records_per_batch,
            in_flight,
            rate,
            size: point.record_bytes,
            seconds,
            requests: meter.request_count(),
            records: meter.record_count(),
            requests_per_s: per_s(meter.request_count()),
            records_per_s: per_s(meter.record_count()),
            bytes_per_s: per_s(meter.record_count() * point.record_bytes),
            latency: meter.latency_percentiles(*unsent_requests),
            costs: *costs,
            relay_overflowed: *overflowed,
            unsent_requests: rate.map(|_| *unsent_requests),
        }
    }

    /// Returns a label that describes a load.
    pub(super) fn sweep_point_label(point: &SweepPoint) -> String {
        let SweepPoint { records_per_batch, record_bytes, load_mode } = point;
        let how = match load_mode {
            LoadMode::InFlight(count) => format!("{count} in flight"),
            LoadMode::Rate(rate) => format!("{} records/s", format_thousands(*rate)),
        };
        format!("batch {records_per_batch} of {record_bytes} bytes, {how}")
    }

    /// Returns a one-line summary of the result.
    pub(super) fn summary(&self) -> String {
        match self.records_per_s {
            Some(records) => {
                format!(
                    "{} records/s, p99 {}",
                    format_number(records),
                    self.format_latency(self.latency.p99_us)
                )
            }
            None => "no request completed".to_owned(),
        }
    }

    /// Formats one of this result's latency percentiles.
    pub(super) fn format_latency(&self, us: Option<u64>) -> String {
        format_latency(us, self.unsent_requests.unwrap_or(0))
    }

    /// Returns a label that describes the measured load.
    pub(super) fn load_label(&self) -> String {
        let load_mode = match (self.in_flight, self.rate) {
            (Some(count), _) => LoadMode::InFlight(count),
            (None, rate) => LoadMode::Rate(rate.unwrap_or(0)),
        };
        Self::sweep_point_label(&SweepPoint {
            records_per_batch: self.batch,
            record_bytes: self.size,
            load_mode,
        })
    }
}

/// Formats results as CSV.
pub(super) fn format_csv(outcomes: &[AppendBenchResult]) -> String {
    let mut text = COLUMNS.join(",") + "\n";
    for outcome in outcomes {
        let value = serde_json::to_value(outcome).expect("the result serializes to JSON");
        let cells = COLUMNS.map(|column| match &value[column] {
            Value::Null => Cow::Borrowed(""),
            // No string field contains a comma, so no quoting is needed.
            Value::String(text) => Cow::Owned(text.clone()),
            number => Cow::Owned(number.to_string()),
        });
        text.push_str(&(cells.join(",") + "\n"));
    }
    text
}

#[cfg(test)]
pub(super) fn sample_result(batch: u64, in_flight: u64, records_per_s: f64) -> AppendBenchResult {
    AppendBenchResult {
        brokers: 3,
        rtt_us: Some(0),
        client_rtt_us: Some(0),
        heartbeat_ms: Some(30),
        election_ms: Some(150),
        mode: "closed",
        batch,
        in_flight: Some(in_flight),
        rate: None,
        size: 256,
        seconds: 3.0,
        requests: 30,
        records: 30 * batch,
        requests_per_s: Some(records_per_s / batch as f64),
        records_per_s: Some(records_per_s),
        bytes_per_s: Some(records_per_s * 256.0),
        latency: LatencyPercentiles {
            mean_us: Some(410.5),
            p50_us: Some(400),
            p90_us: Some(500),
            p99_us: Some(1240),
            p999_us: Some(12_400),
            max_us: Some(20_000),
        },
        costs: BrokerResourceUsage { records_per_sync: Some(12.5), ..BrokerResourceUsage::default() },
        relay_overflowed: 0,
        unsent_requests: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_and_json_have_the_same_fields() {
        let value = serde_json::to_value(sample_result(10, 1, 1e4)).unwrap();
        let mut fields: Vec<_> = value.as_object().unwrap().keys().map(String::as_str).collect();
        let mut columns = COLUMNS.to_vec();
        fields.sort_unstable();
        columns.sort_unstable();
        assert_eq!(fields, columns);
    }

    #[test]
    fn csv_format_is_stable() {
        let text = format_csv(&[sample_result(10, 1, 1e4)]);
        let lines: Vec<_> = text.lines().collect();
        let head = "brokers,rtt_us,heartbeat_ms,election_ms,mode,batch,in_flight,rate,size,seconds,requests,records,\
                    requests_per_s,records_per_s,bytes_per_s,mean_us,p50_us,p90_us,p99_us,p999_us,max_us,elections,\
                    fdatasyncs,cycles,records_per_sync,syncs_per_cycle,sends_per_cycle,datagrams_per_cycle,\
                    net_bytes_per_cycle,net_bytes_per_payload_byte,log_bytes_per_cycle,log_bytes_per_payload_byte,\
                    disk_bytes_per_payload_byte,broker_cpu_us_per_record,client_cpu_us_per_record,rss_bytes,\
                    relay_overflowed,unsent_requests,client_rtt_us";

        let row = "3,0,30,150,closed,10,1,,256,3.0,30,300,1000.0,10000.0,2560000.0,410.5,400,500,1240,12400,20000,\
                   ,,,12.5,,,,,,,,,,,,0,,0";
        assert_eq!(lines, [head, row]);
    }
}
