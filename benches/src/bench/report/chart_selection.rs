//! Selects the charts of a report: throughput and latency against each parameter that was varied.
//!
//! Each combination of the other varied parameters is one line. Upper bounds are drawn where they are meaningful:
//! against batch size and against round-trip time.

use sequor_cli::bench_report::svg_line_chart::{AxisScale, Chart, DataSeries, XAxis, format_axis_count};
use sequor_cli_common::terminal::humanize::format_number;

use super::super::{
    append_result::AppendBenchResult, hardware_limits::HardwareLimits, output_format::format_micros,
};

/// Maximum number of parameters that are used as an x axis. Each gives two charts.
const X_AXES_MAX: usize = 3;
/// Minimum number of distinct values that an additional parameter needs to get charts with it on the x axis. A
/// parameter with two values only appears as separate lines in the other charts.
const VALUES_MIN: usize = 3;

/// A parameter that a sweep can vary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SweepDimension {
    Batch,
    RoundTrip,
    Rate,
    InFlight,
    Size,
    Brokers,
}

impl SweepDimension {
    /// All sweep parameters, in order of preference for the x axis.
    const ALL: [Self; 6] =
        [Self::Batch, Self::RoundTrip, Self::Rate, Self::Size, Self::Brokers, Self::InFlight];

    fn value(self, outcome: &AppendBenchResult) -> u64 {
        match self {
            Self::Batch => outcome.batch,
            Self::RoundTrip => outcome.rtt_us.unwrap_or(0),
            Self::Rate => outcome.rate.unwrap_or(0),
            Self::InFlight => outcome.in_flight.unwrap_or(0),
            Self::Size => outcome.size,
            Self::Brokers => outcome.brokers,
        }
    }

    /// Returns the axis title.
    fn axis_title(self) -> &'static str {
        match self {
            Self::Batch => "batch size (records per request)",
            Self::RoundTrip => "round trip",
            Self::Rate => "offered load (records per second)",
            Self::InFlight => "requests in flight",
            Self::Size => "size of a record (bytes)",
            Self::Brokers => "brokers",
        }
    }

    /// Formats a value as a tick label.
    fn tick_label(self, value: u64) -> String {
        match self {
            Self::RoundTrip => format_micros(value),
            Self::Rate => format_axis_count(value as f64),
            Self::Batch | Self::InFlight | Self::Size | Self::Brokers => value.to_string(),
        }
    }

    /// Formats a value for the name of a line.
    fn series_label(self, value: u64) -> String {
        let mark = self.tick_label(value);
        match self {
            Self::Batch => format!("batch {mark}"),
            Self::RoundTrip => format!("round trip {mark}"),
            Self::Rate => format!("{mark}/s"),
            Self::InFlight => format!("{mark} in flight"),
            Self::Size => format!("{mark} bytes"),
            Self::Brokers => format!("{mark} brokers"),
        }
    }

    /// Returns the distinct measured values in ascending order.
    fn distinct_values(self, outcomes: &[AppendBenchResult]) -> Vec<u64> {
        let mut values: Vec<_> = outcomes.iter().map(|outcome| self.value(outcome)).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    fn x_axis(self, outcomes: &[AppendBenchResult]) -> XAxis {
        let values = self.distinct_values(outcomes);
        let scale = if values.contains(&0) || self == Self::Brokers {
            AxisScale::Categorical
        } else {
            AxisScale::Log
        };
        let marks = values.iter().map(|value| (*value as f64, self.tick_label(*value))).collect();
        XAxis { title: self.axis_title().to_owned(), scale, ticks: marks }
    }
}

/// Formats microseconds for an axis: 200 us, 5 ms, 1 s.
fn format_duration(us: f64) -> String {
    let (value, unit) = match us {
        _ if us >= 999_999.0 => (us / 1e6, "s"),
        _ if us >= 999.9 => (us / 1e3, "ms"),
        _ => (us, "us"),
    };
    let text = format!("{value:.1}");
    format!("{} {unit}", text.strip_suffix(".0").unwrap_or(&text))
}

/// Returns the chart of operations per second against requests in flight, with one line per key-value operation.
pub(super) fn kv_throughput_chart(speeds: &[(String, u64, f64)]) -> Chart {
    let mut marks: Vec<_> = speeds.iter().map(|(_, in_flight, _)| *in_flight).collect();
    marks.sort_unstable();
    marks.dedup();
    let marks = marks.into_iter().map(|count| (count as f64, count.to_string())).collect();

    let mut lines: Vec<DataSeries> = Vec::new();
    for (name, in_flight, ops_per_s) in speeds.iter().cloned() {
        let point = (in_flight as f64, ops_per_s);
        match lines.iter_mut().find(|line| line.name == name) {
            Some(line) => line.points.push(point),
            None => {
                lines.push(DataSeries {
                    name,
                    points: vec![point],
                    colour_index: lines.len(),
                    is_dashed: false,
                });
            }
        }
    }

    Chart {
        warnings: Vec::new(),
        subtitle_lines: Vec::new(),
        title: "Operations on keys".to_owned(),
        x_axis: XAxis { title: "requests in flight".to_owned(), scale: AxisScale::Log, ticks: marks },
        y_title: "operations per second".to_owned(),
        format_y_tick: format_axis_count,
        lines,
    }
}

/// Returns the charts for a set of append measurements.
pub(super) fn append_bench_charts(
    outcomes: &[AppendBenchResult],
    limits: Option<&HardwareLimits>,
) -> Vec<Chart> {
    let varied: Vec<_> = SweepDimension::ALL
        .into_iter()
        .filter(|dimension| dimension.distinct_values(outcomes).len() > 1)
        .collect();

    // If nothing was varied, still draw a chart with the single point.
    let x_axis = if varied.is_empty() { &[SweepDimension::Batch][..] } else { &varied };
    let pair = |dimension: &SweepDimension| {
        let lines = group_into_series(outcomes, *dimension, &varied);
        [throughput_chart(outcomes, *dimension, &lines, limits), latency_chart(outcomes, *dimension, &lines)]
    };

    let is_curve = |(at, dimension): &(usize, &SweepDimension)| {
        *at == 0
            || **dimension == SweepDimension::RoundTrip
            || dimension.distinct_values(outcomes).len() >= VALUES_MIN
    };
    let x_axis = x_axis.iter().enumerate().filter(is_curve).take(X_AXES_MAX);
    x_axis.flat_map(|(_, dimension)| pair(dimension)).collect()
}

/// One line of a chart: its name, and its measurements, which differ only in the parameter on the x axis.
type MeasurementSeries<'a> = (String, Vec<&'a AppendBenchResult>);

fn group_into_series<'a>(
    outcomes: &'a [AppendBenchResult],
    x_axis: SweepDimension,
    varied: &[SweepDimension],
) -> Vec<MeasurementSeries<'a>> {
    let others: Vec<_> = varied.iter().copied().filter(|dimension| *dimension != x_axis).collect();
    let key =
        |outcome: &AppendBenchResult| others.iter().map(|other| other.value(outcome)).collect::<Vec<_>>();
    let mut groups: Vec<(Vec<u64>, Vec<&AppendBenchResult>)> = Vec::new();
    for outcome in outcomes {
        match groups.iter_mut().find(|(of, _)| *of == key(outcome)) {
            Some((_, group)) => group.push(outcome),
            None => groups.push((key(outcome), vec![outcome])),
        }
    }

    let name = |values: &[u64]| {
        let names: Vec<_> =
            others.iter().zip(values).map(|(other, value)| other.series_label(*value)).collect();
        if names.is_empty() { "measured".to_owned() } else { names.join(", ") }
    };
    let mut named: Vec<MeasurementSeries<'_>> =
        groups.into_iter().map(|(values, group)| (name(&values), group)).collect();
    for (_, group) in &mut named {
        group.sort_by_key(|outcome| x_axis.value(outcome));
    }
    named
}

fn build_data_series(
    name: String,
    (colour_index, is_dashed): (usize, bool),
    (x_axis, group): (SweepDimension, &[&AppendBenchResult]),
    measured: impl Fn(&AppendBenchResult) -> Option<f64>,
) -> DataSeries {
    let point = |outcome: &&AppendBenchResult| Some((x_axis.value(outcome) as f64, measured(outcome)?));
    DataSeries { name, points: group.iter().filter_map(point).collect(), colour_index, is_dashed }
}

fn throughput_chart(
    outcomes: &[AppendBenchResult],
    x_axis: SweepDimension,
    groups: &[MeasurementSeries<'_>],
    limits: Option<&HardwareLimits>,
) -> Chart {
    let lines = (0..).zip(groups).map(|(colour, (name, group))| {
        build_data_series(name.clone(), (colour, false), (x_axis, group), |outcome| outcome.records_per_s)
    });
    let bounds = limits
        .zip(groups.first())
        .map(|(limits, (_, group))| hardware_bound_series((x_axis, group), limits, groups.len()));
    Chart {
        warnings: Vec::new(),
        subtitle_lines: Vec::new(),
        title: format!("Throughput by {}", x_axis.axis_title()),
        x_axis: x_axis.x_axis(outcomes),
        y_title: "records per second".to_owned(),
        format_y_tick: format_axis_count,
        lines: lines.chain(bounds.into_iter().flatten()).collect(),
    }
}

fn latency_chart(
    outcomes: &[AppendBenchResult],
    x_axis: SweepDimension,
    groups: &[MeasurementSeries<'_>],
) -> Chart {
    let both = |(colour, (name, group)): (usize, &MeasurementSeries<'_>)| {
        let of = |what: &str, is_dashed, measured: fn(&AppendBenchResult) -> Option<f64>| {
            build_data_series(format!("{name}, {what}"), (colour, is_dashed), (x_axis, group), measured)
        };
        [
            of("p99", false, |outcome| outcome.latency.p99_us.map(|us| us as f64)),
            of("p50", true, |outcome| outcome.latency.p50_us.map(|us| us as f64)),
        ]
    };
    Chart {
        warnings: Vec::new(),
        subtitle_lines: Vec::new(),
        title: format!("Request latency by {}", x_axis.axis_title()),
        x_axis: x_axis.x_axis(outcomes),
        y_title: "latency (time to the acknowledgement)".to_owned(),
        format_y_tick: format_duration,
        lines: groups.iter().enumerate().flat_map(both).collect(),
    }
}

/// Returns the hardware bounds against batch size or round-trip time, for the measurements of one line. The bounds use
/// the colours from `colour` on.
fn hardware_bound_series(
    (x_axis, group): (SweepDimension, &[&AppendBenchResult]),
    limits: &HardwareLimits,
    colour: usize,
) -> Vec<DataSeries> {
    let Some(first) = group.first() else { return Vec::new() };
    // This host's limits do not apply to an existing cluster.
    let Some(rtt_us) = first.rtt_us else { return Vec::new() };

    let sequential_name = match x_axis {
        SweepDimension::Batch => format!("limit, 1 in flight, round trip {}", format_micros(rtt_us)),
        SweepDimension::RoundTrip => format!("limit, 1 in flight, batch {}", first.batch),
        SweepDimension::Rate | SweepDimension::InFlight | SweepDimension::Size | SweepDimension::Brokers => {
            return Vec::new();
        }
    };

    let disk = limits.disk_records_per_s_max(first.brokers, first.size);
    let disk_name = format!("limit of the disk, {} brokers: {}/s", first.brokers, format_number(disk));
    let sequential = |outcome: &AppendBenchResult| {
        Some((limits.sequential_records_per_s_max(outcome)? * outcome.batch as f64).min(disk))
    };
    vec![
        build_data_series(disk_name, (colour, true), (x_axis, group), |_| Some(disk)),
        build_data_series(sequential_name, (colour + 1, true), (x_axis, group), sequential),
    ]
}

#[cfg(test)]
mod tests {
    use super::{
        super::super::{
            append_result::sample_result, hardware_limits::EXAMPLE, latency_recorder::LatencyPercentiles,
        },
        *,
    };

    #[test]
    fn first_varied_parameter_is_the_x_axis_and_the_others_are_lines() {
        let near: Vec<_> = [1, 16]
            .iter()
            .flat_map(|batch| [1, 8].map(|in_flight| sample_result(*batch, in_flight, 1e3)))
            .collect();
        let charts = append_bench_charts(&near, Some(&EXAMPLE));
        let titles: Vec<_> = charts.iter().map(|chart| chart.title.as_str()).collect();
        assert_eq!(
            titles.len(),
            2,
            "only charts by batch size; two values of in-flight are too few for their own: {titles:?}"
        );

        let names: Vec<_> = charts[0].lines.iter().map(|line| line.name.as_str()).collect();
        let bounds = ["limit of the disk, 3 brokers: 1,000,000/s", "limit, 1 in flight, round trip 0"];
        assert_eq!(names, [["1 in flight", "8 in flight"], bounds].concat());
        assert_eq!(charts[0].lines[3].points, [(1.0, 5000.0), (16.0, 80_000.0)]);
        assert_eq!(charts[1].lines.len(), 4, "p50 and p99 of each");
        assert!(charts.iter().all(|chart| chart.render_svg().starts_with("<svg ")));
    }

    #[test]
    fn zero_round_trip_uses_a_categorical_axis() {
        let far = AppendBenchResult { rtt_us: Some(5000), ..sample_result(1, 1, 90.0) };
        let charts = append_bench_charts(&[sample_result(1, 1, 4000.0), far], Some(&EXAMPLE));
        assert_eq!((charts.len(), charts[0].x_axis.scale), (2, AxisScale::Categorical));
        assert_eq!(charts[0].x_axis.ticks[1].1, "5.00 ms");
        assert_eq!(charts[0].lines[2].points[0], (0.0, 5000.0));

        let others = AppendBenchResult { rtt_us: None, ..sample_result(1, 1, 4000.0) };
        assert_eq!(
            append_bench_charts(&[others], Some(&EXAMPLE))[0].lines.len(),
            1,
            "an existing cluster has no bounds"
        );
    }

    #[test]
    fn single_or_missing_measurement_still_renders() {
        assert_eq!(append_bench_charts(&[sample_result(1, 1, 4000.0)], None).len(), 2);
        assert!(append_bench_charts(&[], None).iter().all(|chart| chart.render_svg().ends_with("</svg>\n")));
        let silent = AppendBenchResult {
            records_per_s: None,
            latency: LatencyPercentiles::default(),
            ..sample_result(1, 1, 0.0)
        };
        let charts = append_bench_charts(&[silent], None);
        assert!(charts.iter().flat_map(|chart| &chart.lines).all(|line| line.points.is_empty()));
        assert!(
            charts.iter().all(|chart| chart.render_svg().ends_with("</svg>\n")),
            "missing values are not drawn"
        );
    }

    #[test]
    fn axis_labels_are_formatted_readably() {
        assert_eq!([200.0, 5_000.0, 1e6].map(format_duration), ["200 us", "5 ms", "1 s"]);
    }
}
