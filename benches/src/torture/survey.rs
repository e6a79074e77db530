//! The content of each broker's disk at the end, read after the broker has stopped.
//!
//! Clients see only the leader's log. This module reads the committed part of every broker's own log, entry by entry,
//! as `wal verify` does. It turns the entries into events: which records a broker holds, and which sequences were
//! sealed. A broker does not have to write down its last commit index, so its disk may know an older one. The run
//! therefore asks the brokers for the index before they stop.
//!
//! The survey also applies each log on the way: every entry must follow from those before it ([`Failure::Folded`]).

use std::{convert::Infallible, path::Path};

use sequor_broker::history::{Digest, Reading, Run};
use sequor_client::{
    Record,
    protocol::{BrokerId, Offset, batch::Batch},
};
use sequor_wal::{Checkpoint, Damage, Index, Item, disk::read_only::ReadOnlyDisk, inspect};

use super::history::Recorder;
use sequor_cli::broker_errors::to_failure;
use sequor_cli_common::{exit::{Exit, Failure, cannot}, terminal::visible::visible_path};
use sequor_state::{cluster::genesis::Genesis, effect::Effects, machine::Machine};

/// Records what the log in a data directory holds, up to the last index of which the broker knew that it is committed.
///
/// # Errors
/// If it is damaged, or cannot be read.
pub(super) fn survey(
    recorder: &Recorder,
    broker: BrokerId,
    path: &Path,
    committed: Index,
) -> Result<(), Failure> {
    let own = visible_path(path);
    let disk = ReadOnlyDisk::open(path).map_err(to_failure)?;
    let inspection = inspect(&disk).map_err(cannot(format_args!("look at {own}")))?;
    let damaged = |Damage { file, offset, expected, found }: Damage| {
        let what = format!("{file} at {offset}: expected {expected}, found {found}");
        Exit::Error.because(format!("{own} is damaged: {what}"))
    };
    if let Some(damage) = inspection.findings().listed().first() {
        return Err(damaged(damage.clone()));
    }
    let commit = committed.max(inspection.commit());
    let mut state = Machine::new(&genesis(&disk).ok_or_else(|| {
        Exit::Error.because(format!(
            "the first state of the cluster in {own} cannot be read: `sequor wal verify` says more"
        ))
    })?);
    let mut reading = Reading::new(broker.0);
    for item in inspection.walk(0) {
        let entry = match item.map_err(damaged)? {
            Item::Entry(walked) if !walked.hidden && walked.entry.index <= commit => walked.entry,
            _ => continue,
        };
        if entry.data.is_empty() {
            continue;
        }
        let index = entry.index;
        let unreadable =
            |error| Exit::Error.because(format!("entry {index} in {own} cannot be read")).caused_by(&error);
        let effects = Effects::open(entry.data).map_err(unreadable)?;
        if !state.begin(index, effects.envelope.log_time_ms) {
            return Err(Exit::Error.because(format!(
                "broker {broker}: entry {index} in {own} has an earlier time than the one before it"
            )));
        }
        for effect in effects {
            let effect = effect.map_err(unreadable)?;
            // The entries before it do not lead to what it says: somebody was granted a name twice, say, or gave up
            // numbers under an epoch that another one has replaced.
            let broken = |error| {
                let text = format!(
                    "broker {broker}: entry {index} in {own} breaks a rule; `sequor wal dump` shows it"
                );
                Exit::Error.because(text).caused_by(&error)
            };
            state.apply(&effect).map_err(broken)?;
            let read = |name: &str, offset, batch: &Batch| Ok::<_, Infallible>(run(name, offset, batch));
            let Ok(events) = reading.take(&effect, read);
            events.for_each(|event| recorder.record(&event));
        }
    }
    recorder.record(&reading.end());
    Ok(())
}

fn genesis(disk: &ReadOnlyDisk) -> Option<Genesis> {
    let checkpoint = Checkpoint::load(disk, 0).ok()??;
    Genesis::decode(checkpoint.sections.iter().map(|section| (section.id, section.content()))).ok()
}

fn run(producer: &str, offset: Offset, batch: &Batch) -> Run {
    Run {
        offset: offset.0,
        producer: producer.to_owned(),
        epoch: batch.epoch().0,
        first: batch.first_sequence().0,
        count: batch.count(),
        digest: digest(producer, batch, 0),
    }
}

/// The digest of a batch behind its first `skip` records. If not all of it can be read, it is another one.
pub(super) fn digest(producer: &str, batch: &Batch, skip: u32) -> Digest {
    let Ok(unpacked) = batch.unpacked() else { return Digest::default() };
    let records = (batch.first_sequence().0..).zip(unpacked.records().map_while(Result::ok));
    let records = records.skip(skip as usize);
    let of = |(sequence, record): (u64, Record)| {
        Digest::of_record(producer, sequence, record.key.as_deref(), record.value.as_deref())
    };
    records.map(of).sum()
}
