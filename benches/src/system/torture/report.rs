//! The final report of a chaos test: the injected faults, the history's statistics, and any violations.

use std::{collections::BTreeMap, time::Duration};

use sequor_cli::local_cluster::network_emulator::TrafficStats;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::{format_count_with_noun, format_elapsed, format_thousands},
};
use sequor_sim::consistency_check::{HistoryCheckResult, HistoryStats};
use serde::Serialize;

use super::leak_detection::ProcessResourceUsage;

/// Width of the label column in characters.
const LABEL_WIDTH: usize = 16;

/// A summary of a run: its parameters, faults and resource usage.
#[derive(Debug, Serialize)]
pub(super) struct RunSummary {
    pub(super) seed: u64,
    pub(super) brokers: usize,
    pub(super) producers: u64,
    /// Duration of the run until the last fault was healed.
    pub(super) seconds: f64,
    /// Number of times that each fault was injected.
    pub(super) faults: BTreeMap<String, u64>,
    /// The requested faults that were unavailable, with the reasons.
    pub(super) skipped: BTreeMap<String, String>,
    /// Number of client crashes.
    pub(super) client_crashes: u64,
    /// The longest time from healing a fault until all brokers had recovered, in milliseconds.
    pub(super) slowest_recovery_ms: u128,
    /// The peak resource usage of any broker while the cluster was healthy. `None` without `/proc`.
    pub(super) footprint: Option<ProcessResourceUsage>,
    pub(super) relay: TrafficStats,
}

/// The run's summary and the checker's results.
#[derive(Debug, Serialize)]
pub(super) struct ChaosTestReport<'a> {
    /// The summary of the run. `None` if only a history file was checked.
    #[serde(flatten)]
    pub(super) done: Option<&'a RunSummary>,
    pub(super) history: HistoryStats,
    pub(super) violations: u64,
    pub(super) holds: bool,
    pub(super) violation_messages: Vec<String>,
}

impl<'a> ChaosTestReport<'a> {
    pub(super) fn new(summary: Option<&'a RunSummary>, verdict: &HistoryCheckResult) -> Self {
        let listed = verdict.violations.iter().map(ToString::to_string).collect();
        Self {
            done: summary,
            history: verdict.stats,
            violations: verdict.violation_count,
            holds: verdict.is_ok(),
            violation_messages: listed,
        }
    }

    /// Formats the report as one JSON object.
    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("the report serializes to JSON") + "\n"
    }

    /// Formats the report as text.
    pub(super) fn to_text(&self) -> String {
        let mut text = String::new();
        let mut row = |label: &str, what: String| text += &format!("  {label:LABEL_WIDTH$}  {what}\n");
        if let Some(summary) = self.done {
            write_summary(summary, &mut row);
        }
        write_history_stats(&self.history, &mut row);
        for violation in &self.violation_messages {
            row("", violation.clone());
        }

        let verdict = if self.holds {
            "0 lost, 0 duplicated, order preserved: every guarantee held".to_owned()
        } else {
            format!("{} violations", format_thousands(self.violations))
        };
        row("verdict", verdict);
        text
    }

    /// Converts the report into the command's result.
    ///
    /// # Errors
    /// Fails if a guarantee was violated.
    pub(super) fn to_exit_result(&self) -> Result<(), CliError> {
        match self.violation_messages.first() {
            None => Ok(()),
            Some(first) => Err(CliExitCode::Error.with_message(format!(
                "the checker found {} violations; the first: {first}",
                self.violations
            ))),
        }
    }
}

fn write_summary(summary: &RunSummary, row: &mut impl FnMut(&str, String)) {
    let RunSummary { seed, brokers, producers, .. } = summary;
    row("cluster", format!("{brokers} brokers, {producers} producers, seed {seed}"));
    row("time", format_elapsed(Duration::from_secs_f64(summary.seconds)));
    for (fault, times) in &summary.faults {
        row("fault", format!("{fault} {} times", format_thousands(*times)));
    }

    for (fault, reason) in &summary.skipped {
        row("skipped", format!("{fault}: {reason}"));
    }
    row("clients", format!("crashed {} times", format_thousands(summary.client_crashes)));
    row("recovery", format!("{} ms at most", summary.slowest_recovery_ms));
    if let Some(footprint) = &summary.footprint {
        row("each broker", footprint.to_string());
    }

    let TrafficStats { received, lost, duplicated: doubled, reordered, .. } = summary.relay;
    let [received, lost, doubled, reordered] = [received, lost, doubled, reordered].map(format_thousands);
    row("network", format!("{received} datagrams; {lost} lost, {doubled} duplicated, {reordered} reordered"));
}

fn write_history_stats(seen: &HistoryStats, row: &mut impl FnMut(&str, String)) {
    let HistoryStats {
        requests,
        written,
        duplicates,
        already_written: known,
        rejected,
        unknown,
        records,
        ..
    } = *seen;

    let [requests, written, duplicates] = [requests, written, duplicates].map(format_thousands);
    let [known, rejected, unknown] = [known, rejected, unknown].map(format_thousands);
    row("requests", format!("{requests}: {written} acknowledged, {rejected} rejected, {unknown} unknown"));
    row(
        "",
        format!("{duplicates} of them were duplicates, and {known} more were reported as already committed"),
    );
    row("acknowledged", format!("{} records", format_thousands(records)));
    row(
        "log",
        format!(
            "{} records, read from the disks of {} brokers",
            format_thousands(seen.log_records),
            seen.logs
        ),
    );

    if seen.incomparable > 0 {
        let batches = format_count_with_noun(seen.incomparable, "batch");
        row("not compared", format!("{batches} of it: no writer sent a batch with the same boundaries"));
    }
    row("readers", format!("received {} records", format_thousands(seen.read)));
    row("end offsets", format!("{} responses", format_thousands(seen.ends)));
    row("keys", format!("{} responses", format_thousands(seen.keys)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passing_result(seen: HistoryStats) -> HistoryCheckResult {
        HistoryCheckResult { stats: seen, violations: Vec::new(), violation_count: 0 }
    }

    #[test]
    fn uncompared_batches_are_reported() {
        let text_for = |incomparable| {
            let verdict = passing_result(HistoryStats { incomparable, ..HistoryStats::default() });
            ChaosTestReport::new(None, &verdict).to_text()
        };
        assert!(!text_for(0).contains("not compared"), "{}", text_for(0));
        assert!(text_for(1234).contains("  not compared      1,234 batches of it: "), "{}", text_for(1234));
    }
}
