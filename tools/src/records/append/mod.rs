//! `sequor append`: writes each input record exactly once, no matter how often the command is run.
//!
//! An input record is a line, or a length-prefixed record. Its sequence number is its position in the input. The
//! producer's next sequence number is therefore the position of the first missing record, and one lookup shows which
//! records the log has. A rerun
//!
//! 1. looks up the producer without opening it, so that a rerun with a typo fences no running writer;
//! 2. skips the records that the log has, comparing them with the newest batches (`ResumeVerifier`) or with the
//!    producer's whole history (`--verify`, `producer_history.rs`);
//! 3. opens the producer, which fences an earlier run that may still be alive, and also compares what that run wrote in
//!    the meantime;
//! 4. appends the rest, with many batches in flight.
//!
//! By default, `append` never aborts a sequence number, because each one stands for an input record. If the outcome of
//! a batch is still unknown at the timeout, the command reports that, and the next run determines the outcome.
//!
//! With `--continue`, sequence numbers are independent of the input: the first record gets the producer's next sequence
//! number. Within the run, each record is still written once. A later run cannot know which records this run wrote, so
//! it skips nothing.
//!
//! With `--missing`, sequence numbers are independent of the input position: the command compares record contents
//! instead (`append/missing_records.rs`).
//!
//! With `--atomic`, an anonymous producer writes the input in one transaction (`append/atomic.rs`).

mod atomic;
mod conditional;
mod missing_records;
mod resume_check;

use std::{
    env,
    future::ready,
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    flag_or_env::{FlagOrEnvParser, FlagOrEnvValue, env_unless_empty, invalid_env_var_error},
    global_flags::{GlobalArgs, parse_duration, parse_name, parse_number},
    signals::{ShutdownSignal, ShutdownSignalListener},
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::format_ungrouped_count,
        sanitize::sanitize_path,
        shell_quoting, stderr,
    },
};
use sequor_client::{
    AckFuture, AppendError, Client, LostRecordRange, ProducerBuilder,
    protocol::{
        self, CompressionCodec,
        batch::{BatchBuilder, BatchPushError, Record},
        limits::{BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX},
    },
};
use tokio::{
    fs::File,
    io::{AsyncBufRead, AsyncRead, BufReader, stdin},
    sync::{mpsc, watch},
    time::timeout,
};

use self::{
    conditional::ExpectedOffset,
    missing_records::WrittenRecords,
    resume_check::{PreparedAppend, check_input_and_open_producer},
};
use crate::records::{
    acks::{AckOutputFormat, AckTracker, AppendInvocation, AppendMode, InFlightBatch},
    framing::RecordFraming,
    input_reader::{InputReader, MalformedInputPolicy, PartialLinePolicy, is_pipe},
    topic::parse_stored_topic_name,
};

/// TTL of the session of a run without `--producer`. Longer than an election.
const SESSION_TTL: Duration = Duration::from_secs(30);
/// How long after a stop signal `append` prints what it is still waiting for.
const SHUTDOWN_NOTICE_DELAY: Duration = Duration::from_millis(200);
/// Size in bytes of one read from the input.
const READ_BYTES: usize = 256 << 10;

/// The environment variable that sets `--producer`.
const PRODUCER_ENV_VAR: &str = "SEQUOR_PRODUCER";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each line of the input gets a sequence number, starting at 0. After a crash of the client or of a broker, run the \
same command again: it resumes after the last line that the log has.

Before writing, append compares the producer's newest batches with the same lines of the input. With --verify it \
compares everything that the producer ever wrote. If a line differs, append writes nothing and exits with code 3.

If lines were inserted in the middle of the input, such as database rows that committed late, add --missing. append \
then reads everything that the producer wrote, and appends each line that is missing. Duplicate lines are matched by \
count. This is safe to rerun, even after a crash. A changed line counts as a new line. A line that is written out of \
order gets the header `late`.

The program that writes to a pipe may die in the middle of a line. So a last line without a newline is not written \
if it comes from a pipe: append writes the lines before it, and exits with code 1. `--partial-line accept` writes it \
anyway. One exception: without --producer or with --continue, a single line is written, as in `printf a | sequor \
append`. The last line of a file is written as it is. If that line grows later, --missing writes it again in full, \
and the truncated one stays in the log. append cannot detect a program that dies between two lines: use `set -o \
pipefail`.

With --length-prefixed, the same applies to records instead of lines. If the input ends in the middle of a record, \
append writes the records before it and reports an error. Use the same --length-prefixed and --key-separator flags \
on every run. `sequor tail -o raw` accepts these flags too, and reproduces the input byte for byte.

With --continue, the input must contain ONLY new lines, not those already in the log. Its first line gets the \
producer's next sequence number, and append compares nothing. Each line is written once within this run. Do NOT \
rerun the command after a non-zero exit code: it would write duplicates. It prints how many lines were written, and \
whether that count is final. Omit those lines from the next input. If another run opens the producer, this run exits \
with code 3.

On Ctrl-C, append stops reading, writes the lines that it has read, prints its progress, and exits with code 130. A \
second Ctrl-C makes it exit immediately.

Without --producer, each run writes as a new anonymous producer, which has only an id, such as #9. Retries within the \
run are deduplicated, but a later run cannot resume: it writes the whole input again.

With --atomic, readers get the whole input or none of it. After an error or Ctrl-C, nothing is written, unless the \
message says that the outcome of the commit is unknown. Add --expect-offset or --expect-end to make a rerun safe. \
Prefer a file to a pipe: if the writer of a pipe dies between two lines, append commits the lines that it has got. \
`-o json` prints one line, which has topic offsets only with --expect-offset.

Examples:
  sequor append --topic orders --producer import/1 lines.txt
  date | sequor append --topic events
  zcat dump.gz | sequor append --topic orders --producer import/2 --batch 1000 -o json
  sequor append --topic rows --producer table --key-separator '\\t' --verify rows.tsv
  psql -Atc 'TABLE orders' | sequor append --topic orders --producer orders --missing
  ./encode | sequor append --topic video --producer frames --length-prefixed
  date | sequor append --topic events --producer audit --continue
  date | sequor append --expect-end 42                only if the record gets offset 42
  sequor append --topic account/42 --expect-offset 17 --topic-id 3 event.json
  sequor append --atomic --topic orders --expect-offset 0 orders.txt")]
pub(crate) struct AppendArgs {
    /// Name of the producer, 1 to 255 bytes. Use one name per input: a later run with the same name resumes where this
    /// one stopped. Default: an anonymous producer for this run only.
    #[arg(long, env = env_unless_empty(PRODUCER_ENV_VAR), value_name = "NAME")]
    #[arg(value_parser = FlagOrEnvParser(parse_name))]
    producer: Option<FlagOrEnvValue<String>>,

    /// Append to this topic, and create it if it does not exist. Printed offsets are then the topic's own.
    #[arg(long, value_name = "NAME", value_parser = parse_stored_topic_name)]
    topic: Option<String>,

    /// Maximum number of records per batch. A batch is smaller if no more input is available yet, or on a slow link.
    #[arg(long, default_value_t = 100, value_parser = bounded_count_parser(BATCH_RECORDS_MAX))]
    batch: u64,

    /// Maximum number of batches in flight.
    #[arg(long, default_value_t = 16, value_parser = bounded_count_parser(IN_FLIGHT_BATCHES_MAX))]
    in_flight: u64,

    #[command(flatten)]
    form: RecordFraming,

    /// Before writing, compare everything that the producer ever wrote with the input.
    #[arg(long, conflicts_with = "continues", requires = "producer")]
    verify: bool,

    /// The input contains only new lines: append them after the producer's last record. Not safe to rerun: see below.
    #[arg(long = "continue", requires = "producer")]
    continues: bool,

    /// Append the lines that the producer has not written, wherever they are in the input.
    #[arg(long, conflicts_with_all = ["continues", "verify"], requires = "producer")]
    missing: bool,

    /// What to do with a last line that has no newline. Default: accept it from a file, reject it from a pipe.
    #[arg(long, value_name = "POLICY", conflicts_with = "length_prefixed")]
    partial_line: Option<PartialLineArg>,

    /// Skip lines that are too long for a record, and report each on stderr.
    #[arg(long)]
    skip_too_long: bool,

    /// Append the whole input or nothing, in one transaction of up to 256 MiB after compression.
    #[arg(long, conflicts_with_all = ["batch", "acks", "verify", "continues", "missing"])]
    atomic: bool,

    /// Abort the transaction of --atomic if it is open for this long, at most 2h. Default: 1h.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "atomic")]
    transaction_timeout: Option<Duration>,

    /// Append the whole input atomically, and only if its first record gets this offset. Exit code 3: the log has
    /// another end offset.
    #[arg(long, value_name = "OFFSET", value_parser = parse_number, conflicts_with = "producer")]
    expect_end: Option<u64>,

    /// Append the whole input atomically, and only if its first record gets this topic offset. Exit code 3: the topic
    /// has another end offset or id. An offset above 0 needs --topic-id.
    #[arg(long, value_name = "OFFSET", value_parser = parse_number, requires = "topic",
          conflicts_with_all = ["producer", "expect_end"])]
    expect_offset: Option<u64>,

    /// The id that `sequor topic describe` printed before you read the topic. A topic that is deleted and created again
    /// has another id.
    #[arg(long, value_name = "ID", value_parser = parse_number, requires = "expect_offset")]
    topic_id: Option<u64>,

    /// When a batch counts as acknowledged. In every mode, exit code 0 means that a quorum has stored all records.
    #[arg(long, default_value = "quorum")]
    acks: Acks,

    /// Compression codec for batches. Brokers store and deliver them compressed.
    #[arg(long, value_name = "CODEC")]
    compress: Option<Compression>,

    /// What to print on stdout for each acknowledged batch.
    #[arg(short, long, default_value = "none")]
    output: AckOutputFormat,

    /// The input file. Default, or `-`: standard input.
    file: Option<PathBuf>,

    /// Extra arguments, accepted only to give a helpful error to a user who passes the text to append as arguments.
    #[arg(hide = true)]
    more: Vec<PathBuf>,
}

/// When a batch counts as acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Acks {
    /// A quorum of the brokers has the batch on stable storage.
    Quorum,
    /// The leader has the batch on stable storage. Its offsets are provisional.
    Leader,
    /// The batch was handed to the client library. Its offsets are unknown.
    None,
}

/// What to do with a last line that has no newline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PartialLineArg {
    /// Treat the line as complete, and write it.
    Accept,
    /// Treat the line as truncated: write the lines before it, and exit with code 1.
    Reject,
}

/// How batches are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Compression {
    /// LZ4, one block for each batch.
    Lz4,
    /// Zstandard, which is smaller and costs more CPU time.
    Zstd,
}

fn bounded_count_parser(max: usize) -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..=max as u64)
}

impl AppendArgs {
    fn configure_producer(&self, producer: ProducerBuilder) -> ProducerBuilder {
        producer.in_flight(self.max_batches_in_flight()).acks(self.acks.into())
    }

    fn max_batches_in_flight(&self) -> usize {
        usize::try_from(self.in_flight).expect("clap limits the range")
    }

    fn expected_offset(&self) -> Option<ExpectedOffset<'_>> {
        let offset = protocol::Offset(self.expect_end.or(self.expect_offset)?);
        let topic = self.expect_offset.and(self.topic.as_deref());
        Some(ExpectedOffset { topic, topic_id: self.topic_id.map(protocol::TopicId), offset })
    }

    /// Rejects the combinations of flags that need an explanation, or that clap cannot express.
    fn validate(&self) -> Result<(), CliError> {
        if self.atomic && self.producer.is_some() {
            return Err(CliExitCode::Usage.with_message(format!(
                "--atomic cannot be used with --producer or {PRODUCER_ENV_VAR}, because a transaction cannot be \
                 resumed. To make a rerun safe, pass --expect-offset or --expect-end"
            )));
        }
        if self.expect_offset.is_some_and(|offset| offset > 0) && self.topic_id.is_none() {
            return Err(CliExitCode::Usage.with_message(super::topic::TOPIC_ID_REQUIRED));
        }
        if !self.atomic && self.expected_offset().is_some() && self.output == AckOutputFormat::Json {
            return Err(
                CliExitCode::Usage.with_message("a conditional append prints JSON only with --atomic")
            );
        }
        self.form.validate()
    }

    /// Returns the input file, or `None` for stdin.
    fn input_file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| path.as_os_str() != "-")
    }

    fn input_policy(&self) -> MalformedInputPolicy {
        let partial_line = match self.partial_line {
            Some(PartialLineArg::Accept) => PartialLinePolicy::Accept,
            Some(PartialLineArg::Reject) => PartialLinePolicy::Reject,
            None if !is_pipe(self.input_file()) => PartialLinePolicy::Warn,
            // Reject a partial last line if the run is resumable, because the command can then simply be rerun.
            None if self.producer.is_some() && !self.continues => PartialLinePolicy::Reject,
            None => PartialLinePolicy::WarnIfOnlyLine,
        };
        MalformedInputPolicy {
            partial_line,
            skips_oversized_records: self.skip_too_long,
            print_warning: |text| buffered_stdout::print_notice("sequor", text),
        }
    }

    fn codec(&self) -> CompressionCodec {
        match self.compress {
            None => CompressionCodec::None,
            Some(Compression::Lz4) => CompressionCodec::Lz4,
            Some(Compression::Zstd) => CompressionCodec::Zstd,
        }
    }
}

impl From<Acks> for protocol::Acks {
    fn from(acks: Acks) -> Self {
        match acks {
            Acks::Quorum | Acks::None => Self::Quorum,
            Acks::Leader => Self::Leader,
        }
    }
}

pub(crate) async fn run(args: AppendArgs, global: &GlobalArgs) -> Result<(), CliError> {
    args.validate()?;
    if !args.more.is_empty() {
        let words: Vec<_> =
            args.file.iter().chain(&args.more).map(|noun| shell_quoting::quote_path(noun)).collect();
        let words = words.join(" ");
        return Err(CliExitCode::Usage.with_message(format!(
            "`append` takes one file. To append words: echo {words} | sequor append. To append several files: \
             cat {words} | sequor append"
        )));
    }

    let name = args.producer.as_ref().map(FlagOrEnvValue::get).transpose()?;
    // Reject an empty environment variable instead of falling back to an anonymous producer, with which the next run
    // would write every record again.
    if name.is_none() && env::var_os(PRODUCER_ENV_VAR).is_some() {
        return Err(invalid_env_var_error(
            PRODUCER_ENV_VAR,
            "",
            "the value is empty. Unset the variable, or set it to a producer name",
        ));
    }

    let (input, bytes) = open_input(args.input_file()).await?;
    let mut input_records = InputReader::new(BufReader::with_capacity(READ_BYTES, input), args.form.clone())
        .with_policy(args.input_policy())
        .with_topic(args.topic.as_deref());
    let client = connection::connect(global).await?;
    if args.atomic {
        let writing = atomic::append_atomically(&args, &client, &mut input_records, bytes);
        let written =
            cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, writing).await;
        client.close_without_flush().await;
        return written;
    }
    if let Some(expected) = args.expected_offset() {
        return conditional::append_at_expected_offset(client, &mut input_records, expected).await;
    }

    let opening =
        check_input_and_open_producer(&args, (name.as_deref(), global), &client, &mut input_records);
    let PreparedAppend {
        producer,
        already_written_count,
        compared_record_count,
        written_records: mut written,
    } = cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, opening).await?;
    let record_noun = input_records.record_noun();

    let run = AppendInvocation {
        producer_name: name.clone().unwrap_or_else(|| format!("#{}", producer.initial_state().id)),
        record_noun: input_records.record_noun(),
        producer_id_and_epoch: (producer.initial_state().id, producer.epoch()),
        already_written_count,
        compared_record_count,
        skipped_records: input_records.skipped_records(),
        mode: match name {
            None => AppendMode::Anonymous,
            Some(_) if args.continues => AppendMode::Continue,
            Some(_) if written.is_some() => AppendMode::Missing,
            Some(_) => AppendMode::Resumable,
        },
    };

    let ack_tracker = AckTracker::new(run.clone(), bytes, args.output);
    let mut interruptions = ShutdownSignalListener::listen()?;
    let (stop, stopped) = watch::channel(None);
    let source = RecordSource {
        input_records: &mut input_records,
        written_records: written.as_mut(),
        carried_over_record: None,
    };
    let writing = append_input(&args, source, (&client, producer), (run, ack_tracker), stopped);
    tokio::select! {
        written = cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, writing) => written?,
        abandoned = stop_input_on_signal(&mut interruptions, &stop, record_noun) => return Err(abandoned),
    }

    if let Some(left @ 1..) = written.as_ref().map(WrittenRecords::unmatched_count) {
        buffered_stdout::print_notice(
            "sequor",
            &format!(
                "the producer has {} that this input does not contain",
                format_ungrouped_count(left, "record")
            ),
        );
    }

    client.close_without_flush().await;
    Ok(())
}

/// Appends the input until it ends or a signal stops the run. Then waits for the outcome of every batch.
async fn append_input<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    mut source: RecordSource<'_, R>,
    (client, producer): (&Client, sequor_client::Producer),
    (run, mut ack_tracker): (AppendInvocation, AckTracker),
    stopped: watch::Receiver<Option<ShutdownSignal>>,
) -> Result<(), CliError> {
    let (in_flight_tx, in_flight_rx) = mpsc::channel(args.max_batches_in_flight());
    let mut writer = BatchSender { client, producer, records_sent: 0, earlier_sessions_record_count: 0 };
    let (sent, confirmed) = tokio::join!(
        send_batches(args, &mut source, &mut writer, in_flight_tx, stopped),
        ack_tracker.run(in_flight_rx, client)
    );
    ack_tracker.print_summary(source.written_records.map_or(0, |written| written.unmatched_count()));

    let BatchSender { producer, earlier_sessions_record_count: earlier, .. } = writer;
    if args.acks != Acks::Quorum {
        // With `--acks leader` or `none`, only `flush` reports the final outcome. Its lost-batch error is more specific
        // than a general failure.
        let flushed = producer.flush().await;
        if let Some(lost) = producer.take_lost().await?.into_iter().next() {
            let first = lost.first.plus(earlier);
            let last = lost.last.plus(earlier);
            return Err(AckTracker::lost_records_error(&run, LostRecordRange { first, last, ..lost }));
        }
        if confirmed.is_ok() {
            flushed?;
        }
    }

    // A failed batch takes precedence over a read error, because its outcome may be unknown.
    confirmed?;
    match sent.map_err(|failure| ack_tracker.add_progress_to_error(failure))? {
        Some(interruption) => Err(ack_tracker.interrupted_error(interruption)),
        None => Ok(()),
    }
}

/// Stops reading the input at the first signal. Returns at the second signal, without waiting for batches in flight.
async fn stop_input_on_signal(
    interruptions: &mut ShutdownSignalListener,
    stop: &watch::Sender<Option<ShutdownSignal>>,
    noun: &'static str,
) -> CliError {
    stop.send_replace(Some(interruptions.next().await));
    let second = match timeout(SHUTDOWN_NOTICE_DELAY, interruptions.next()).await {
        Ok(second) => second,
        Err(_still_writing) => {
            stderr::write_line(&format!(
                "waiting for the {noun}s in flight to be acknowledged; press Ctrl-C again to exit immediately"
            ));
            interruptions.next().await
        }
    };
    CliError::from(second).context(format!(
        "the {noun}s in flight may or may not have been written. For a named producer, `sequor producer show NAME` \
         shows how many were"
    ))
}

/// Sends the batches of a run. For an anonymous producer, it opens a new session if the old one expired between two
/// batches because this process was suspended or disconnected.
struct BatchSender<'a> {
    client: &'a Client,
    producer: sequor_client::Producer,
    /// Number of records sent in all sessions. `earlier_sessions_record_count` counts only those of expired sessions.
    records_sent: u64,
    earlier_sessions_record_count: u64,
}

impl BatchSender<'_> {
    async fn send(&mut self, args: &AppendArgs, batch: BatchBuilder) -> Result<AckFuture, CliError> {
        if !self.producer.is_alive().await? {
            // No record may be appended after one whose outcome is unknown.
            self.producer.flush().await?;
            self.producer =
                args.configure_producer(self.client.anonymous_producer(SESSION_TTL)).open().await?;
            self.earlier_sessions_record_count = self.records_sent;
        }
        self.records_sent += batch.record_count() as u64;
        Ok(self.producer.send_batch(batch).await?)
    }
}

/// Opens the input. Also returns its size in bytes if it is a file.
async fn open_input(file: Option<&Path>) -> Result<(Box<dyn AsyncRead + Unpin>, Option<u64>), CliError> {
    let Some(path) = file else {
        hint_if_stdin_is_terminal();
        return Ok((Box::new(stdin()), None));
    };

    let open_error = |error: io::Error| match error.kind() {
        // The argument may be text that the user wants to append.
        io::ErrorKind::NotFound => CliExitCode::Error.with_message(format!(
            "there is no file {}. To append the words themselves: echo {} | sequor append",
            sanitize_path(path),
            shell_quoting::quote_path(path)
        )),
        _ => CliExitCode::Error.with_message(format!("cannot open {}", path.display())).caused_by(&error),
    };

    let file = File::open(path).await.map_err(open_error)?;
    let metadata = file.metadata().await.map_err(open_error)?;
    if metadata.is_dir() {
        // Reject a directory here, before the producer is opened.
        return Err(open_error(io::ErrorKind::IsADirectory.into()));
    }
    Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
}

/// Prints a hint if the command is reading from a terminal.
fn hint_if_stdin_is_terminal() {
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        stderr::write_line("reading from the terminal; press Ctrl-D at the start of a line to finish");
    }
}

/// Yields the input records that remain to be written.
struct RecordSource<'a, R> {
    input_records: &'a mut InputReader<R>,
    /// With `--missing`: the producer's records, against which each input record is checked.
    written_records: Option<&'a mut WrittenRecords>,
    /// A record that did not fit into the previous batch.
    carried_over_record: Option<Record>,
}

impl<R: AsyncBufRead + Unpin> RecordSource<'_, R> {
    /// Like [`InputReader::next`], but skips the records that `--missing` finds in the log.
    async fn next(&mut self) -> Result<Option<Record>, CliError> {
        if let Some(input_record) = self.carried_over_record.take() {
            return Ok(Some(input_record));
        }
        match &mut self.written_records {
            Some(written) => written.next_unwritten_record(self.input_records).await,
            None => self.input_records.next().await,
        }
    }
}

/// Sends the input in batches until it ends, a batch fails, or a signal stops the run. Returns that signal, if any.
async fn send_batches<R: AsyncBufRead + Unpin>(
    args: &AppendArgs,
    source: &mut RecordSource<'_, R>,
    writer: &mut BatchSender<'_>,
    in_flight_tx: mpsc::Sender<InFlightBatch>,
    mut stopped: watch::Receiver<Option<ShutdownSignal>>,
) -> Result<Option<ShutdownSignal>, CliError> {
    let mut interruption = None;
    let batch = usize::try_from(args.batch).expect("clap limits the range");
    loop {
        let mut builder =
            BatchBuilder::with_limits(batch, writer.producer.batch_bytes()).with_codec(args.codec());
        let fill_result = tokio::select! {
            filled = fill_batch(&mut builder, source) => filled,
            () = in_flight_tx.closed() => return Ok(None),
            // Send the records that were read completely, and drop a partial one.
            Ok(found) = stopped.wait_for(Option::is_some) => {
                interruption = *found;
                Ok(FillOutcome::EndOfInput)
            }
        };

        if !builder.is_empty() {
            let read = source.input_records.bytes_read();
            let record_count = builder.record_count() as u32;
            let acknowledgement = Some(writer.send(args, builder).await?).filter(|_| args.acks != Acks::None);
            if in_flight_tx
                .send(InFlightBatch { acknowledgement, record_count, input_bytes_read: read })
                .await
                .is_err()
            {
                return Ok(None);
            }
        }

        if fill_result? == FillOutcome::EndOfInput {
            return Ok(interruption);
        }
    }
}

/// Why filling a batch stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FillOutcome {
    Full,
    NothingReady,
    EndOfInput,
}

/// Fills a batch until it is full or no input is ready. Slow input is therefore sent without delay, and fast input
/// forms larger batches while earlier ones are in flight.
async fn fill_batch<R: AsyncBufRead + Unpin>(
    builder: &mut BatchBuilder,
    source: &mut RecordSource<'_, R>,
) -> Result<FillOutcome, CliError> {
    loop {
        let read = tokio::select! {
            biased;
            read = source.next() => read?,
            () = ready(()), if !builder.is_empty() => return Ok(FillOutcome::NothingReady),
        };
        let Some(input_record) = read else { return Ok(FillOutcome::EndOfInput) };

        match builder.push(&input_record) {
            Ok(()) => {}
            Err(BatchPushError::Full | BatchPushError::TooManyBatches) => {
                source.carried_over_record = Some(input_record);
                return Ok(FillOutcome::Full);
            }
            Err(BatchPushError::Record(rejection)) => return Err(AppendError::Record(rejection).into()),
        }
    }
}
