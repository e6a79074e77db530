//! `sequor wal verify`: checks data directories for corruption, and checks that their committed entries are identical.
//!
//! All directories are locked before the first one is inspected, so that the comparison is consistent. Their logs are
//! then read in lockstep, one segment of each at a time. The table and the findings go to stdout; the exit code reports
//! the overall result.

use std::path::PathBuf;

use clap::ValueHint;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::OutputFormat,
    terminal::{buffered_stdout, humanize::format_ungrouped_count, sanitize::sanitize_path},
};
use sequor_wal::RawEntry;

use super::{
    compare_logs::{LogComparator, LogComparisonResult, find_cluster_mismatch},
    data_directory::{InspectedDir, LockedDir},
    validate_entries::EntryChecker,
    verify_report::{self, DirVerification},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command checks every block and every entry of the log: checksums, checksum chain, indexes and terms. It checks \
that every entry decodes, the checksum and digest of every batch, all copies of the vote, the identity, the \
checkpoints and the peer incarnations. It loads each checkpoint, and replays the log after the newest one, as a \
broker does at startup.

Stop the brokers of these directories first; a running broker scrubs its own files. They cannot start while the \
command runs. The command writes and fsyncs nothing. It counts all findings, and lists the first 100 of each \
directory.

With several directories, it also checks that their committed entries are equal, byte for byte. It compares an entry \
if at least two directories know it to be committed. It holds the state and one segment of each directory in memory.

A crash can leave a torn write at the end of a log. That is not corruption, because the write was never \
acknowledged. The column `unproven tail` shows it. The column also shows the entries of a last block that no later \
block proves durable: corruption there is indistinguishable from a torn write.

Exit code 1: a directory is corrupt, or the logs differ. 3: a directory is in use.

Examples:
  sequor wal verify demo/broker-1
  sequor wal verify demo/broker-1 demo/broker-2 demo/broker-3
  sequor wal verify -o json /var/lib/sequor | jq '.directories[].corruptions'")]
pub(super) struct VerifyArgs {
    /// Data directories of stopped brokers.
    #[arg(required = true, value_name = "DIR", value_hint = ValueHint::DirPath)]
    directories: Vec<PathBuf>,

    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: OutputFormat,
}

pub(super) fn run(args: &VerifyArgs) -> Result<(), CliError> {
    let locked: Vec<_> =
        args.directories.iter().map(|path| LockedDir::open(path)).collect::<Result<_, _>>()?;
    let directories: Vec<_> = locked.into_iter().map(LockedDir::inspect).collect::<Result<_, _>>()?;
    let (verified, comparison) = verify(directories);
    buffered_stdout::print_best_effort(&match args.output {
        OutputFormat::Table => verify_report::render_text(&verified, comparison.as_ref()),
        OutputFormat::Json => verify_report::render_json(&verified, comparison.as_ref()),
    })?;
    to_exit_result(&verified, comparison.as_ref())
}

/// Verifies all logs, and compares them if there are several.
fn verify(directories: Vec<InspectedDir>) -> (Vec<DirVerification>, Option<LogComparisonResult>) {
    let mut findings: Vec<_> = directories.iter().map(|directory| directory.findings.clone()).collect();
    let inspections: Vec<_> = directories.iter().map(|directory| &directory.inspection).collect();
    let mut checkers: Vec<_> = directories
        .iter()
        .zip(&mut findings)
        .map(|(directory, findings)| {
            EntryChecker::new(&directory.inspection, directory.startup_state.as_ref(), findings)
        })
        .collect();

    let comparator = (directories.len() > 1).then(|| match find_cluster_mismatch(&directories) {
        Some(unrelated) => Err(unrelated),
        None => Ok(LogComparator::new(&inspections)),
    });
    let comparison = match comparator {
        Some(Ok(comparator)) => Some(compare_in_lockstep(&mut checkers, comparator)),
        other => {
            checkers.iter_mut().for_each(|checker| while checker.next_entry().is_some() {});
            other.and_then(Result::err)
        }
    };

    let counts: Vec<_> = checkers.into_iter().map(|checker| checker.stats).collect();
    let verified = directories.into_iter().zip(counts).zip(findings);
    let verified = verified.map(|((directory, counts), findings)| DirVerification {
        directory,
        stats: counts,
        findings,
    });
    (verified.collect(), comparison)
}

/// Reads the entries of all logs in lockstep, in index order, and compares them.
fn compare_in_lockstep(
    checkers: &mut [EntryChecker<'_>],
    mut comparator: LogComparator,
) -> LogComparisonResult {
    let mut heads: Vec<Option<RawEntry>> = checkers.iter_mut().map(EntryChecker::next_entry).collect();
    while let Some(index) = heads.iter().flatten().map(|head| head.entry.index).min() {
        let entries: Vec<_> = heads
            .iter()
            .enumerate()
            .filter_map(|(at, head)| Some((at, head.as_ref().filter(|head| head.entry.index == index)?)))
            .collect();
        comparator.compare_entries_at(index, &entries);
        for (head, checker) in heads.iter_mut().zip(checkers.iter_mut()) {
            if head.as_ref().is_some_and(|head| head.entry.index == index) {
                *head = checker.next_entry();
            }
        }
    }
    comparator.into_result()
}

fn to_exit_result(
    verified: &[DirVerification],
    comparison: Option<&LogComparisonResult>,
) -> Result<(), CliError> {
    let path = |at: usize| verified[at].directory.path.clone();
    match comparison {
        Some(LogComparisonResult::Unrelated { directories: (first, other), what }) => {
            return Err(CliExitCode::Error.with_message(format!(
                "{} and {} differ in their {what}: their logs cannot be compared",
                sanitize_path(&path(*first)),
                sanitize_path(&path(*other))
            )));
        }
        Some(LogComparisonResult::Differs { index, .. }) => {
            return Err(CliExitCode::Error.with_message(format!(
                "the logs differ at index {index}, which was committed: do not modify any data directory, and see \
                 docs/operations.md#lost-commits"
            )));
        }
        Some(LogComparisonResult::Same(_)) | None => {}
    }

    match verified.iter().find(|verified| !verified.findings.is_empty()) {
        None => Ok(()),
        Some(DirVerification { directory, findings, .. }) => {
            let path = sanitize_path(&directory.path);
            let findings = format_ungrouped_count(findings.total_count(), "finding");
            Err(CliExitCode::Error.with_message(format!(
                "verification failed with {findings} in {path}: start its broker while the others are running. The \
                 broker repairs the directory, or logs why it cannot"
            )))
        }
    }
}
