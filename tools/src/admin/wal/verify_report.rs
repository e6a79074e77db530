//! Formats the result of `wal verify` as text and as JSON.

use std::borrow::Cow;

use sequor_cli_common::terminal::{
    sanitize::{sanitize, sanitize_path},
    table::{RowStyle, Table},
};
use sequor_wal::{CorruptionDetails, CorruptionFindings};
use serde::Serialize;

use super::{
    compare_logs::{CommonPrefix, EntrySummary, LogComparisonResult},
    data_directory::InspectedDir,
    validate_entries::LogStats,
};

/// The result of verifying one data directory.
#[derive(Debug)]
pub(super) struct DirVerification {
    pub(super) directory: InspectedDir,
    pub(super) stats: LogStats,
    pub(super) findings: CorruptionFindings,
}

/// Renders the text output: a table, the findings, and the result of the comparison.
pub(super) fn render_text(verified: &[DirVerification], comparison: Option<&LogComparisonResult>) -> String {
    let mut text = render_table(verified);
    for DirVerification { directory, findings, .. } in verified {
        for corruption in findings.first_findings() {
            text += &describe_finding(directory, corruption);
        }
        let more = findings.total_count() - findings.first_findings().len() as u64;
        if more > 0 {
            text += &format!("\n{}: and {more} more\n", sanitize_path(&directory.path));
        }
    }

    if verified.iter().all(|verified| verified.findings.is_empty()) {
        text += "\nno corruption\n";
    }

    match comparison {
        None | Some(LogComparisonResult::Unrelated { .. }) => {}
        Some(LogComparisonResult::Same(CommonPrefix {
            committed_in_all_dirs: all,
            committed_in_two_dirs: two,
        })) => {
            text += &format!(
                "the committed entries are identical: up to index {all} in all logs, and up to {two} in at least \
                 two\n"
            );
        }
        Some(LogComparisonResult::Differs { index, entries: held }) => {
            text += &format!("\nthe logs differ at index {index}, which was committed:\n");
            for (at, EntrySummary { term, chain_checksum, data_bytes }) in held {
                let path = sanitize_path(&verified[*at].directory.path);
                text += &format!(
                    "  {path} has term {term}, chain {chain_checksum:#010x}, {data_bytes} bytes of data\n"
                );
            }
        }
    }
    text
}

fn describe_finding(
    directory: &InspectedDir,
    CorruptionDetails { file, offset, expected, found }: &CorruptionDetails,
) -> String {
    let path = sanitize_path(&directory.path.join(file));
    format!("\n{path} at byte {offset}\n  expected {}\n  found    {}\n", sanitize(expected), sanitize(found))
}

fn render_table(verified: &[DirVerification]) -> String {
    let mut table = Table::new([
        "directory",
        "unproven tail",
        "broker",
        "segments",
        "preallocated",
        "blocks",
        "entries",
        "batches",
        "records",
        "first",
        "last",
        "term",
        "commit",
    ]);

    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    for DirVerification { directory, stats: counts, findings, .. } in verified {
        let inspection = &directory.inspection;
        let cells = [
            sanitize_path(&directory.path),
            describe_maybe_unsynced_tail(directory, counts),
            number(directory.broker_id()),
            inspection.used_segment_count().to_string(),
            inspection.spare_segment_count().to_string(),
            counts.block_count.to_string(),
            counts.entry_count.to_string(),
            counts.batch_count.to_string(),
            counts.record_count.to_string(),
            number(counts.first_index),
            number(counts.last_index),
            number(counts.last_term),
            counts.commit_index.to_string(),
        ];
        let style = if findings.is_empty() { RowStyle::Plain } else { RowStyle::Bad };
        table.add_row(style, cells);
    }
    table.render_text(2..)
}

/// Describes the end of the log that is not proven to have been fsynced.
fn describe_maybe_unsynced_tail(directory: &InspectedDir, counts: &LogStats) -> String {
    let unproven = counts.maybe_unsynced_block.as_ref().map(|block| {
        let first = block.prev_entry.index + 1;
        match block.entry_count {
            1 => format!("entry {first}"),
            entries => format!("entries {first} to {}", block.prev_entry.index + u64::from(entries)),
        }
    });

    let torn = directory.inspection.torn_write().map(|_| "a torn write".to_owned());
    match [unproven, torn].into_iter().flatten().collect::<Vec<_>>() {
        nothing if nothing.is_empty() => "none".into(),
        something => something.join(", "),
    }
}

/// Renders the JSON output: a single object.
pub(super) fn render_json(verified: &[DirVerification], comparison: Option<&LogComparisonResult>) -> String {
    let printed = VerifyJson::new(verified, comparison);
    serde_json::to_string(&printed).expect("all map keys are strings") + "\n"
}

/// The JSON output of `wal verify`.
#[derive(Debug, Serialize)]
struct VerifyJson<'a> {
    valid: bool,
    directories: Vec<DirectoryJson<'a>>,
    /// The result of comparing the logs. `None` if only one directory was verified.
    comparison: Option<ComparisonJson<'a>>,
}

#[derive(Debug, Serialize)]
struct DirectoryJson<'a> {
    directory: Cow<'a, str>,
    broker: Option<u64>,
    segments: u64,
    preallocated_segments: u64,
    blocks: u64,
    entries: u64,
    batches: u64,
    records: u64,
    first_index: Option<u64>,
    last_index: Option<u64>,
    term: Option<u64>,
    commit: u64,
    hidden_blocks: u64,
    hidden_entries: u64,
    vote: Option<VoteJson>,
    unproven: Option<UnprovenBlockJson<'a>>,
    torn: Option<CorruptionJson<'a>>,
    corruptions: Vec<CorruptionJson<'a>>,
    corruption_count: u64,
}

#[derive(Debug, Serialize)]
struct VoteJson {
    term: u64,
    voted_for: Option<u64>,
}

#[derive(Debug, Serialize)]
struct UnprovenBlockJson<'a> {
    file: &'a str,
    offset: u64,
    first_index: u64,
    last_index: u64,
}

#[derive(Debug, Serialize)]
struct CorruptionJson<'a> {
    file: &'a str,
    offset: u64,
    expected: &'a str,
    found: &'a str,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum ComparisonJson<'a> {
    Same { same: bool, committed_in_all: u64, committed_in_two: u64 },
    Differs { same: bool, first_difference: u64, entries: Vec<EntrySummaryJson<'a>> },
    Unrelated { same: bool, differs_in: &'a str },
}

#[derive(Debug, Serialize)]
struct EntrySummaryJson<'a> {
    directory: Cow<'a, str>,
    term: u64,
    chain: String,
    data_bytes: usize,
}

impl<'a> VerifyJson<'a> {
    fn new(verified: &'a [DirVerification], comparison: Option<&'a LogComparisonResult>) -> Self {
        let is_corrupt = verified.iter().any(|verified| !verified.findings.is_empty());
        let same = matches!(comparison, None | Some(LogComparisonResult::Same(_)));
        Self {
            valid: same && !is_corrupt,
            directories: verified.iter().map(DirectoryJson::new).collect(),
            comparison: comparison.map(|comparison| ComparisonJson::new(comparison, verified)),
        }
    }
}

impl<'a> DirectoryJson<'a> {
    fn new(DirVerification { directory, stats: counts, findings }: &'a DirVerification) -> Self {
        let inspection = &directory.inspection;
        Self {
            directory: directory.path.to_string_lossy(),
            broker: directory.broker_id(),
            segments: inspection.used_segment_count(),
            preallocated_segments: inspection.spare_segment_count(),
            blocks: counts.block_count,
            entries: counts.entry_count,
            batches: counts.batch_count,
            records: counts.record_count,
            first_index: counts.first_index,
            last_index: counts.last_index,
            term: counts.last_term,
            commit: counts.commit_index,
            hidden_blocks: counts.truncated_block_count,
            hidden_entries: counts.truncated_entry_count,
            vote: inspection.vote().map(|vote| VoteJson {
                term: vote.term,
                voted_for: Some(vote.voted_for).filter(|broker| *broker != 0),
            }),
            unproven: counts.maybe_unsynced_block.as_ref().map(|block| UnprovenBlockJson {
                file: &block.file,
                offset: block.file_offset,
                first_index: block.prev_entry.index + 1,
                last_index: block.prev_entry.index + u64::from(block.entry_count),
            }),
            torn: inspection.torn_write().map(CorruptionJson::new),
            corruptions: findings.first_findings().iter().map(CorruptionJson::new).collect(),
            corruption_count: findings.total_count(),
        }
    }
}

impl<'a> CorruptionJson<'a> {
    fn new(CorruptionDetails { file, offset, expected, found }: &'a CorruptionDetails) -> Self {
        Self { file, offset: *offset, expected, found }
    }
}

impl<'a> ComparisonJson<'a> {
    fn new(comparison: &'a LogComparisonResult, verified: &'a [DirVerification]) -> Self {
        match comparison {
            LogComparisonResult::Same(CommonPrefix {
                committed_in_all_dirs: all,
                committed_in_two_dirs: two,
            }) => Self::Same { same: true, committed_in_all: *all, committed_in_two: *two },
            LogComparisonResult::Unrelated { what, .. } => Self::Unrelated { same: false, differs_in: what },
            LogComparisonResult::Differs { index, entries: held } => {
                let held = held.iter().map(|(at, held)| EntrySummaryJson {
                    directory: verified[*at].directory.path.to_string_lossy(),
                    term: held.term,
                    chain: format!("{:#010x}", held.chain_checksum),
                    data_bytes: held.data_bytes,
                });
                Self::Differs { same: false, first_difference: *index, entries: held.collect() }
            }
        }
    }
}
