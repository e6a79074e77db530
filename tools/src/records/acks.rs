//! Tracks the acknowledgements of `sequor append`: awaits each batch in order, prints its acknowledgement, and finally
//! prints a summary.

use std::{
    io::{self, IsTerminal as _},
    path::Path,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use sequor_cli_common::{
    exit_codes::CliError,
    signals::ShutdownSignal,
    terminal::{
        buffered_stdout::BufferedStdout,
        humanize::{format_range, format_ungrouped_count},
        sanitize::sanitize,
        shell_quoting, stderr,
    },
};
use sequor_client::{
    AckFuture, AppendAck, AppendError, Client, LostRecordRange,
    protocol::{Epoch, ProducerId, Rejection, Sequence},
};
use serde::Serialize;
use tokio::{sync::mpsc, time::timeout};

use crate::records::input_reader::SkippedRecords;

/// Timeout for determining how much of the input was written, after a failure.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// What to print for each batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum AckOutputFormat {
    /// Print nothing per batch. The summary goes to stderr.
    None,
    /// Print `{"first_offset":…,"last_offset":…,"records":…,"duplicate":…}`, plus `"provisional":true` if only the
    /// leader has stored the batch.
    Json,
}

/// A batch that was passed to the client library.
#[derive(Debug)]
pub(crate) struct InFlightBatch {
    /// The pending acknowledgement. `None` with `--acks none`.
    pub(crate) acknowledgement: Option<AckFuture>,
    /// Number of records in the batch.
    pub(crate) record_count: u32,
    /// Number of input bytes that had been read when the batch was sent.
    pub(crate) input_bytes_read: u64,
}

/// The producer, mode and record counts of one `sequor append` invocation, used in its summary and error messages.
#[derive(Clone, Debug)]
pub(crate) struct AppendInvocation {
    /// Name of the producer, or `#` and its id if it is anonymous.
    pub(crate) producer_name: String,
    /// The noun for an input record in messages: "line" or "record".
    pub(crate) record_noun: &'static str,
    /// The producer's id and epoch.
    pub(crate) producer_id_and_epoch: (ProducerId, Epoch),
    /// Number of the producer's records that were in the log before this run.
    pub(crate) already_written_count: u64,
    /// Number of the producer's newest records that were compared with the input.
    pub(crate) compared_record_count: u64,
    /// The input records that were skipped as too long. They get no sequence number.
    pub(crate) skipped_records: SkippedRecords,
    /// How the input relates to the producer's earlier records.
    pub(crate) mode: AppendMode,
}

/// How the input of `sequor append` relates to the producer's earlier records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendMode {
    /// The input starts with the records that the producer has already written, and `append` resumes after them. Safe
    /// to rerun.
    Resumable,
    /// `--missing`: only the records that the producer has not written are appended. Safe to rerun.
    Missing,
    /// `--continue`: the input has only new records, which are appended after the producer's earlier ones. Not safe to
    /// rerun.
    Continue,
    /// An anonymous producer, which a later run cannot resume. Not safe to rerun.
    Anonymous,
}

/// The JSON output for one acknowledged batch, or for a committed transaction.
#[derive(Debug, Serialize)]
pub(super) struct BatchAckJson {
    pub(super) first_offset: Option<u64>,
    pub(super) last_offset: Option<u64>,
    /// The log offset of the first record, if the other offsets are a topic's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) log_offset: Option<u64>,
    pub(super) records: u64,
    pub(super) duplicate: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) provisional: bool,
}

impl BatchAckJson {
    fn new(records: u32, receipt: Option<&AppendAck>) -> Self {
        Self {
            first_offset: receipt.map(|receipt| display_offset_range(receipt).0),
            last_offset: receipt.map(|receipt| display_offset_range(receipt).1),
            log_offset: receipt.and_then(|receipt| receipt.topic_offset.and(Some(receipt.first_offset.0))),
            records: records.into(),
            duplicate: receipt.is_some_and(|receipt| receipt.duplicate),
            provisional: receipt.is_none_or(|receipt| receipt.provisional),
        }
    }
}

/// Awaits and counts the batch acknowledgements of `sequor append`.
#[derive(Debug)]
pub(crate) struct AckTracker {
    invocation: AppendInvocation,
    output_format: AckOutputFormat,
    progress: ProgressBar,
    started_at: Instant,
    acked_record_count: u64,
    acked_batch_count: u64,
    duplicate_batch_count: u64,
    /// The first and last offset written by this run.
    first_and_last_offset: Option<(u64, u64)>,
}

impl AckTracker {
    /// Creates a tracker. `bytes` is the size of the input, if it is known, for the progress bar.
    pub(crate) fn new(run: AppendInvocation, bytes: Option<u64>, print: AckOutputFormat) -> Self {
        // A progress bar and JSON lines on the same terminal would garble each other.
        let prints = matches!(print, AckOutputFormat::Json) && io::stdout().is_terminal();
        let progress = if prints { ProgressBar::hidden() } else { new_progress_bar(bytes) };
        let started_at = Instant::now();
        Self {
            invocation: run,
            output_format: print,
            progress,
            started_at,
            acked_record_count: 0,
            acked_batch_count: 0,
            duplicate_batch_count: 0,
            first_and_last_offset: None,
        }
    }

    /// Awaits each batch in order, until the channel closes or a batch fails.
    ///
    /// # Errors
    /// Fails if a batch fails or has an unknown outcome, or if writing to stdout fails.
    pub(crate) async fn run(
        &mut self,
        in_flight: mpsc::Receiver<InFlightBatch>,
        client: &Client,
    ) -> Result<(), CliError> {
        let mut output = BufferedStdout::new();
        let outcome = self.await_batches(in_flight, client, &mut output).await;
        self.progress.finish_and_clear();
        let printed = match output.flush().await {
            Err(CliError::BrokenPipe) => Ok(()),
            printed => printed,
        };
        // A failed append takes precedence over a failure to print.
        outcome.and(printed)
    }

    async fn await_batches(
        &mut self,
        mut in_flight: mpsc::Receiver<InFlightBatch>,
        client: &Client,
        output: &mut BufferedStdout,
    ) -> Result<(), CliError> {
        while let Some(InFlightBatch { acknowledgement, record_count, input_bytes_read: read }) =
            in_flight.recv().await
        {
            let receipt = match acknowledgement {
                Some(acknowledgement) => match acknowledgement.await {
                    Ok(receipt) => Some(receipt),
                    Err(error) => {
                        in_flight.close();
                        let mut sent = self.acked_record_count + u64::from(record_count);
                        while let Some(behind) = in_flight.recv().await {
                            sent += u64::from(behind.record_count);
                        }
                        return Err(self.resolve_batch_failure(client, sent, error).await);
                    }
                },
                None => None,
            };
            self.record_ack(record_count, receipt.as_ref());
            self.progress.set_position(read);

            if self.output_format == AckOutputFormat::Json {
                output.push_json(&BatchAckJson::new(record_count, receipt.as_ref()));
                // Another program may be waiting for these lines, so flush before waiting for the next batch.
                let printed =
                    if in_flight.is_empty() { output.flush().await } else { output.flush_if_full().await };
                match printed {
                    // Appending matters more than reporting: continue even if the reader of stdout is gone.
                    Err(CliError::BrokenPipe) => self.output_format = AckOutputFormat::None,
                    printed => printed?,
                }
            }
        }
        Ok(())
    }

    fn record_ack(&mut self, records: u32, receipt: Option<&AppendAck>) {
        self.acked_record_count += u64::from(records);
        self.acked_batch_count += 1;
        let Some(receipt) = receipt else { return };
        self.duplicate_batch_count += u64::from(receipt.duplicate);
        let (first, last) = display_offset_range(receipt);
        self.first_and_last_offset =
            Some((self.first_and_last_offset.map_or(first, |(first, _)| first), last));
    }

    /// Returns the error for records that were acknowledged early (`--acks leader` or `none`) and then lost.
    pub(crate) fn lost_records_error(run: &AppendInvocation, lost: LostRecordRange) -> CliError {
        if run.mode == AppendMode::Missing {
            return CliError::from(lost.error).context(incomplete_missing_run_message(run));
        }

        let before = if run.mode == AppendMode::Continue { run.already_written_count } else { 0 };
        let [first, last] = [lost.first, lost.last]
            .map(|sequence| run.skipped_records.input_position_of_accepted(sequence.0 - before + 1));
        CliError::from(lost.error).context(format!(
            "{}s {first} to {last} of this input were sent, but may not have been written",
            run.record_noun
        ))
    }

    /// Returns the error for a failed batch. With `--continue`, first aborts the unwritten sequence numbers among the
    /// first `sent` records, so that the outcome is final.
    async fn resolve_batch_failure(&self, client: &Client, sent: u64, error: AppendError) -> CliError {
        let resolving =
            async { timeout(RESOLVE_TIMEOUT, abort_and_count_written(client, &self.invocation, sent)).await };
        let is_open = self.invocation.mode == AppendMode::Continue
            && !is_fenced(&error)
            && !is_aborted_or_retired(&error);
        let resolved = if is_open { resolving.await.ok().flatten() } else { None };
        let text = self.batch_failure_message(&error, resolved);
        CliError::from(error).context(text)
    }

    /// Returns the message for a batch that failed or has an unknown outcome. `resolved` is the final number of written
    /// records, if it is known.
    fn batch_failure_message(&self, error: &AppendError, resolved: Option<u64>) -> String {
        let AppendInvocation { producer_name, record_noun, already_written_count, mode: kind, .. } =
            &self.invocation;
        let written = self.last_written_input_position();
        if is_fenced(error) {
            return format!(
                "another run of producer {producer_name:?} has taken over; {}",
                describe_fenced_run(&self.invocation, written)
            );
        }

        let first =
            format!("{} of this input {}", format_ungrouped_count(written, record_noun), is_or_are(written));
        let show = format!("`sequor producer show {}`", shell_quoting::quote_path(Path::new(producer_name)));
        match kind {
            AppendMode::Resumable | AppendMode::Continue if is_aborted_or_retired(error) => format!(
                "producer {producer_name:?}: only the first {first} known to be written. Another client has aborted its \
                 sequence numbers or retired it: do not run the same command again. {show} shows what is written and \
                 what is aborted"
            ),
            AppendMode::Continue => match resolved {
                Some(written) => self.partial_write_message(written),
                None => format!(
                    "producer {producer_name:?}: the first {first} written. The outcome of the rest is unknown. Do not \
                     run the same command again: it would write duplicates. Until another client writes as this \
                     producer, {show} shows the last sequence number written; the first {record_noun} of this run had \
                     sequence number {already_written_count}"
                ),
            },
            AppendMode::Resumable | AppendMode::Missing | AppendMode::Anonymous => {
                self.incomplete_run_message()
            }
        }
    }

    /// Returns the error for an `append` that a signal stopped, including its progress. The outcome of every record
    /// read so far is known.
    pub(crate) fn interrupted_error(&self, by: ShutdownSignal) -> CliError {
        CliError::from(by).context(match self.invocation.mode {
            AppendMode::Continue => self.partial_write_message(self.acked_record_count),
            AppendMode::Resumable | AppendMode::Missing | AppendMode::Anonymous => {
                self.incomplete_run_message()
            }
        })
    }

    /// Adds the progress of the `append` to an error from reading the input. The outcome of every record read so far is
    /// known.
    pub(crate) fn add_progress_to_error(&self, mut failure: CliError) -> CliError {
        if let CliError::Message { text, .. } = &mut failure
            && matches!(self.invocation.mode, AppendMode::Continue | AppendMode::Anonymous)
            && self.acked_record_count > 0
        {
            let written = self.last_written_input_position();
            *text += &format!(
                ". The first {} of this input {} written: omit that part from the next input to avoid duplicates",
                format_ungrouped_count(written, self.invocation.record_noun),
                is_or_are(written)
            );
        }
        failure
    }

    /// Returns the 1-based position in the input of the last record that is known to be written.
    fn last_written_input_position(&self) -> u64 {
        let before = if self.invocation.mode == AppendMode::Resumable {
            self.invocation.already_written_count
        } else {
            0
        };
        self.invocation.skipped_records.input_position_of_accepted(before + self.acked_record_count)
    }

    /// Returns the message for an incomplete run that is safe to rerun, or that used an anonymous producer.
    fn incomplete_run_message(&self) -> String {
        let AppendInvocation { producer_name, record_noun, mode: kind, .. } = &self.invocation;
        let written = self.last_written_input_position();
        if *kind == AppendMode::Missing {
            return incomplete_missing_run_message(&self.invocation);
        }
        if *kind == AppendMode::Resumable {
            return format!(
                "producer {producer_name:?}: only the {record_noun}s up to {written} are known to be written. Run the same \
                 command again: it resumes where it stopped, and writes no duplicates"
            );
        }

        format!(
            "only the first {} of this input {} known to be written. Running the same command again would write \
             duplicates, even with --producer. Only a run that uses --producer NAME from the start is safe to rerun",
            format_ungrouped_count(written, record_noun),
            is_or_are(written)
        )
    }

    /// Returns the message for a `--continue` run that wrote exactly `records` records, and will write no more.
    fn partial_write_message(&self, records: u64) -> String {
        let written = self.invocation.skipped_records.input_position_of_accepted(records);
        format!(
            "producer {:?}: the first {} of this input {} written, and nothing after that. Do not run the same \
             command again: omit the written part from the input",
            self.invocation.producer_name,
            format_ungrouped_count(written, self.invocation.record_noun),
            is_or_are(written)
        )
    }

    /// Prints the summary of the run on stderr. `unmatched` is the number of the producer's earlier records that
    /// `--missing` did not find in the input.
    pub(crate) fn print_summary(&self, unmatched: u64) {
        stderr::write_line(&self.format_summary(self.started_at.elapsed(), unmatched));
    }

    fn format_summary(&self, took: Duration, unmatched: u64) -> String {
        let Self { acked_record_count, acked_batch_count, duplicate_batch_count, .. } = *self;
        let AppendInvocation {
            producer_name,
            record_noun,
            already_written_count,
            compared_record_count,
            mode: kind,
            ..
        } = &self.invocation;

        let before = match kind {
            AppendMode::Resumable | AppendMode::Missing => {
                let already_written_count = already_written_count - unmatched;
                let compared_record_count = compared_record_count - unmatched;
                let comparison_note = match compared_record_count {
                    _ if compared_record_count >= already_written_count => String::new(),
                    0 => " (not compared)".to_owned(),
                    _ => format!(" (the newest {compared_record_count} compared)"),
                };
                format!(
                    "{} {} already there{comparison_note}; ",
                    format_ungrouped_count(already_written_count, record_noun),
                    was_or_were(already_written_count)
                )
            }
            // Say "record" regardless of the framing, because the producer's earlier records may not have been lines.
            AppendMode::Continue => {
                format!(
                    "{} {} already there; ",
                    format_ungrouped_count(*already_written_count, "record"),
                    was_or_were(*already_written_count)
                )
            }
            AppendMode::Anonymous => String::new(),
        };

        let done = match self.first_and_last_offset {
            None if acked_record_count == 0
                && *kind == AppendMode::Resumable
                && *already_written_count > 0 =>
            {
                format!(
                    "nothing appended. If the input grows, run the same command again to append the new {record_noun}s"
                )
            }
            None if acked_record_count == 0 => "nothing appended".to_owned(),
            None => format!(
                "appended {acked_record_count} in {}",
                format_ungrouped_count(acked_batch_count, "batch")
            ),
            Some((first, last)) => format!(
                "appended {acked_record_count} in {}, {}, in {:.2} s",
                format_ungrouped_count(acked_batch_count, "batch"),
                format_range(first..last + 1, "offset"),
                took.as_secs_f64()
            ),
        };

        let again = match duplicate_batch_count {
            0 => String::new(),
            _ => format!(
                "; {} {} retried after a lost response, and deduplicated",
                format_ungrouped_count(duplicate_batch_count, "batch"),
                was_or_were(duplicate_batch_count)
            ),
        };

        let skipped = match self.invocation.skipped_records.count() {
            0 => String::new(),
            count => format!(
                "; {} {} too long, and skipped",
                format_ungrouped_count(count, record_noun),
                was_or_were(count)
            ),
        };
        let anonymous = if *kind == AppendMode::Anonymous { "anonymous producer " } else { "" };
        format!("{anonymous}{}: {before}{done}{again}{skipped}", sanitize(producer_name))
    }
}

/// Returns the message for an incomplete `--missing` run.
fn incomplete_missing_run_message(
    AppendInvocation { producer_name, record_noun, .. }: &AppendInvocation,
) -> String {
    format!(
        "producer {producer_name:?}: not all missing {record_noun}s are known to be written. Run the same command again: it \
         writes no duplicates"
    )
}

/// Returns whether another run has opened the producer and fenced this one.
fn is_fenced(error: &AppendError) -> bool {
    matches!(error, AppendError::Fenced(Rejection::Fenced { .. }))
}

/// Returns whether another client has aborted sequence numbers of the producer, or retired it.
fn is_aborted_or_retired(error: &AppendError) -> bool {
    matches!(error, AppendError::Rejected(Rejection::Aborted { .. } | Rejection::Retired))
}

/// Describes the progress of a run that was fenced, and how to avoid the conflict.
fn describe_fenced_run(run: &AppendInvocation, written: u64) -> String {
    let done = match written {
        0 => "this one wrote nothing".to_owned(),
        _ => format!("this one wrote nothing after {} {written}", run.record_noun),
    };
    match run.mode {
        AppendMode::Continue => done + ". Concurrent runs need different producer names, or none",
        AppendMode::Missing => "this one has stopped".to_owned(),
        AppendMode::Resumable | AppendMode::Anonymous => done,
    }
}

/// Aborts the unwritten sequence numbers among the first `sent` records, and returns the final number of written
/// records. Returns `None` if that cannot be determined.
async fn abort_and_count_written(client: &Client, run: &AppendInvocation, sent: u64) -> Option<u64> {
    let (id, epoch) = run.producer_id_and_epoch;
    let last = Sequence(run.already_written_count + sent.checked_sub(1)?);
    client.producers().resolve(id, epoch, last, true).await.ok()?;
    let producer_info = client.producers().get(&run.producer_name).await.ok()??;
    let aborted_from = producer_info
        .aborted
        .iter()
        .find(|(_, end)| end.0 > run.already_written_count)
        .map(|(first, _)| first.0);
    let end = aborted_from.unwrap_or(last.0 + 1).max(run.already_written_count);
    (producer_info.epoch == epoch && !producer_info.retired).then_some(end - run.already_written_count)
}

fn is_or_are(number: u64) -> &'static str {
    if number == 1 { "is" } else { "are" }
}

fn was_or_were(number: u64) -> &'static str {
    if number == 1 { "was" } else { "were" }
}

/// Returns a progress bar, which is hidden unless stderr is a terminal.
pub(super) fn new_progress_bar(bytes: Option<u64>) -> ProgressBar {
    let style = |template| ProgressStyle::with_template(template).expect("the template is valid");
    stderr::terminal_progress_bar(bytes).with_style(style(match bytes {
        Some(_) => "{bar:40} {binary_bytes} of {binary_total_bytes}, {elapsed}, {eta} to go",
        None => "{spinner} {binary_bytes} appended, {elapsed}",
    }))
}

/// Returns the first and the last offset of a batch: those in its topic, if it has one.
fn display_offset_range(ack: &AppendAck) -> (u64, u64) {
    let last_in_topic = ack.spans().last().and_then(|span| span.skip(span.count - 1).topic_offset);
    (ack.topic_offset.unwrap_or(ack.first_offset).0, last_in_topic.unwrap_or(ack.last_offset).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_invocation(
        producer_name: &str,
        already_written_count: u64,
        kind: AppendMode,
    ) -> AppendInvocation {
        let producer_id_and_epoch = (ProducerId(1), Epoch(3));
        let producer_name = producer_name.to_owned();
        let skipped_records = SkippedRecords::default();
        AppendInvocation {
            producer_name,
            record_noun: "line",
            producer_id_and_epoch,
            already_written_count,
            compared_record_count: already_written_count.min(100),
            skipped_records,
            mode: kind,
        }
    }

    /// Returns the summary of a run that found `already_written` lines in the log and appended
    /// `acked_batch_count` single-record batches.
    fn summary_for_counts(
        producer: &str,
        already_written: u64,
        acked_batch_count: u64,
        duplicate_batch_count: u64,
    ) -> String {
        let tracker = AckTracker {
            acked_record_count: acked_batch_count,
            acked_batch_count,
            duplicate_batch_count,
            first_and_last_offset: acked_batch_count.checked_sub(1).map(|last| (0, last)),
            ..AckTracker::new(
                test_invocation(producer, already_written, AppendMode::Resumable),
                None,
                AckOutputFormat::None,
            )
        };
        tracker.format_summary(Duration::from_millis(1500), 0)
    }

    #[test]
    fn summary_uses_singular_and_plural_correctly() {
        assert_eq!(summary_for_counts("p", 0, 0, 0), "p: 0 lines were already there; nothing appended");
        assert_eq!(
            summary_for_counts("p", 1, 1, 1),
            "p: 1 line was already there; appended 1 in 1 batch, offset 0, in 1.50 s; 1 batch was \
             retried after a lost response, and deduplicated"
        );
        assert_eq!(
            summary_for_counts("p", 20_000, 3, 2),
            "p: 20000 lines were already there (the newest 100 compared); appended 3 in 3 batches, offsets 0 to \
             2, in 1.50 s; 2 batches were retried after a lost response, and deduplicated"
        );
    }

    #[tokio::test]
    async fn written_count_is_final_unless_another_run_opens_the_producer() {
        let cluster = sequor_broker::testing::Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        for value in ["before", "a", "b"] {
            producer.append(sequor_client::Record::new(value)).await.unwrap();
        }

        let producer_id_and_epoch = (producer.initial_state().id, producer.epoch());
        let run = AppendInvocation { producer_id_and_epoch, ..test_invocation("p", 1, AppendMode::Continue) };
        assert_eq!(
            abort_and_count_written(&client, &run, 5).await,
            Some(2),
            "two of five records are written"
        );
        let late = producer.append(sequor_client::Record::new("c")).await;
        assert!(late.is_err(), "sequence numbers 3 to 5 were aborted: {late:?}");

        client.producer("p").open().await.unwrap();
        assert_eq!(
            abort_and_count_written(&client, &run, 9).await,
            None,
            "another run has opened the producer"
        );
    }

    #[test]
    fn summary_escapes_control_characters_in_the_producer_name() {
        assert!(summary_for_counts("\u{1b}[2Jp\n", 0, 0, 0).starts_with(r"\u{1b}[2Jp\n: "));
    }

    #[test]
    fn failure_message_states_whether_a_rerun_is_safe() {
        let stopped = |kind| {
            let tracker = AckTracker::new(test_invocation("it's", 7, kind), None, AckOutputFormat::None);
            AckTracker { acked_record_count: 2, ..tracker }.batch_failure_message(&AppendError::Closed, None)
        };
        assert_eq!(
            stopped(AppendMode::Resumable),
            "producer \"it's\": only the lines up to 9 are known to be written. Run the same command again: \
             it resumes where it stopped, and writes no duplicates"
        );
        assert_eq!(
            stopped(AppendMode::Continue),
            r#"producer "it's": the first 2 lines of this input are written. The outcome of the rest is unknown. Do not run the same command again: it would write duplicates. Until another client writes as this producer, `sequor producer show 'it'\''s'` shows the last sequence number written; the first line of this run had sequence number 7"#
        );
        assert_eq!(
            stopped(AppendMode::Anonymous),
            "only the first 2 lines of this input are known to be written. Running the same command again would write \
             duplicates, even with --producer. Only a run that uses --producer NAME from the start is safe to rerun"
        );
    }
}
