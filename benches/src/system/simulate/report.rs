//! The report of a simulation run, as text or JSON.

use std::{collections::BTreeMap, panic, time::Duration};

use sequor_cli_common::terminal::{
    humanize::{format_count_with_noun, format_thousands},
    table::{RowStyle, Table},
};
use sequor_sim::{FaultProfile, InvariantViolation, SimulationSummary};
use serde::Serialize;

/// The results of a simulation run: totals, state coverage, and the failing seed if there is one.
#[derive(Debug)]
pub(super) struct SimulationReport {
    pub(super) first_seed: u64,
    pub(super) profile: FaultProfile,
    /// Number of seeds that passed.
    pub(super) passed_seed_count: u64,
    pub(super) elapsed: Duration,
    pub(super) combined_summary: SimulationSummary,
    /// The fault schedule of the seed given with `--replay`.
    pub(super) fault_schedule: Option<Vec<String>>,
    pub(super) failure: Option<FailingSeed>,
}

/// A seed that violates a guarantee.
#[derive(Debug, Serialize)]
pub(super) struct FailingSeed {
    pub(super) seed: u64,
    /// The violation that occurs with all of the seed's faults.
    pub(super) violation: String,
    /// The smallest set of faults that still violates a guarantee.
    script: Vec<String>,
    /// Whether shrinking was skipped, so that `script` has all faults.
    is_unshrunk: bool,
    /// The violation that occurs with the faults in `script`.
    shrunk_violation: String,
}

impl FailingSeed {
    /// Shrinks a failing seed to the smallest set of faults that still fails. This runs the seed many times.
    pub(super) fn with_minimized_faults(
        seed: u64,
        profile: FaultProfile,
        violation: &InvariantViolation,
    ) -> Self {
        let description = violation.to_string();
        // If the violation is a panic, its location has already been printed once. Silence the repeats.
        let hook = panic::take_hook();
        panic::set_hook(Box::new(|_| {}));
        let shrunk = sequor_sim::shrink_fault_schedule(seed, profile);
        panic::set_hook(hook);

        match shrunk {
            Ok((script, still)) => {
                let script = script.display_lines().collect();
                let still = still.to_string();
                Self { seed, violation: description, script, is_unshrunk: false, shrunk_violation: still }
            }
            // The seed did not fail again, so the simulation is not deterministic. Report that.
            Err(_) => Self {
                seed,
                shrunk_violation: "none: the failure did not reproduce".to_owned(),
                violation: description,
                script: Vec::new(),
                is_unshrunk: false,
            },
        }
    }

    /// Describes a failing seed with all of its faults.
    pub(super) fn with_all_faults(seed: u64, profile: FaultProfile, violation: &InvariantViolation) -> Self {
        let description = violation.to_string();
        let script = sequor_sim::fault_schedule(seed, profile).display_lines().collect();
        Self {
            seed,
            shrunk_violation: description.clone(),
            violation: description,
            script,
            is_unshrunk: true,
        }
    }
}

#[derive(Serialize)]
struct ReportJson<'a> {
    start: u64,
    seeds: u64,
    seconds: f64,
    seeds_per_s: f64,
    simulated_s: f64,
    events: u64,
    acknowledged_batches: u64,
    delivered_records: u64,
    deaths: u64,
    reached: BTreeMap<&'static str, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    script: &'a Option<Vec<String>>,
    failure: &'a Option<FailingSeed>,
}

impl SimulationReport {
    fn seeds_per_s(&self) -> f64 {
        self.passed_seed_count as f64 / self.elapsed.as_secs_f64().max(f64::EPSILON)
    }

    fn simulated_time(&self) -> Duration {
        Duration::from_micros(self.combined_summary.time_to_quiescence_us)
    }

    pub(super) fn to_json(&self) -> String {
        let json = ReportJson {
            start: self.first_seed,
            seeds: self.passed_seed_count,
            seconds: self.elapsed.as_secs_f64(),
            seeds_per_s: self.seeds_per_s(),
            simulated_s: self.simulated_time().as_secs_f64(),
            events: self.combined_summary.event_count,
            acknowledged_batches: self.combined_summary.acknowledged_batches,
            delivered_records: self.combined_summary.delivered_records,
            deaths: self.combined_summary.crash_count,
            reached: self.combined_summary.coverage.iter().collect(),
            script: &self.fault_schedule,
            failure: &self.failure,
        };
        serde_json::to_string(&json).expect("the report serializes to JSON") + "\n"
    }

    pub(super) fn to_table(&self) -> String {
        let mut text = String::new();
        if let Some(script) = &self.fault_schedule {
            text += "Faults:\n\n";
            text.extend(script.iter().map(|line| format!("{line}\n")));
            text += "\n";
        }

        text += &self.coverage_table();
        text += &format!(
            "\n{} without a violation in {:.1} s ({:.1} seeds/s): {} of virtual time, {} acknowledged, {} delivered, \
             {} of brokers\n",
            format_count_with_noun(self.passed_seed_count, "seed"),
            self.elapsed.as_secs_f64(),
            self.seeds_per_s(),
            humantime::format_duration(Duration::from_secs(self.simulated_time().as_secs())),
            format_count_with_noun(self.combined_summary.acknowledged_batches, "batch"),
            format_count_with_noun(self.combined_summary.delivered_records, "record"),
            format_count_with_noun(self.combined_summary.crash_count, "death"),
        );

        if let Some(FailingSeed { seed, script, is_unshrunk: is_whole, shrunk_violation: still, .. }) =
            &self.failure
        {
            let which =
                if *is_whole { "All of its faults" } else { "The smallest set of faults that still fails" };
            text += &format!("\nSeed {seed} violates a guarantee. {which}:\n\n");
            text.extend(script.iter().map(|line| format!("{line}\n")));
            text += &format!("\nViolation with these faults: {still}\n");
        }
        text
    }

    fn coverage_table(&self) -> String {
        let mut table = Table::new(["state", "times"]);
        for (state, times) in self.combined_summary.coverage.iter() {
            table.add_row(RowStyle::Plain, [state.to_owned(), format_thousands(times)]);
        }
        for state in self.combined_summary.coverage.unreached_required_states(self.profile) {
            table.add_row(RowStyle::Bad, [state.to_owned(), "never".to_owned()]);
        }
        table.render_text(1..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_is_reported_with_the_shrunk_faults() {
        let broken = FailingSeed {
            seed: 17,
            violation: "a record was lost".to_owned(),
            script: vec!["1.000 s  Crash".to_owned()],
            is_unshrunk: false,
            shrunk_violation: "a record was duplicated".to_owned(),
        };

        let elapsed = Duration::from_secs(2);
        let report = SimulationReport {
            first_seed: 10,
            profile: FaultProfile::Swarm,
            passed_seed_count: 7,
            elapsed,
            combined_summary: SimulationSummary::default(),
            fault_schedule: None,
            failure: Some(broken),
        };

        let table = report.to_table();
        assert!(table.contains("acked") && table.contains("never"), "{table}");
        assert!(table.contains("7 seeds without a violation in 2.0 s (3.5 seeds/s)"), "{table}");
        assert!(
            table.ends_with(
                "still fails:\n\n1.000 s  Crash\n\nViolation with these faults: a record was duplicated\n"
            ),
            "{table}"
        );
        let json: serde_json::Value = serde_json::from_str(&report.to_json()).unwrap();
        assert_eq!(json["failure"]["script"], serde_json::json!(["1.000 s  Crash"]));
    }
}
