//! The output: a table of all points, a table of the targets, and a chart for each row.

use std::path::Path;

use sequor_cli::bench_report::{
    self, PAGE_FILE,
    host_info::HostInfo,
    html_page::HtmlPage,
    svg_line_chart::{AxisScale, Chart, DataSeries, XAxis, format_axis_count},
};
use sequor_cli_common::{
    exit_codes::CliError,
    terminal::{
        humanize::{format_number, format_thousands},
        table::{RowStyle, Table},
    },
};
use serde::Serialize;

use super::rows::{Point, RowResult};

const POINTS_HEADER: [&str; 6] = ["row", "size", "baseline", "this build", "etcd", "unit"];
const TARGETS_HEADER: [&str; 5] = ["row", "baseline", "this build", "met", "target"];

/// The results of a run. Also the JSON output.
#[derive(Debug, Serialize)]
pub(super) struct GrowthReport {
    pub(super) warnings: Vec<String>,
    pub(super) machine: HostInfo,
    pub(super) rows: Vec<RowResult>,
}

impl GrowthReport {
    pub(super) fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("all map keys are strings") + "\n"
    }

    pub(super) fn to_text(&self) -> String {
        let mut points = Table::new(POINTS_HEADER);
        let mut targets = Table::new(TARGETS_HEADER);
        for row in &self.rows {
            point_cells(row).for_each(|cells| points.add_row(RowStyle::Plain, cells));
            let style =
                row.met.map_or(RowStyle::Plain, |met| if met { RowStyle::Good } else { RowStyle::Bad });
            targets.add_row(style, target_cells(row));
        }

        let warnings: String = self.warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
        format!("{warnings}{}\n{}", points.render_text(1..5), targets.render_text(1..3))
    }

    /// Writes the page, the JSON output and each row's chart into a prepared directory.
    pub(super) fn write(&self, dir: &Path) -> Result<(), CliError> {
        let mut page = HtmlPage::new("How sequor's costs grow", &self.warnings);
        page.add_table(&TARGETS_HEADER, self.rows.iter().map(target_cells));
        for row in &self.rows {
            let chart = chart(row);
            page.add_chart(&chart);
            page.add_table(&POINTS_HEADER, point_cells(row));
            let chart = Chart { warnings: self.warnings.clone(), ..chart };
            bench_report::write_report_file(dir, &format!("{}.svg", row.row.name()), &chart.render_svg())?;
        }

        page.add_heading("Machine");
        page.add_key_value_table(&self.machine.labelled_values());
        bench_report::write_report_file(dir, "results.json", &self.to_json())?;
        bench_report::write_report_file(dir, PAGE_FILE, &page.render()).map(drop)
    }
}

fn format_cell(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), format_number)
}

fn point_cells(row: &RowResult) -> impl Iterator<Item = Vec<String>> {
    row.points.iter().map(|point| {
        let [baseline, this_build, etcd] = [point.baseline, point.this_build, point.etcd].map(format_cell);
        vec![row.row.name(), format_thousands(point.size), baseline, this_build, etcd, row.unit.to_owned()]
    })
}

fn target_cells(row: &RowResult) -> Vec<String> {
    let met = row.met.map_or("-", |met| if met { "yes" } else { "no" });
    vec![
        row.row.name(),
        format_cell(row.baseline),
        format_cell(row.this_build),
        met.to_owned(),
        row.target.clone(),
    ]
}

fn chart(row: &RowResult) -> Chart {
    let definition = row.row.definition();
    let line = |name: &str, colour_index, value: fn(&Point) -> Option<f64>| {
        let points = row.points.iter().filter_map(|point| Some((point.size as f64, value(point)?)));
        DataSeries { name: name.to_owned(), points: points.collect(), colour_index, is_dashed: false }
    };
    let mut lines = vec![
        line("this build", 0, |point| point.this_build),
        line("baseline", 1, |point| point.baseline),
        line("etcd", 2, |point| point.etcd),
    ];
    lines.retain(|line| !line.points.is_empty());

    let mut subtitle_lines = vec![format!("Target: {}", row.target)];
    if lines.iter().flat_map(|line| &line.points).any(|(_, value)| *value <= 0.0) {
        subtitle_lines.push("Values of zero are not drawn, because the scale is logarithmic.".to_owned());
    }

    let ticks = row.points.iter().map(|point| (point.size as f64, format_thousands(point.size))).collect();
    let has_zero = row.points.iter().any(|point| point.size == 0);
    let scale = if has_zero { AxisScale::Categorical } else { AxisScale::Log };
    Chart {
        warnings: Vec::new(),
        title: definition.title.to_owned(),
        subtitle_lines,
        x_axis: XAxis { title: definition.load_size_unit.to_owned(), scale, ticks },
        y_title: row.unit.to_owned(),
        format_y_tick: format_axis_count,
        lines,
    }
}
