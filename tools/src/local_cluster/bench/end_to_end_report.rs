//! The table, the warning and the charts of `sequor bench --rate`.

use sequor_cli_common::terminal::humanize::{format_number, format_thousands};

use super::{
    end_to_end::{Percentiles, RateRow},
    tables::ResultTable,
};
use crate::bench_report::svg_line_chart::{AxisScale, DataSeries, XAxis};

/// Number of steps between the ticks of the time axis.
const TIME_STEPS: u32 = 5;

impl RateRow {
    fn label(&self) -> String {
        let rtt = if self.rtt_ms > 0.0 { format!("RTT {} ms, ", self.rtt_ms) } else { String::new() };
        format!("{rtt}batch {}", format_thousands(self.batch))
    }

    fn named_latencies(&self) -> [(&'static str, Percentiles); 2] {
        [("acknowledgement", self.ack), ("end-to-end", self.end_to_end)]
    }

    /// Returns a warning if the target rate was not sustained.
    pub(super) fn overload_warning(&self) -> Option<String> {
        let achieved = format_number(self.records_per_second);
        let target = format_thousands(self.rate);
        (!self.sustained).then(|| {
            format!(
                "the rate was not sustained: {achieved} of {target} records/s ({}); try a lower --rate",
                self.label()
            )
        })
    }
}

/// Returns a table with the achieved rate and both latencies of each measurement.
pub(super) fn percentile_table(results: &[RateRow]) -> ResultTable {
    let mut rows = Vec::new();
    for result in results {
        for (name, latency) in result.named_latencies() {
            let mut cells = vec![result.label(), format_number(result.records_per_second), name.to_owned()];
            cells.extend(latency.values().map(|ms| ms.map_or_else(|| "-".to_owned(), format_number)));
            rows.push(cells);
        }
    }

    let mut caption = "Achieved rate, and latency in ms from the scheduled send time".to_owned();
    if results.iter().any(|result| result.unsent_records > 0) {
        caption += "; a dash stands for records that were never sent";
    }
    let header = ["load", "records/s", "latency"].into_iter().chain(Percentiles::NAMES);
    ResultTable { caption: caption + ":", header: header.map(String::from).collect(), rows }
}

/// Returns the x axis and the lines of the chart of both latencies by percentile.
pub(super) fn percentile_plot(results: &[RateRow]) -> (XAxis, Vec<DataSeries>) {
    let positions = [50.0, 99.0, 99.9, 100.0];
    let mut lines = Vec::new();
    for result in results {
        for (name, latency) in result.named_latencies() {
            let points = positions.into_iter().zip(latency.values()).filter_map(|(x, ms)| Some((x, ms?)));
            add_line(&mut lines, format!("{name}, {}", result.label()), points.collect());
        }
    }
    let ticks = positions.into_iter().zip(Percentiles::NAMES.map(String::from)).collect();
    (XAxis { title: "percentile".to_owned(), scale: AxisScale::Categorical, ticks }, lines)
}

/// Returns the x axis and the lines of the chart of the end-to-end latency over time. `results` must not be empty.
pub(super) fn time_plot(results: &[RateRow]) -> (XAxis, Vec<DataSeries>) {
    let mut lines = Vec::new();
    for result in results {
        let points = |select: fn(Percentiles) -> Option<f64>| -> Vec<(f64, f64)> {
            let intervals = result.end_to_end_over_time.iter();
            intervals
                .filter_map(|interval| Some((interval.start_seconds, select(interval.latency)?)))
                .collect()
        };
        let label = result.label();
        add_line(&mut lines, format!("p50, {label}"), points(|latency| latency.p50_ms));
        let p99 = points(|latency| latency.p99_ms);
        let max = points(|latency| latency.max_ms);
        // The two are equal in an interval with fewer than 100 batches.
        if p99 != max {
            add_line(&mut lines, format!("p99, {label}"), p99);
        }
        add_line(&mut lines, format!("max, {label}"), max);
    }
    let times = (0..=TIME_STEPS).map(|step| results[0].seconds * f64::from(step) / f64::from(TIME_STEPS));
    let ticks = times.map(|seconds| (seconds, format_number(seconds))).collect();
    (XAxis { title: "scheduled send time (s)".to_owned(), scale: AxisScale::Linear, ticks }, lines)
}

fn add_line(lines: &mut Vec<DataSeries>, name: String, points: Vec<(f64, f64)>) {
    let colour_index = lines.len();
    lines.push(DataSeries { name, points, colour_index, is_dashed: false });
}
