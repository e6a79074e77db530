//! All that `bench append` has found, and how it is told to people.

use serde::Serialize;

use super::{
    advice::{advice, doubt, doubts},
    form::{short, time},
    limits::Limits,
    machine::Machine,
    outcome::Outcome,
};
use sequor_cli_common::terminal::{table::{Table, Tone}, words::grouped};

/// How the measurement was done.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Settings {
    pub(super) seconds: u64,
    /// The part of the warm-up that does not depend on the round trip.
    pub(super) warm_up_ms: u64,
    pub(super) acks: &'static str,
    /// `own` or `existing`.
    pub(super) cluster: &'static str,
    /// Keys of the brokers that were set beside the defaults.
    pub(super) set: Vec<String>,
    /// Combinations that were left out, and why.
    pub(super) left_out: Vec<String>,
}

/// Everything that was measured.
#[derive(Debug, Serialize)]
pub(super) struct Findings {
    pub(super) machine: Machine,
    pub(super) settings: Settings,
    pub(super) limits: Option<Limits>,
    pub(super) results: Vec<Outcome>,
    pub(super) advice: Vec<String>,
    /// Reasons to doubt single results.
    pub(super) doubts: Vec<String>,
}

impl Findings {
    /// Adds advice and doubts to the results.
    pub(super) fn judge(&mut self, is_whole: bool) {
        self.advice = advice(&self.results);
        self.doubts = self.results.iter().flat_map(doubts).collect();
        if !is_whole {
            self.doubts.push("this is not all that was to be measured: it ended before".to_owned());
        }
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        if let Some(limits) = &self.limits {
            for (name, value) in limits.rows() {
                text.push_str(&format!("{name:<36}{value}\n"));
            }
            text.push('\n');
        }
        text.push_str(&table(&self.results));
        text.push('\n');
        let shares = self.limits.iter().flat_map(|limits| limits.shares(&self.results));
        for sentence in shares.chain(self.advice.iter().chain(&self.doubts).cloned()) {
            text.push_str(&(sentence + "\n"));
        }
        text
    }
}

/// What is told to people of each measurement.
fn table(outcomes: &[Outcome]) -> String {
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
    let ratio = |value: Option<f64>| value.map_or_else(absent, short);
    for outcome in outcomes {
        let Outcome { latency, costs, .. } = outcome;
        let pressure = match (outcome.in_flight, outcome.rate) {
            (Some(count), _) => count.to_string(),
            (None, rate) => format!("{}/s", rate.unwrap_or(0)),
        };
        let is_steady =
            costs.elections.unwrap_or(0) == 0 && outcome.relay_overflowed == 0 && doubt(outcome).is_none();
        table.row(
            if is_steady { Tone::Plain } else { Tone::Bad },
            [
                outcome.brokers.to_string(),
                outcome.rtt_us.map_or_else(absent, time),
                outcome.size.to_string(),
                outcome.batch.to_string(),
                pressure,
                outcome.records_per_s.map_or_else(absent, |records| grouped(records.round() as u64)),
                ratio(outcome.bytes_per_s.map(|bytes| bytes / 1e6)),
                outcome.late(latency.p50_us),
                outcome.late(latency.p99_us),
                outcome.late(latency.p999_us),
                ratio(costs.records_per_sync),
                ratio(costs.datagrams_per_cycle),
                ratio(costs.broker_cpu_us_per_record),
                ratio(costs.client_cpu_us_per_record),
                costs.rss_bytes.map_or_else(absent, |bytes| short(bytes as f64 / 1e6)),
            ],
        );
    }
    table.text(0..15)
}

#[cfg(test)]
mod tests {
    use super::{super::outcome::example, *};

    #[test]
    fn each_outcome_has_a_row() {
        assert_eq!(table(&[example(10, 1, 1e4), example(1, 1, 1e3)]).lines().count(), 3);
    }
}
