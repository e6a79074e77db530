//! The results of a whole `bench append` sweep, and their text output.

use sequor_cli::bench_report::host_info::HostInfo;
use sequor_cli_common::terminal::{
    humanize::format_number,
    table::{RowStyle, Table},
};
use serde::Serialize;

use super::{
    append_result::AppendBenchResult,
    hardware_limits::HardwareLimits,
    output_format::format_micros,
    result_interpretation::{missed_load_warning, tuning_advice, warnings},
};

/// The settings that the sweep ran with.
#[derive(Clone, Debug, Serialize)]
pub(super) struct SweepSettings {
    pub(super) seconds: u64,
    /// The fixed part of the warm-up, which does not depend on the round-trip time.
    pub(super) warm_up_ms: u64,
    pub(super) acks: &'static str,
    /// `own` if the benchmark started the cluster, `existing` if it used a running one.
    pub(super) cluster: &'static str,
    /// Broker configuration keys that override the defaults.
    pub(super) set: Vec<String>,
    /// The combinations that were skipped, with the reasons.
    pub(super) skipped: Vec<String>,
}

/// The results of a sweep, with the host and the settings.
#[derive(Debug, Serialize)]
pub(super) struct SweepResults {
    pub(super) machine: HostInfo,
    pub(super) settings: SweepSettings,
    pub(super) limits: Option<HardwareLimits>,
    pub(super) results: Vec<AppendBenchResult>,
    pub(super) advice: Vec<String>,
    /// Warnings about individual results.
    pub(super) warnings: Vec<String>,
}

impl SweepResults {
    /// Derives the advice and the warnings from the results.
    pub(super) fn derive_advice_and_warnings(&mut self, is_complete: bool) {
        self.advice = tuning_advice(&self.results);
        self.warnings = self.results.iter().flat_map(warnings).collect();
        if !is_complete {
            self.warnings.push("the results are incomplete: the sweep ended early".to_owned());
        }
    }

    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        if let Some(limits) = &self.limits {
            for (name, value) in limits.table_rows() {
                text.push_str(&format!("{name:<36}{value}\n"));
            }
            text.push('\n');
        }

        text.push_str(&format_table(&self.results));
        text.push('\n');
        let shares = self.limits.iter().flat_map(|limits| limits.describe_results_vs_limits(&self.results));
        for sentence in shares.chain(self.advice.iter().chain(&self.warnings).cloned()) {
            text.push_str(&(sentence + "\n"));
        }
        text
    }
}

/// Formats the measurements as a table.
fn format_table(outcomes: &[AppendBenchResult]) -> String {
    let mut table = Table::new([
        "brokers",
        "rtt",
        "size",
        "batch",
        "in flight",
        "records/s",
        "MB/s",
        "p50",
        "p99",
        "p99.9",
        "rec/sync",
        "dgrams/cycle",
        "cpu us/rec",
        "client",
        "RSS MB",
    ]);

    let absent = || "-".to_owned();
    let ratio = |value: Option<f64>| value.map_or_else(absent, format_number);
    for outcome in outcomes {
        let AppendBenchResult { latency, costs, .. } = outcome;
        let load_mode = match (outcome.in_flight, outcome.rate) {
            (Some(count), _) => count.to_string(),
            (None, rate) => format!("{}/s", rate.unwrap_or(0)),
        };
        let is_steady = costs.elections.unwrap_or(0) == 0
            && outcome.relay_overflowed == 0
            && missed_load_warning(outcome).is_none();
        table.add_row(
            if is_steady { RowStyle::Plain } else { RowStyle::Bad },
            [
                outcome.brokers.to_string(),
                outcome.rtt_us.map_or_else(absent, format_micros),
                outcome.size.to_string(),
                outcome.batch.to_string(),
                load_mode,
                ratio(outcome.records_per_s),
                ratio(outcome.bytes_per_s.map(|bytes| bytes / 1e6)),
                outcome.format_latency(latency.p50_us),
                outcome.format_latency(latency.p99_us),
                outcome.format_latency(latency.p999_us),
                ratio(costs.records_per_sync),
                ratio(costs.datagrams_per_cycle),
                ratio(costs.broker_cpu_us_per_record),
                ratio(costs.client_cpu_us_per_record),
                costs.rss_bytes.map_or_else(absent, |bytes| format_number(bytes as f64 / 1e6)),
            ],
        );
    }
    table.render_text(0..15)
}

#[cfg(test)]
mod tests {
    use super::{super::append_result::sample_result, *};

    #[test]
    fn advice_and_progress_show_the_same_rate_as_the_table() {
        let outcomes = [sample_result(1, 1, 38.5), sample_result(100, 1, 3849.5)];
        let table = format_table(&outcomes);
        let advice = tuning_advice(&outcomes).concat();
        for (outcome, rate) in outcomes.iter().zip(["38.5", "3,850"]) {
            assert!(table.contains(&format!(" {rate} ")), "{table}");
            assert!(advice.contains(&format!(" {rate}/s")), "{advice}");
            assert!(outcome.summary().starts_with(&format!("{rate} ")), "{}", outcome.summary());
        }
    }

    #[test]
    fn table_has_one_row_per_result() {
        assert_eq!(format_table(&[sample_result(10, 1, 1e4), sample_result(1, 1, 1e3)]).lines().count(), 3);
    }
}
