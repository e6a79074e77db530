//! The results of `sequor bench` as text, as JSON, and as a report with charts.

use std::path::{Path, PathBuf};

use sequor_cli_common::{
    exit_codes::CliError,
    terminal::humanize::{format_number, format_thousands},
};
use serde::Serialize;

use super::{
    end_to_end::RateRow,
    end_to_end_report,
    tables::{self, ResultTable, format_rtt, rtt_limit_formula},
};
use crate::{
    bench_report::{
        self, PAGE_FILE,
        host_info::HostInfo,
        html_page::HtmlPage,
        svg_line_chart::{AxisScale, Chart, DataSeries, XAxis, format_axis_count},
    },
    local_cluster::load_generator::BenchRow,
};

/// File name of the throughput chart. Other pages embed the chart by this name.
const CHART_FILE: &str = "throughput.svg";
const PERCENTILE_CHART_FILE: &str = "latency-percentiles.svg";
const TIME_CHART_FILE: &str = "latency-over-time.svg";
const JSON_FILE: &str = "results.json";

/// The results of `sequor bench`, with everything that is needed to interpret them.
#[derive(Debug, Serialize)]
pub(super) struct BenchReport {
    /// The conditions that make the results unreliable.
    pub(super) warnings: Vec<String>,
    /// The command line.
    pub(super) command: String,
    /// A line that describes the cluster and the records.
    pub(super) setup: String,
    pub(super) machine: HostInfo,
    /// The measurements, ordered by round-trip time, batches in flight and batch size.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) results: Vec<BenchRow>,
    /// The measurements of `--rate`, which replace `results`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) rate_results: Vec<RateRow>,
}

impl BenchReport {
    /// Renders the setup and the tables for a terminal.
    pub(super) fn render_text(&self) -> String {
        let tables = if self.has_added_rtt() {
            tables::throughput_tables(&self.results)
        } else {
            vec![self.latency_table()]
        };
        let tables: Vec<_> = tables.into_iter().map(ResultTable::render_text).collect();
        format!("{}\n\n{}", self.setup, tables.join("\n"))
    }

    pub(super) fn render_json(&self) -> String {
        serde_json::to_string(self).expect("the results serialize to JSON") + "\n"
    }

    /// Writes the JSON, the charts and the page into a prepared directory. Returns the path of the page.
    pub(super) fn write_files(&self, dir: &Path) -> Result<PathBuf, CliError> {
        bench_report::write_report_file(dir, JSON_FILE, &self.render_json())?;
        for (file, chart) in self.charts() {
            bench_report::write_report_file(dir, file, &chart.render_svg())?;
        }
        bench_report::write_report_file(dir, PAGE_FILE, &self.render_html())
    }

    /// Returns the charts with their file names.
    fn charts(&self) -> Vec<(&'static str, Chart)> {
        let rows = &self.rate_results;
        if rows.is_empty() {
            return vec![(CHART_FILE, self.throughput_chart())];
        }
        let chart = |title: &str, (x_axis, lines): (XAxis, Vec<DataSeries>)| Chart {
            warnings: self.warnings.clone(),
            title: title.to_owned(),
            subtitle_lines: vec![self.setup.clone(), self.describe_host()],
            x_axis,
            y_title: "latency (ms)".to_owned(),
            format_y_tick: format_number,
            lines,
        };
        vec![
            (PERCENTILE_CHART_FILE, chart("Latency by percentile", end_to_end_report::percentile_plot(rows))),
            (TIME_CHART_FILE, chart("End-to-end latency over time", end_to_end_report::time_plot(rows))),
        ]
    }

    fn describe_host(&self) -> String {
        format!("Host: {}, {} CPUs", self.machine.processor, self.machine.processors)
    }

    fn has_added_rtt(&self) -> bool {
        self.results.iter().any(|row| row.rtt_ms > 0.0)
    }

    fn latency_table(&self) -> ResultTable {
        if !self.rate_results.is_empty() {
            return end_to_end_report::percentile_table(&self.rate_results);
        }
        let caption = "Throughput; p50 and p99 are the commit latency of a batch:";
        tables::latency_table(caption.to_owned(), &self.results)
    }

    fn render_html(&self) -> String {
        let mut page = HtmlPage::new("sequor bench", &self.warnings);
        for (_, chart) in self.charts() {
            // The page already starts with the warnings.
            page.add_chart(&Chart { warnings: Vec::new(), ..chart });
        }
        page.add_heading("Results");

        let by_rtt = if self.has_added_rtt() { tables::throughput_tables(&self.results) } else { Vec::new() };
        for table in by_rtt.into_iter().chain([self.latency_table()]) {
            page.add_paragraph(&table.caption);
            page.add_table(&table.header, table.rows);
        }

        page.add_heading("Command and machine");
        page.add_key_value_table(
            &[vec![("command", self.command.clone())], self.machine.labelled_values()].concat(),
        );
        page.render()
    }

    /// Returns the chart of records per second against batch size, with a line for each round-trip time and number of
    /// batches in flight. To keep the chart legible, only the lowest number in flight has its limits drawn.
    fn throughput_chart(&self) -> Chart {
        let curves = tables::split_into_curves(&self.results);
        let mut lines = Vec::new();
        for (colour_index, curve) in curves.iter().enumerate() {
            let first = &curve[0];
            let line = |name, is_dashed, y: fn(&BenchRow) -> Option<f64>| {
                let points = curve.iter().filter_map(|row| Some((row.batch as f64, y(row)?))).collect();
                DataSeries { name, points, colour_index, is_dashed }
            };
            let rtt =
                if self.has_added_rtt() { format!("RTT {}, ", format_rtt(first)) } else { String::new() };
            lines.push(line(format!("{rtt}{} in flight", first.in_flight), false, |row| {
                Some(row.records_per_second)
            }));

            if let Some(limit) = first.limit_records_per_second
                && first.in_flight == curves[0][0].in_flight
            {
                let batches = format_number(limit / first.batch as f64);
                let name = format!(
                    "limit {} at {}: {batches} batches/s",
                    rtt_limit_formula(first),
                    format_rtt(first)
                );
                lines.push(line(name, true, |row| row.limit_records_per_second));
            }
        }

        let ticks = curves[0].iter().map(|row| (row.batch as f64, format_thousands(row.batch))).collect();
        let mut title = "Append throughput by batch size".to_owned();
        let mut host = self.describe_host();
        if self.has_added_rtt() {
            title += " and round-trip time (RTT)";
            host += "; a proxy emulates the network";
        }

        Chart {
            warnings: self.warnings.clone(),
            title,
            subtitle_lines: vec![self.setup.clone(), host],
            x_axis: XAxis { title: "batch size (records)".to_owned(), scale: AxisScale::Log, ticks },
            y_title: "committed records per second".to_owned(),
            format_y_tick: format_axis_count,
            lines,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_report(results: Vec<BenchRow>) -> BenchReport {
        BenchReport {
            warnings: vec!["busy".to_owned()],
            command: String::new(),
            setup: String::new(),
            machine: HostInfo::read(None),
            results,
            rate_results: Vec::new(),
        }
    }

    fn legend(chart: &Chart) -> Vec<(&str, usize, bool)> {
        chart.lines.iter().map(|line| (line.name.as_str(), line.colour_index, line.is_dashed)).collect()
    }

    #[test]
    fn chart_has_a_line_per_round_trip_and_dashed_limits_for_the_fewest_batches_in_flight() {
        let chart =
            sample_report(tables::example_rows(&[1, 5], false, &[1, 16], &[1, 100])).throughput_chart();
        let expected = [
            ("RTT 1 ms, 1 in flight", 0, false),
            ("limit 1/RTT at 1 ms: 1,000 batches/s", 0, true),
            ("RTT 5 ms, 1 in flight", 1, false),
            ("limit 1/RTT at 5 ms: 200 batches/s", 1, true),
            ("RTT 1 ms, 16 in flight", 2, false),
            ("RTT 5 ms, 16 in flight", 3, false),
        ];
        assert_eq!(legend(&chart), expected);
        assert_eq!(chart.lines[3].points, [(1.0, 200.0), (100.0, 20_000.0)]);
    }

    #[test]
    fn chart_without_round_trips_has_no_limits() {
        let chart = sample_report(tables::example_rows(&[0], false, &[1, 16], &[1])).throughput_chart();
        assert_eq!(legend(&chart), [("1 in flight", 0, false), ("16 in flight", 1, false)]);
    }

    #[test]
    fn page_and_chart_start_with_the_warnings() {
        let report = sample_report(tables::example_rows(&[1], false, &[1], &[1]));
        let page = report.render_html();
        let chart = report.throughput_chart().render_svg();
        assert!(page.find("Warning: busy").unwrap() < page.find("<svg").unwrap(), "{page}");
        assert!(chart.split("<text").nth(1).unwrap().contains("Warning: busy"), "{chart}");
    }
}
