//! The tables of `sequor bench`, for the terminal and for the report's page.

use sequor_cli_common::terminal::{
    humanize::{format_count_with_noun, format_number, format_thousands},
    table::{RowStyle, Table},
};

use crate::local_cluster::load_generator::BenchRow;

/// Maximum number of batch sizes in one table, so that it fits 80 columns.
const BATCH_COLUMNS_MAX: usize = 4;

/// A table with a caption.
#[derive(Debug)]
pub(super) struct ResultTable {
    pub(super) caption: String,
    pub(super) header: Vec<String>,
    pub(super) rows: Vec<Vec<String>>,
}

impl ResultTable {
    /// Renders the caption and the table for a terminal.
    pub(super) fn render_text(self) -> String {
        let mut table = Table::new(self.header);
        self.rows.into_iter().for_each(|row| table.add_row(RowStyle::Plain, row));
        format!("{}\n\n{}", self.caption, table.render_text(..))
    }
}

/// Returns a table with the throughput and latency of each measurement.
pub(super) fn latency_table(caption: String, rows: &[BenchRow]) -> ResultTable {
    let has_rtt = rows.iter().any(|row| row.rtt_ms > 0.0);
    let cells = |row: &BenchRow| {
        let cells = [
            format_rtt(row),
            format_thousands(row.batch),
            format_thousands(row.in_flight as u64),
            format_number(row.records_per_second),
            format!("{:.1}", row.records_per_second * row.record_bytes as f64 / 1e6),
            format!("{:.2}", row.p50_ms),
            format!("{:.2}", row.p99_ms),
        ];
        cells[usize::from(!has_rtt)..].to_vec()
    };

    let header = ["RTT", "batch", "in flight", "records/s", "MB/s", "p50 ms", "p99 ms"].map(String::from);
    ResultTable {
        caption,
        header: header[usize::from(!has_rtt)..].to_vec(),
        rows: rows.iter().map(cells).collect(),
    }
}

/// Splits the rows of a sweep into curves. The rows of a curve differ only in their batch size. The curves are ordered
/// by batches in flight, and then by round-trip time.
pub(super) fn split_into_curves(rows: &[BenchRow]) -> Vec<&[BenchRow]> {
    let is_same_curve =
        |one: &BenchRow, next: &BenchRow| (one.rtt_ms, one.in_flight) == (next.rtt_ms, next.in_flight);
    let mut curves: Vec<_> = rows.chunk_by(is_same_curve).collect();
    curves.sort_by_key(|curve| curve[0].in_flight);
    curves
}

/// Returns the tables of throughput with a row for each round-trip time and a column for each batch size. Each number
/// of batches in flight has its own tables.
pub(super) fn throughput_tables(rows: &[BenchRow]) -> Vec<ResultTable> {
    let mut tables = Vec::new();
    for curves in split_into_curves(rows).chunk_by(|one, next| one[0].in_flight == next[0].in_flight) {
        // The last curve has the highest round-trip time, so it shows whether the client is remote.
        let columns = curves[curves.len() - 1];
        let in_flight = format_count_with_noun(columns[0].in_flight as u64, "batch");
        for start in (0..columns.len()).step_by(BATCH_COLUMNS_MAX) {
            let shown = start..columns.len().min(start + BATCH_COLUMNS_MAX);
            let has_limit = start == 0;
            let mut header = vec!["RTT".to_owned()];
            header.extend(
                columns[shown.clone()].iter().map(|row| format!("batch {}", format_thousands(row.batch))),
            );

            if has_limit {
                insert_rtt_limit_cells(
                    &mut header,
                    format!("limit {}", rtt_limit_formula(&columns[0])),
                    "of limit".to_owned(),
                );
            }

            let cells = |curve: &&[BenchRow]| {
                let mut cells = vec![format_rtt(&curve[0])];
                cells.extend(curve[shown.clone()].iter().map(|row| format_number(row.records_per_second)));
                if has_limit {
                    let (limit, share) =
                        format_rtt_limit_and_share(&curve[0]).unwrap_or(("-".to_owned(), "-".to_owned()));
                    insert_rtt_limit_cells(&mut cells, limit, share);
                }
                cells
            };

            let caption = if has_limit {
                format!("Committed records/s with {in_flight} in flight; the limit is in batches/s:")
            } else {
                format!("Committed records/s with {in_flight} in flight, continued:")
            };
            tables.push(ResultTable { caption, header, rows: curves.iter().map(cells).collect() });
        }
    }
    tables
}

/// Inserts the limit before the cell of the smallest batch size, and the share of the limit after it.
fn insert_rtt_limit_cells(cells: &mut Vec<String>, limit: String, share: String) {
    cells.insert(1, limit);
    cells.insert(3, share);
}

/// Formats the limit in batches per second, and the share of it that a measurement reached.
fn format_rtt_limit_and_share(row: &BenchRow) -> Option<(String, String)> {
    let limit = row.limit_records_per_second?;
    Some((
        format_number(limit / row.batch as f64),
        format!("{:.0} %", 100.0 * row.records_per_second / limit),
    ))
}

/// Returns the formula of the limit in batches per second: `1/RTT`, `16/(2·RTT)`.
pub(super) fn rtt_limit_formula(row: &BenchRow) -> String {
    format!("{}/{}", row.in_flight, if row.client_rtt_ms > 0.0 { "(2·RTT)" } else { "RTT" })
}

pub(super) fn format_rtt(row: &BenchRow) -> String {
    format!("{} ms", row.rtt_ms)
}

/// Returns the rows of a sweep in which every measurement reaches 90 % of its limit.
#[cfg(test)]
pub(super) fn example_rows(
    rtts_ms: &[u64],
    remote_client: bool,
    batches_in_flight: &[usize],
    batches: &[u64],
) -> Vec<BenchRow> {
    use std::time::Duration;

    use crate::local_cluster::{load_generator::LoadParams, network_latency::NetworkLatency};

    let mut rows = Vec::new();
    for rtt_ms in rtts_ms {
        let added_latency = NetworkLatency { rtt: Duration::from_millis(*rtt_ms), remote_client };
        let batch_latency =
            (added_latency.rtt + added_latency.client_rtt()).max(Duration::from_micros(90)) * 10 / 9;
        for (&batches_in_flight, &records_per_batch) in
            batches_in_flight.iter().flat_map(|it| batches.iter().map(move |batch| (it, batch)))
        {
            let load = LoadParams {
                records_per_batch,
                batches_in_flight,
                record_bytes: 128,
                duration: batch_latency,
                added_latency,
            };
            rows.push(BenchRow::new(load, vec![batch_latency; batches_in_flight], batch_latency));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of the throughput tables, without the colours of a terminal.
    fn throughput_table_lines(rows: &[BenchRow]) -> Vec<String> {
        let text: String = throughput_tables(rows).into_iter().map(ResultTable::render_text).collect();
        text.lines().map(|line| line.replace("\u{1b}[1m", "").replace("\u{1b}[0m", "")).collect()
    }

    #[test]
    fn table_has_a_row_per_round_trip_with_its_limit() {
        let expected = [
            "Committed records/s with 1 batch in flight; the limit is in batches/s:",
            "",
            "  RTT  limit 1/RTT  batch 1  of limit  batch 1,000",
            " 0 ms            -   10,000         -   10,000,000",
            " 1 ms        1,000      900      90 %      900,000",
            "30 ms         33.3     30.0      90 %       30,000",
        ];
        assert_eq!(throughput_table_lines(&example_rows(&[0, 1, 30], false, &[1], &[1, 1000])), expected);
    }

    #[test]
    fn limit_grows_with_batches_in_flight_and_halves_for_a_remote_client() {
        let tables = throughput_tables(&example_rows(&[5], true, &[1, 16], &[10]));
        let limits: Vec<_> =
            tables.iter().map(|table| (&table.header[1][..], table.rows[0].join(" "))).collect();
        let expected =
            [("limit 1/(2·RTT)", "5 ms 100 900 90 %"), ("limit 16/(2·RTT)", "5 ms 1,600 14,400 90 %")];
        assert_eq!(limits, expected.map(|(header, row)| (header, row.to_owned())));
    }

    #[test]
    fn many_batch_sizes_continue_in_further_tables_within_80_columns() {
        let lines = throughput_table_lines(&example_rows(
            &[1, 200],
            true,
            &[16],
            &[1, 10, 100, 1000, 2000, 4000, 5000, 6000, 7000],
        ));
        assert!(lines.iter().all(|line| line.chars().count() <= 80), "{lines:#?}");
        assert_eq!(lines[lines.len() - 3].trim(), "RTT  batch 7,000", "{lines:#?}");
    }
}
