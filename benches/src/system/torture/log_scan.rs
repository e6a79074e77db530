//! Reads each broker's log from disk at the end of a run, after the broker has stopped.
//!
//! Clients see only the leader's log. This module reads the committed part of every broker's own log, entry by entry,
//! as `wal verify` does, and turns the entries into history events: which records a broker holds, and which sequence
//! numbers were aborted. The commit index on a broker's disk may be stale, so the test queries it from the brokers
//! before they stop.
//!
//! The scan also applies each log to a state machine, to check that every entry is valid after the earlier ones.

use std::{convert::Infallible, path::Path};

use sequor_cli::broker_errors::to_failure;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    terminal::sanitize::sanitize_path,
};
use sequor_client::{
    Record,
    protocol::{BrokerId, Offset, batch::Batch},
};
use sequor_sim::consistency_check::{BatchSummary, LogEventConverter, RecordDigest};
use sequor_state::{
    cluster::initial_state::InitialClusterConfig, entry_effects::EntryEffectIter, state_machine::StateMachine,
};
use sequor_wal::{Checkpoint, CorruptionDetails, Index, RawLogItem, disk::read_only::ReadOnlyDisk, inspect};

use super::history::HistoryWriter;

/// Records the contents of the log in a data directory, up to the last index that the broker knew to be committed.
///
/// # Errors
/// Fails if the log is corrupt or cannot be read.
pub(super) fn record_log_in_history(
    recorder: &HistoryWriter,
    broker: BrokerId,
    path: &Path,
    committed: Index,
) -> Result<(), CliError> {
    let dir = sanitize_path(path);
    let disk = ReadOnlyDisk::open(path).map_err(to_failure)?;
    let inspection = inspect(&disk).map_err(wrap_action_error(format_args!("inspect {dir}")))?;
    let corrupt = |CorruptionDetails { file, offset, expected, found }: CorruptionDetails| {
        let what = format!("{file} at {offset}: expected {expected}, found {found}");
        CliExitCode::Error.with_message(format!("{dir} is corrupt: {what}"))
    };
    if let Some(damage) = inspection.findings().first_findings().first() {
        return Err(corrupt(damage.clone()));
    }

    let commit = committed.max(inspection.commit_index());
    let mut state = StateMachine::new(&load_initial_config(&disk).ok_or_else(|| {
        CliExitCode::Error.with_message(format!(
            "cannot read the cluster's initial state in {dir}: run `sequor wal verify` for details"
        ))
    })?);

    let mut reading = LogEventConverter::new(broker.0);
    for item in inspection.iter_blocks_and_entries(0) {
        let entry = match item.map_err(corrupt)? {
            RawLogItem::Entry(walked) if !walked.is_hidden_by_truncation && walked.entry.index <= commit => {
                walked.entry
            }
            _ => continue,
        };
        if entry.data.is_empty() {
            continue;
        }

        let index = entry.index;
        let unreadable = |error| {
            CliExitCode::Error
                .with_message(format!("entry {index} in {dir} cannot be read"))
                .caused_by(&error)
        };
        let effects = EntryEffectIter::from_entry_data(entry.data).map_err(unreadable)?;
        if !state.begin_entry(index, effects.header.log_time_ms, effects.header.wall_ms) {
            return Err(CliExitCode::Error.with_message(format!(
                "broker {broker}: entry {index} in {dir} has an earlier log time than the previous entry"
            )));
        }

        for effect in effects {
            let effect = effect.map_err(unreadable)?;
            // The effect is invalid after the earlier entries: for example, it assigns a producer name twice, or aborts
            // sequence numbers under a fenced epoch.
            let invalid = |error| {
                let text = format!(
                    "broker {broker}: entry {index} in {dir} violates an invariant; inspect it with `sequor wal dump`"
                );
                CliExitCode::Error.with_message(text).caused_by(&error)
            };
            state.apply(&effect).map_err(invalid)?;

            let read =
                |name: &str, offset, batch: &Batch| Ok::<_, Infallible>(batch_summary(name, offset, batch));
            let Ok(events) = reading.convert_effect(&effect, read);
            events.iter().for_each(|event| recorder.record(event));
        }
    }

    recorder.record(&reading.end());
    Ok(())
}

fn load_initial_config(disk: &ReadOnlyDisk) -> Option<InitialClusterConfig> {
    let checkpoint = Checkpoint::load(disk, 0).ok()??;
    InitialClusterConfig::decode(checkpoint.sections.iter().map(|section| (section.id, section.content())))
        .ok()
}

fn batch_summary(producer: &str, offset: Offset, batch: &Batch) -> BatchSummary {
    BatchSummary {
        offset: offset.0,
        producer: producer.to_owned(),
        epoch: batch.epoch().0,
        first: batch.first_sequence().0,
        count: batch.record_count(),
        digest: digest(producer, batch, 0),
    }
}

/// Returns the digest of a batch's records after the first `skip`. A partly unreadable batch gets a different digest.
pub(super) fn digest(producer: &str, batch: &Batch, skip: u32) -> RecordDigest {
    let Ok(decompressed) = batch.decompressed() else { return RecordDigest::default() };
    let records = (batch.first_sequence().0..).zip(decompressed.records().map_while(Result::ok));
    let records = records.skip(skip as usize);
    let of = |(sequence, record): (u64, Record)| {
        RecordDigest::of_record(producer, sequence, record.key.as_deref(), record.value.as_deref())
    };
    records.map(of).sum()
}
