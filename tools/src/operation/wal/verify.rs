//! `sequor wal verify`: is everything in a data directory as it was written, and is the log the same in several?
//!
//! All directories are locked before the first is looked at, so that what is compared belongs together. Their logs are
//! then read side by side, a segment of each at a time. The table and every finding are data and go to stdout; whether
//! all is well is the exit code.

use std::path::PathBuf;

use clap::ValueHint;

use sequor_wal::WalkedEntry;

use super::{
    audit::Audit,
    comparison::{Comparing, Comparison, strangers},
    directory::{Directory, Locked},
    report::{self, Verified},
};
use sequor_cli_common::{global::Shape, exit::{Exit, Failure}, terminal::{output, visible::visible_path, words::plain_count}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command checks every block and every entry of the log: checksums, chain, indexes and terms. It checks that a \
broker can read every entry, the checksum and digest of every batch, all copies of the vote, and the identity, \
checkpoints and pins. It loads the state of each checkpoint, and applies the log after the newest one, as a start does.

Stop the brokers of these directories first. They cannot start while the command runs. It changes and syncs nothing. \
It counts all findings, and lists the first 100 of each directory.

With several directories, it also checks that their committed entries are equal, byte for byte. It compares an entry \
if at least two directories know it to be committed. It holds the state and one segment of each directory in \
memory.

A crash can tear the end of a log. That is no damage, because the torn part was never confirmed. The column \
`unproven tail` shows it. The column also shows the entries of a last block that no later block proves: damage there \
looks the same as a torn write.

Exit code 1: something is damaged, or the logs differ. 3: a directory is in use.

Examples:
  sequor wal verify demo/broker-1
  sequor wal verify demo/broker-1 demo/broker-2 demo/broker-3
  sequor wal verify -o json /var/lib/sequor | jq '.directories[].damage'")]
pub(super) struct VerifyArgs {
    /// Data directories of stopped brokers.
    #[arg(required = true, value_name = "DIR", value_hint = ValueHint::DirPath)]
    directories: Vec<PathBuf>,

    /// How to print the result.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

pub(super) fn run(args: &VerifyArgs) -> Result<(), Failure> {
    let locked: Vec<_> = args.directories.iter().map(|path| Locked::open(path)).collect::<Result<_, _>>()?;
    let directories: Vec<_> = locked.into_iter().map(Locked::inspect).collect::<Result<_, _>>()?;
    let (verified, comparison) = verify(directories);
    output::tell(&match args.output {
        Shape::Table => report::text(&verified, comparison.as_ref()),
        Shape::Json => report::json(&verified, comparison.as_ref()),
    })?;
    verdict(&verified, comparison.as_ref())
}

/// Reads all logs to their ends, side by side.
fn verify(directories: Vec<Directory>) -> (Vec<Verified>, Option<Comparison>) {
    let mut findings: Vec<_> = directories.iter().map(|directory| directory.findings.clone()).collect();
    let inspections: Vec<_> = directories.iter().map(|directory| &directory.inspection).collect();
    let mut audits: Vec<_> = directories
        .iter()
        .zip(&mut findings)
        .map(|(directory, findings)| Audit::new(&directory.inspection, directory.start.as_ref(), findings))
        .collect();
    let comparing = (directories.len() > 1).then(|| match strangers(&directories) {
        Some(strangers) => Err(strangers),
        None => Ok(Comparing::new(&inspections)),
    });
    let comparison = match comparing {
        Some(Ok(comparing)) => Some(side_by_side(&mut audits, comparing)),
        other => {
            audits.iter_mut().for_each(|audit| while audit.next_entry().is_some() {});
            other.and_then(Result::err)
        }
    };
    let counts: Vec<_> = audits.into_iter().map(|audit| audit.counts).collect();
    let verified = directories.into_iter().zip(counts).zip(findings);
    let verified = verified.map(|((directory, counts), findings)| Verified { directory, counts, findings });
    (verified.collect(), comparison)
}

/// Takes the entries of all logs in the order of their indexes.
fn side_by_side(audits: &mut [Audit<'_>], mut comparing: Comparing) -> Comparison {
    let mut heads: Vec<Option<WalkedEntry>> = audits.iter_mut().map(Audit::next_entry).collect();
    while let Some(index) = heads.iter().flatten().map(|head| head.entry.index).min() {
        let held: Vec<_> = heads
            .iter()
            .enumerate()
            .filter_map(|(at, head)| Some((at, head.as_ref().filter(|head| head.entry.index == index)?)))
            .collect();
        comparing.take(index, &held);
        for (head, audit) in heads.iter_mut().zip(audits.iter_mut()) {
            if head.as_ref().is_some_and(|head| head.entry.index == index) {
                *head = audit.next_entry();
            }
        }
    }
    comparing.finish()
}

fn verdict(verified: &[Verified], comparison: Option<&Comparison>) -> Result<(), Failure> {
    let path = |at: usize| verified[at].directory.path.clone();
    match comparison {
        Some(Comparison::Strangers { directories: (first, other), what }) => {
            return Err(Exit::Error.because(format!(
                "{} and {} are of another {what}: their logs cannot be compared",
                visible_path(&path(*first)),
                visible_path(&path(*other))
            )));
        }
        Some(Comparison::Differs { index, .. }) => {
            return Err(Exit::Error.because(format!(
                "the logs differ at index {index}, which was committed: keep all directories as they are, and run no broker \
                 on the one that differs from the others"
            )));
        }
        Some(Comparison::Same(_)) | None => {}
    }
    match verified.iter().find(|verified| !verified.findings.is_empty()) {
        None => Ok(()),
        Some(Verified { directory, findings, .. }) => {
            let (path, findings) = (visible_path(&directory.path), plain_count(findings.count(), "finding"));
            Err(Exit::Error.because(format!(
                "{findings} in {path}: start its broker while the others run, and it repairs itself. If it cannot, it says why"
            )))
        }
    }
}
