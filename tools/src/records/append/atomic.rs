//! `sequor append --atomic`: stages the input in a transaction, and commits it at the end of the input.
//!
//! Until the commit is sent, every error and every signal means that nothing is written. From then on the command waits
//! for the outcome despite a signal, so that its exit code says whether the input is in the log.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use sequor_cli_common::{
    exit_codes::{CliError, ErrorContext as _},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout::BufferedStdout,
        humanize::{format_range, format_ungrouped_count},
        stderr,
    },
};
use sequor_client::{Client, OpenTransaction, Transaction, TransactionResult, WriteOutcome};
use tokio::{io::AsyncBufRead, time::timeout};

use super::{
    AppendArgs, SESSION_TTL,
    conditional::{ExpectedOffset, nothing_written},
};
use crate::records::{
    acks::{AckOutputFormat, BatchAckJson, new_progress_bar},
    input_reader::InputReader,
};

/// How long a failed run waits for its abort. Without it, the transaction ends with the session.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of input bytes between two updates of the progress bar, each of which reads the clock.
const PROGRESS_STEP_BYTES: u64 = 64 << 10;

/// Appends all input records, or none of them. `input_bytes` is the size of the input, if it is known.
pub(super) async fn append_atomically<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    client: &Client,
    input: &mut InputReader<R>,
    input_bytes: Option<u64>,
) -> Result<(), CliError> {
    let started_at = Instant::now();
    let mut transaction = begin(args, client).await?;

    let mut signals = ShutdownSignalListener::listen()?;
    let progress = new_progress_bar(input_bytes);
    let staged = signals.run_until_signal(stage(&mut transaction, input, &progress)).await;
    progress.finish_and_clear();
    if staged.is_err() {
        let _best_effort = timeout(ABORT_TIMEOUT, transaction.abort()).await;
        return staged.context(nothing_written);
    }

    let expected = args.expected_offset();
    let done = commit(transaction, expected, &mut signals).await?;
    if let Some(expected) = expected {
        expected.check(client, &done).await?;
    }
    report(args, &done, input.next_sequence(), started_at.elapsed()).await
}

async fn begin(args: &AppendArgs, client: &Client) -> Result<OpenTransaction, CliError> {
    let producer = args.configure_producer(client.anonymous_producer(SESSION_TTL)).compress(args.codec());
    let producer = producer.open().await.context(nothing_written)?;
    // Aborted batches take space in the log, so a rerun fails before it stages any.
    if let Some(expected) = args.expected_offset() {
        let compared = producer.transact(expected.transaction()).await.context(nothing_written)?;
        expected.check(client, &compared).await?;
    }

    let timeout = args.transaction_timeout.unwrap_or(OpenTransaction::DEFAULT_TIMEOUT);
    producer.begin_with_timeout(timeout).await.context(nothing_written)
}

async fn stage<R: AsyncBufRead + Unpin>(
    transaction: &mut OpenTransaction,
    input: &mut InputReader<R>,
    progress: &ProgressBar,
) -> Result<(), CliError> {
    let mut shown_bytes = 0;
    while let Some(record) = input.next().await? {
        transaction.append(record).await?;
        if input.bytes_read() >= shown_bytes + PROGRESS_STEP_BYTES {
            shown_bytes = input.bytes_read();
            progress.set_position(shown_bytes);
        }
    }
    // Ctrl-C also ends the writer of a pipe, which looks like the end of the input. The caller notices the signal
    // during this round trip at the latest.
    Ok(transaction.flush().await?)
}

async fn commit(
    transaction: OpenTransaction,
    expected: Option<ExpectedOffset<'_>>,
    signals: &mut ShutdownSignalListener,
) -> Result<TransactionResult, CliError> {
    let second_signal = async {
        signals.next().await;
        stderr::write_line("waiting for the outcome of the commit; press Ctrl-C again to exit immediately");
        signals.wait_for_second_signal().await
    };
    let condition = expected.map_or_else(Transaction::new, ExpectedOffset::transaction);
    let cause = tokio::select! {
        committed = transaction.commit_with(condition) => match committed {
            Err(error) if error.outcome() != WriteOutcome::NotDone => CliError::from(error),
            definite => return definite.context(nothing_written),
        },
        signal = second_signal => signal.into(),
    };

    let advice = if expected.is_some() {
        "It is safe to run the same command again"
    } else {
        "Another run may write it twice. With --expect-offset or --expect-end, a run is safe to repeat"
    };
    Err(cause.context(format!(
        "the outcome of the commit is unknown: the whole input is written, or none of it. {advice}"
    )))
}

async fn report(
    args: &AppendArgs,
    done: &TransactionResult,
    records: u64,
    took: Duration,
) -> Result<(), CliError> {
    let Some(log_offset) = done.offset.map(|offset| offset.0) else {
        stderr::write_line("nothing appended: the input is empty");
        return Ok(());
    };

    // The response to a commit has no topic offsets of staged records.
    let first_offset = if args.topic.is_some() { args.expect_offset } else { Some(log_offset) };
    let (first, noun) = first_offset.map_or((log_offset, "log offset"), |first| (first, "offset"));
    stderr::write_line(&format!(
        "appended {} in one transaction, {}, in {:.2} s",
        format_ungrouped_count(records, args.form.record_noun()),
        format_range(first..first + records, noun),
        took.as_secs_f64()
    ));

    let mut output = BufferedStdout::new();
    if args.output == AckOutputFormat::Json {
        output.push_json(&BatchAckJson {
            first_offset,
            last_offset: first_offset.map(|first| first + records - 1),
            log_offset: args.topic.is_some().then_some(log_offset),
            records,
            duplicate: done.duplicate,
            provisional: false,
        });
    }
    output
        .flush()
        .await
        .context(|| "the whole input is written, but its offsets cannot be printed".to_owned())
}
