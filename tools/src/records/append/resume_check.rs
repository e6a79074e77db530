//! Compares the input of a rerun with what its producer has already written, and opens the producer.

use std::time::Duration;

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::GlobalArgs,
    terminal::humanize::format_ungrouped_count,
};
use sequor_client::{
    BatchMismatch, Client, Record, ResumeVerifier, TailError,
    protocol::{self, BatchMetadata, ProducerInfo},
};
use tokio::io::AsyncBufRead;

use super::{
    AppendArgs, SESSION_TTL,
    missing_records::{WrittenRecords, trimmed_input_hint},
};
use crate::records::{
    changed_input_check::{differs_only_in_line_end, eq_ignoring_newline, first_mismatch_index},
    framing::is_partial_line,
    input_reader::{InputReader, SkippedRecords},
    producer_history::{ProducerRecordReader, to_original_record},
};

/// An opened producer, with the result of checking the input against its earlier records.
pub(super) struct PreparedAppend {
    pub(super) producer: sequor_client::Producer,
    /// Number of records that earlier runs have written.
    pub(super) already_written_count: u64,
    /// Number of the producer's newest records that were compared with the input.
    pub(super) compared_record_count: u64,
    /// With `--missing`: the producer's records, against which each input record is checked.
    pub(super) written_records: Option<WrittenRecords>,
}

/// Opens the named producer after comparing its records with the input, or opens an anonymous producer.
pub(super) async fn check_input_and_open_producer<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    (name, global): (Option<&str>, &GlobalArgs),
    client: &Client,
    input_records: &mut InputReader<R>,
) -> Result<PreparedAppend, CliError> {
    let Some(name) = name else {
        let producer = args.configure_producer(client.anonymous_producer(SESSION_TTL)).open().await?;
        return Ok(PreparedAppend {
            producer,
            already_written_count: 0,
            compared_record_count: 0,
            written_records: None,
        });
    };

    let request_timeout = global.request_timeout.get()?;
    let written_record_reader = (args.verify || args.missing)
        .then(|| ProducerRecordReader::new(client, args.topic.as_deref(), request_timeout));
    let record_noun = input_records.record_noun();
    let skipped_records = input_records.skipped_records();
    let written_records = args.missing.then(WrittenRecords::default);
    let mut checker = ResumeCheck {
        client,
        producer_name: name,
        topic: args.topic.as_deref(),
        request_timeout,
        record_noun,
        skipped_records,
        written_record_reader,
        written_records,
    };

    let mut compared_from = None;
    if !args.continues
        && let Some(producer_info) = client.producers().get(name).await?
    {
        checker.match_input_against_log(input_records, &producer_info).await?;
        compared_from = Some(producer_info.batches.first().map_or(producer_info.next, |batch| batch.first).0);
    }

    let opened = args.configure_producer(client.producer(name)).keep_sequence().open().await;
    let producer = opened.context(|| format!("cannot write as producer {name:?}"))?;
    if !args.continues {
        checker.match_input_against_log(input_records, producer.initial_state()).await?;
    }

    if let Some(mut written_records) = checker.written_records {
        let trimmed = written_records.trimmed_count(producer.initial_state(), args.topic.as_deref())?;
        if args.topic.is_some() && trimmed > client.bounds(args.topic.as_deref()).await?.first.0 {
            return Err(CliExitCode::Precondition.with_message(format!(
                "nothing was written: the first records of producer {name:?} were in a deleted topic. {}",
                trimmed_input_hint(record_noun)
            )));
        }
        match trimmed {
            0 => written_records.verify_input_overlaps_log(input_records, name).await?,
            _ => written_records.skip_trimmed_input_records(input_records, trimmed, name).await?,
        }
        return Ok(PreparedAppend {
            producer,
            already_written_count: written_records.read_count() + trimmed,
            compared_record_count: written_records.read_count(),
            written_records: Some(written_records),
        });
    }

    let already_written = producer.initial_state().next.0;
    let from = if args.verify { 0 } else { compared_from.unwrap_or(0) };
    Ok(PreparedAppend {
        producer,
        already_written_count: already_written,
        compared_record_count: already_written - from.min(already_written),
        written_records: None,
    })
}

/// Finds where a rerun resumes, by comparing the input with the records that the producer already wrote.
#[derive(Debug)]
struct ResumeCheck<'a> {
    client: &'a Client,
    producer_name: &'a str,
    topic: Option<&'a str>,
    request_timeout: Duration,
    /// The noun for an input record in messages: "line" or "record".
    record_noun: &'static str,
    skipped_records: SkippedRecords,
    /// The producer's whole history, with `--verify` or `--missing`.
    written_record_reader: Option<ProducerRecordReader<'a>>,
    /// The part of the history that `--missing` has read so far.
    written_records: Option<WrittenRecords>,
}

impl ResumeCheck<'_> {
    /// Determines which input records are already in the log, given the producer's state `producer_info`.
    async fn match_input_against_log<R: AsyncBufRead + Unpin>(
        &mut self,
        input_records: &mut InputReader<R>,
        producer_info: &ProducerInfo,
    ) -> Result<(), CliError> {
        // The error for a retired producer is reported later, when the producer is opened.
        if producer_info.retired {
            return Ok(());
        }

        if let (Some(written), Some(history)) = (&mut self.written_records, &mut self.written_record_reader) {
            written.read_new_records(history, producer_info).await?;
            let trimmed = written.trimmed_count(producer_info, self.topic)?;
            if written.read_count() > 0 || producer_info.record_counts.is_empty() {
                return Ok(());
            }
            // Unless the trimmed records have all sequence numbers, their positions in the input are unknown.
            if trimmed != producer_info.next.0 {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "nothing was written: all records of producer {:?} were trimmed, or are in another topic. {}",
                    self.producer_name,
                    trimmed_input_hint(self.record_noun)
                )));
            }
            // No record can be read, but the brokers still have the digests of the producer's newest batches.
            self.written_records = None;
            self.written_record_reader = None;
        }
        self.verify_and_skip_written(input_records, producer_info).await
    }

    /// Skips the input records that the log already has, comparing either all of them or the newest.
    async fn verify_and_skip_written<R: AsyncBufRead + Unpin>(
        &mut self,
        input_records: &mut InputReader<R>,
        producer_info: &ProducerInfo,
    ) -> Result<(), CliError> {
        let noun = self.record_noun;
        let producer = self.producer_name;
        let from = protocol::Sequence(input_records.next_sequence());
        let mut input_check = ResumeVerifier::new(producer_info, from).map_err(|aborted| {
            CliExitCode::Precondition.with_message(format!(
                "input {noun}s {} to {} can never be written in their original order: producer {producer:?} has \
                 aborted their sequence numbers, or has used them for transactions. Nothing was written. Add --missing \
                 to append each {noun} that the producer has not written",
                aborted.start.plus(1),
                aborted.end
            ))
        })?;

        while input_records.next_sequence() < producer_info.next.0 {
            let Some(input_record) = input_records.next().await? else {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "the input has changed: it ends after {}, but producer {producer:?} has written {}. Nothing was \
                     written. {}",
                    format_ungrouped_count(input_records.next_sequence(), noun),
                    producer_info.next,
                    self.changed_input_hint()
                )));
            };

            let number = input_records.next_sequence() - 1;
            let Some(history) = &mut self.written_record_reader else {
                match input_check.push_and_verify(input_record) {
                    Err(mismatch) if !differs_only_in_line_end(&mismatch) => {
                        return Err(self.first_mismatch_error(&mismatch).await?);
                    }
                    _ => continue,
                }
            };

            let written = history.next(producer_info).await?.filter(|written| written.sequence.0 == number);
            match written.map(|written| (written.offset, to_original_record(written))) {
                Some((_, written)) if eq_ignoring_newline(&input_record, &written) => {}
                Some((offset, written)) => return Err(self.mismatch_error(number, offset, &written)),
                None => {
                    return Err(CliExitCode::Precondition.with_message(format!(
                        "the record of producer {producer:?} with sequence {number} was aborted or trimmed, or is in \
                         another topic: the input cannot be compared with everything that the producer wrote. Nothing \
                         was written"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Reads the mismatching batch from the log, and returns an error that names the first input record that differs.
    async fn first_mismatch_error(&self, mismatch: &BatchMismatch) -> Result<CliError, CliError> {
        let BatchMetadata { first, offset, count, .. } = mismatch.batch;
        let noun = self.record_noun;
        let read_batch = async {
            let filter = protocol::RecordFilter::default().skipping_removals_up_to(protocol::RemovalId::ALL);
            let mut tail = self.client.tail_filtered(offset, filter).await?;
            let mut written = Vec::new();
            while let Some(record) = tail.next_before(offset.plus(count.into())).await? {
                written.push(to_original_record(record));
            }
            Ok::<_, TailError>(written)
        };
        let written = match connection::with_timeout(self.request_timeout, read_batch).await? {
            Ok(written) if written.len() == count as usize => written,
            // The read fails if an ACL allows only the topic.
            read => {
                let (state, hint) = if read.is_ok() {
                    (", and those records have been trimmed", trimmed_input_hint(noun))
                } else {
                    ("", self.changed_input_hint())
                };
                return Ok(CliExitCode::Precondition.with_message(format!(
                    "the input has changed: between {noun} {} and {noun} {} it differs from what producer {:?} \
                     wrote{state}. Nothing was written. {hint}",
                    self.skipped_records.input_position_of_accepted(first.0 + 1),
                    self.skipped_records.input_position_of_accepted(first.0 + u64::from(count)),
                    self.producer_name,
                )));
            }
        };

        // If all keys and values match, the difference must be in a timestamp or a header.
        let at = (first_mismatch_index(&mismatch.records, &written) as u64).min(u64::from(count) - 1);
        Ok(self.mismatch_error(first.0 + at, offset.plus(at), &written[at as usize]))
    }

    /// Returns the error for an input record that differs from the record in the log.
    fn mismatch_error(&self, number: u64, offset: protocol::Offset, written: &Record) -> CliError {
        let cut = match &written.topic {
            topic if topic.as_deref() != self.topic => {
                topic.as_ref().map_or(". That record has no topic".to_owned(), |topic| {
                    format!(". That record has the topic {topic}")
                })
            }
            _ if is_partial_line(written) => {
                ". That line had no newline, and may have been truncated".to_owned()
            }
            _ => String::new(),
        };
        CliExitCode::Precondition.with_message(format!(
            "the input has changed: {} {} is not what producer {:?} wrote as sequence {number} (offset \
             {offset}){cut}. Nothing was written. {}",
            self.record_noun,
            self.skipped_records.input_position_of_accepted(number + 1),
            self.producer_name,
            self.changed_input_hint()
        ))
    }

    /// Returns advice for a user whose input has changed.
    fn changed_input_hint(&self) -> String {
        format!(
            "If this is the same import with additional {0}s, and --topic and --key-separator are unchanged, add \
             --missing: it appends each missing {0} once. A new producer would write all {0}s, including those already \
             in the log",
            self.record_noun
        )
    }
}
