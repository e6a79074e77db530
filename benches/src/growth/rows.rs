//! The rows of the result: what each measures, at which sizes, and its target.

use clap::ValueEnum;
use sequor_cli_common::terminal::humanize::{format_number, format_thousands};
use serde::Serialize;

/// A cost that must not grow, or only slowly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Row {
    IdleLeases,
    FilteredReaders,
    ProducerNames,
    OnceEntries,
    OnceCpu,
    CheckTasks,
    CheckSchedules,
    Clients,
    WatchCreation,
    UnrelatedWatches,
    Paging,
    LogReaders,
    QuietTopic,
    QuietProducer,
    TopicAppends,
    TopicMemory,
}

/// The upper limit for a row at its largest size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    /// A limit in the row's unit.
    AtMost(f64),
    /// A limit in the row's unit at a size that is too slow to measure. The line through the two largest sizes predicts
    /// the value.
    Extrapolated { size: u64, limit: f64 },
    /// A multiple of the same build's value at the smallest size.
    TimesSmallest(f64),
    /// A multiple of the baseline's value.
    TimesBaseline(f64),
    /// A multiple of etcd's value.
    TimesEtcd(f64),
}

/// The description of a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowDefinition {
    pub(super) title: &'static str,
    /// The unit of the measured value.
    pub(super) value_unit: &'static str,
    /// What the sizes count.
    pub(super) load_size_unit: &'static str,
    pub(super) load_sizes: [u64; 3],
    pub(super) target: Target,
}

impl Row {
    /// Returns the name on the command line.
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    pub(super) fn definition(self) -> RowDefinition {
        let (title, value_unit, load_size_unit, load_sizes, target) = match self {
            Self::IdleLeases => (
                "Log written by an idle broker, extrapolated to a day",
                "MB a day",
                "each of lock holders, waiters and groups",
                [1, 10, 100],
                Target::AtMost(10.0),
            ),
            Self::FilteredReaders => (
                "Brokers' CPU time for batched appends beside readers that match nothing",
                "µs per record",
                "readers",
                [0, 100, 1000],
                Target::TimesSmallest(1.5),
            ),
            Self::ProducerNames => (
                "Leader's memory for idle producer names",
                "MB",
                "names",
                [10_000, 50_000, 150_000],
                Target::Extrapolated { size: 1_000_000, limit: 250.0 },
            ),
            Self::OnceEntries => (
                "Log entries of one `once`",
                "entries",
                "calls in a row",
                [10, 100, 1000],
                Target::AtMost(2.0),
            ),
            Self::OnceCpu => (
                "Brokers' CPU time for one `once`",
                "puts",
                "concurrent calls",
                [1, 10, 60],
                Target::AtMost(6.0),
            ),
            Self::CheckTasks => (
                "Brokers' CPU time for `check` beside finished tasks",
                "ms",
                "tasks",
                [1000, 10_000, 60_000],
                Target::TimesSmallest(2.0),
            ),
            Self::CheckSchedules => (
                "Brokers' CPU time for `check` beside schedules that are not due",
                "ms",
                "schedules",
                [1000, 10_000, 60_000],
                Target::TimesSmallest(2.0),
            ),
            Self::Clients => (
                "Brokers' CPU time for single appends from separate clients",
                "µs per append",
                "clients",
                [1, 16, 256],
                Target::TimesBaseline(0.5),
            ),
            Self::WatchCreation => (
                "Servers' CPU time for creating etcd watches one by one",
                "ms",
                "watches",
                [200, 600, 2000],
                Target::TimesEtcd(1.5),
            ),
            Self::UnrelatedWatches => (
                "Servers' CPU time for 200 etcd puts beside watches of other keys",
                "ms",
                "watches",
                [0, 2000, 8000],
                Target::TimesSmallest(1.5),
            ),
            Self::Paging => (
                "Servers' CPU time for paging through etcd keys at an old revision",
                "ms",
                "keys",
                [20_000, 40_000, 80_000],
                Target::TimesEtcd(1.0),
            ),
            Self::LogReaders => (
                "Leader's CPU time for readers of the whole log",
                "ms",
                "readers",
                [3, 10, 30],
                Target::TimesBaseline(0.4),
            ),
            Self::QuietTopic => (
                "Brokers' CPU time for reading the two records of a topic",
                "µs",
                "other records",
                [100_000, 1_000_000, 10_000_000],
                Target::TimesSmallest(2.0),
            ),
            Self::QuietProducer => (
                "Brokers' CPU time for reading the two records of a producer",
                "µs",
                "other records",
                [100_000, 1_000_000, 10_000_000],
                Target::TimesSmallest(2.0),
            ),
            Self::TopicAppends => (
                "Time for pipelined batches of 100 records that go to the topics in turn",
                "µs per batch",
                "topics",
                [0, 10, 1000],
                Target::TimesSmallest(1.11),
            ),
            Self::TopicMemory => (
                "Leader's additional memory for topics with ten records each",
                "MB",
                "topics",
                [10_000, 30_000, 100_000],
                Target::AtMost(100.0),
            ),
        };
        RowDefinition { title, value_unit, load_size_unit, load_sizes, target }
    }
}

/// The values of a row at one size. A value is `None` if it was not measured, or if its measurement failed.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Point {
    pub(super) size: u64,
    pub(super) baseline: Option<f64>,
    pub(super) this_build: Option<f64>,
    pub(super) etcd: Option<f64>,
}

impl Target {
    fn limit(self) -> f64 {
        match self {
            Self::AtMost(limit)
            | Self::Extrapolated { limit, .. }
            | Self::TimesSmallest(limit)
            | Self::TimesBaseline(limit)
            | Self::TimesEtcd(limit) => limit,
        }
    }

    /// Returns the figure of one build that the limit applies to, or `None` if a value that it needs is missing.
    fn value_for_limit_check(self, points: &[Point], build: fn(&Point) -> Option<f64>) -> Option<f64> {
        let (largest, smaller) = points.split_last()?;
        let value = build(largest)?;
        Some(match self {
            Self::AtMost(_) => value,
            Self::Extrapolated { size, .. } if size == largest.size => value,
            Self::Extrapolated { size, .. } => {
                let previous = smaller.last()?;
                let slope = (value - build(previous)?) / (largest.size - previous.size) as f64;
                value + slope * (size as f64 - largest.size as f64)
            }
            Self::TimesSmallest(_) => value / build(smaller.first()?)?,
            Self::TimesBaseline(_) => value / largest.baseline?,
            Self::TimesEtcd(_) => value / largest.etcd?,
        })
    }

    /// Describes the limit, with the unit of the figures.
    fn describe(self, unit: &str, points: &[Point]) -> String {
        let unit = match self {
            Self::AtMost(_) => unit.to_owned(),
            Self::Extrapolated { size, .. } if points.last().is_some_and(|point| point.size == size) => {
                format!("{unit} at {}", format_thousands(size))
            }
            Self::Extrapolated { size, .. } => format!("{unit}, extrapolated to {}", format_thousands(size)),
            Self::TimesSmallest(_) => {
                format!(
                    "times the value at {}",
                    format_thousands(points.first().map_or(0, |point| point.size))
                )
            }
            Self::TimesBaseline(_) => "times the baseline".to_owned(),
            Self::TimesEtcd(_) => "times etcd".to_owned(),
        };
        format!("at most {} {unit}", self.limit())
    }
}

/// The points of a row, and their comparison with the target.
#[derive(Clone, Debug, Serialize)]
pub(super) struct RowResult {
    pub(super) row: Row,
    /// The unit of the points' values.
    pub(super) unit: &'static str,
    pub(super) points: Vec<Point>,
    pub(super) target: String,
    /// The baseline's figure, in the unit of the target.
    pub(super) baseline: Option<f64>,
    /// This build's figure, in the unit of the target.
    pub(super) this_build: Option<f64>,
    /// Whether this build meets the target. `None` if it has no figure, or in a short run.
    pub(super) met: Option<bool>,
}

impl RowResult {
    /// Evaluates points, which must be in ascending order of size.
    pub(super) fn new(row: Row, points: Vec<Point>) -> Self {
        let RowDefinition { value_unit: unit, target, .. } = row.definition();
        let baseline = target.value_for_limit_check(&points, |point| point.baseline);
        let this_build = target.value_for_limit_check(&points, |point| point.this_build);
        // The verdict follows the printed figure: one lease renewal among 1,000 calls does not fail `once-entries`.
        let met =
            this_build.map(|it| it <= target.limit() || format_number(it) == format_number(target.limit()));
        Self { row, unit, target: target.describe(unit, &points), points, baseline, this_build, met }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns both builds' figures and the verdict. The baseline's values are ten times as high, and etcd's are 4.
    fn evaluate_row_target(row: Row, values: [f64; 3]) -> (Option<f64>, Option<f64>, Option<bool>) {
        let point = |(size, value): (u64, f64)| Point {
            size,
            baseline: Some(value * 10.0),
            this_build: Some(value),
            etcd: Some(4.0),
        };
        let result =
            RowResult::new(row, row.definition().load_sizes.into_iter().zip(values).map(point).collect());
        (result.baseline, result.this_build, result.met)
    }

    #[test]
    fn each_kind_of_target_compares_with_its_own_reference() {
        assert_eq!(evaluate_row_target(Row::OnceCpu, [1.0, 2.0, 6.0]), (Some(60.0), Some(6.0), Some(true)));
        assert_eq!(
            evaluate_row_target(Row::FilteredReaders, [2.0, 9.0, 4.0]),
            (Some(2.0), Some(2.0), Some(false))
        );
        assert_eq!(evaluate_row_target(Row::Clients, [1.0, 2.0, 5.0]), (Some(1.0), Some(0.1), Some(true)));
        assert_eq!(evaluate_row_target(Row::Paging, [1.0, 2.0, 5.0]), (Some(12.5), Some(1.25), Some(false)));
    }

    #[test]
    fn extrapolation_does_not_multiply_the_fixed_cost() {
        let (_, megabytes, met) = evaluate_row_target(Row::ProducerNames, [0.0, 50.0, 70.0]);
        assert_eq!((megabytes.map(f64::round), met), (Some(240.0), Some(true)));
    }

    #[test]
    fn target_without_its_reference_has_no_verdict() {
        let points = vec![Point { size: 2, this_build: Some(1.0), ..Point::default() }];
        for row in [Row::Clients, Row::Paging, Row::CheckTasks, Row::ProducerNames] {
            assert_eq!(RowResult::new(row, points.clone()).met, None, "{row:?}");
        }
    }
}
