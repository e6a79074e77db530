//! `sequor tail`: prints the newest records of the log, or those from an offset on, like `tail(1)` does for a file.
//!
//! ```text
//!                        the newest ten records, then exit
//! -n N, -N               the newest N
//! -f                     follow new records, across leader changes
//! --from OFFSET          start at this record; also start, end, and -N for the newest N
//! --from OFFSET -n N     N records starting there
//! --since TIME           like --from, at the first record written at or after that time
//! --topic NAME           read this topic instead of the log; all offsets are then the topic's
//! --producer, --key      only matching records: the newest ones, or those from the start position on
//! ```
//!
//! The end of the log is determined by a linearizable read after the command starts. An offset outside the log is
//! rejected, except for the end offset.
//!
//! A trim can delete records that `tail` has not read yet. If `tail` has printed nothing and was given no offset, it
//! restarts at the first remaining record. If it reads a single producer, the sequence numbers show whether it missed a
//! record. In all other cases it fails, unless it has `--skip-trimmed`. Without an offset, a reader of several topics
//! skips what they had removed when it started.
//!
//! `table`, the default on a terminal, is in `record_table.rs`. `text` prints each value on its own line, so that a
//! line-based reader can separate the records of different producers. `raw` reproduces the input of one `append` byte
//! for byte, so only the last record may lack a newline (`RecordFraming`). `json` prints one object per line:
//!
//! ```json
//! {"offset":7,"producer":"import/1","sequence":7,"timestamp":1767225600000,"key":null,"value":"text"}
//! {"offset":8,"producer":"import/1","sequence":8,"timestamp":0,"key":"text","value":"//4=","value_encoding":"base64"}
//! ```
//!
//! `producer` is a name, or `#` and the id of an anonymous producer. `timestamp` is set by the producer, in
//! milliseconds since the Unix epoch. A key or value that is not UTF-8 is base64-encoded, and marked by `key_encoding`
//! or `value_encoding`. An absent key and the value of a tombstone are `null`. A record with a topic also has `topic`,
//! `topic_offset` and `log_offset`.

use std::{
    io::{self, IsTerminal as _},
    pin::pin,
    time::Duration,
};

use clap::ValueEnum;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, parse_number},
    record_json::RecordJson,
    record_search::{offset_at_time, select_whole_topic, start_of_last_n_matches},
    terminal::{
        buffered_stdout::{BufferedStdout, StdoutCloseWatcher},
        cluster_wait_notice::{self, WaitNoticeDelay, print_wait_notice},
    },
};
use sequor_client::{
    CallError, Client, TailRecord,
    protocol::{LogBounds, Offset, ProducerId, RecordFilter, RemovalId, Sequence, TopicError},
};
use tokio::time::timeout;

use crate::{
    command_line::time_arg::{TimeArg, parse_time_arg},
    records::{
        framing::{FramedWriter, RecordFraming},
        producer::find_producer,
        record_table::RecordTable,
        topic::{find_topic, parse_topic_name},
    },
};

/// Default number of records to print.
const DEFAULT_COUNT: u64 = 10;
/// How long buffered output waits for more records before it is flushed.
const FLUSH_DELAY: Duration = Duration::from_millis(100);
/// Number of rows after which a table is printed, although more records are available.
const TABLE_ROWS_MAX: usize = 100;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
On a terminal, each record is printed with its offset, time (UTC), producer and key. In a pipe or a file, each record \
is one line with only its value, and a record without a value (a tombstone) prints nothing.

-o raw prints the input of one `sequor append` byte for byte. If that `append` had --key-separator or \
--length-prefixed, give `tail` the same flag.

Examples:
  sequor tail --topic orders                          the newest ten records of a topic
  sequor tail --topic orders -3                       the newest three
  sequor tail --topic orders -f                       the newest ten, then each new record
  sequor tail --from start                            the whole log
  sequor tail --from 4711 -n 1                        one record
  sequor tail --since 10m                             what was written in the last ten minutes
  sequor tail --since 2026-12-20T12:00:00Z -n 1       the first record from then on
  sequor tail --from end -f -o json | jq .value       only new records
  sequor tail --topic orders --from 1000              a topic, from its own offset 1000
  sequor tail --topic 'account/*' --from start        all topics with a prefix, in the log's order
  sequor tail --producer import -n 1                  the newest record of this producer
  sequor tail --producer import --from start          all that it has written
  sequor tail --from end -f --key orders/             new records whose key starts with orders/
  sequor tail --from start -o raw > copy              the input of `append`, byte for byte
  sequor tail --from start --key-separator '\\t'       with keys
  sequor tail --from start --length-prefixed | ./decode  binary records")]
pub(crate) struct TailArgs {
    /// Number of records: the newest N, or with --from or --since the first N from there on. `-3` is short for `-n 3`.
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_count)]
    count: Option<u64>,

    /// Follow the log: print new records as they arrive, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,

    /// Where to start: an offset, start, end, or -N for the newest N records.
    #[arg(long, value_name = "OFFSET")]
    #[arg(value_parser = parse_start_position, group = "begin", allow_hyphen_values = true)]
    from: Option<StartPosition>,

    /// Start at the first record written at or after this time: a duration ago, such as 10m or 2h, or a timestamp with
    /// a time zone, such as 2026-12-20T12:00:00Z. Write times come from the clock of the broker that was the leader.
    #[arg(long, value_name = "TIME", value_parser = parse_time_arg, group = "begin")]
    since: Option<TimeArg>,

    /// Read this topic instead of the whole log. All offsets are then the topic's own. `account/*` reads all topics
    /// with that prefix, in the log's order and with its offsets. The partitions of a topic are read in that way too,
    /// and `orders#0` reads one of them.
    #[arg(long, value_name = "NAME", value_parser = parse_topic_selector)]
    topic: Option<String>,

    /// Only records of this producer. `import/*` matches all producers with that prefix. For an anonymous producer,
    /// use # and its id.
    #[arg(long, value_name = "NAME")]
    producer: Option<String>,

    /// Only records whose key has this prefix.
    #[arg(long, value_name = "PREFIX")]
    key: Option<String>,

    /// Continue with the remaining records, instead of exiting, if records are removed before they are read.
    #[arg(long)]
    skip_trimmed: bool,

    /// Output format. Default: table on a terminal, otherwise text.
    #[arg(short, long)]
    output: Option<TailFormat>,

    #[command(flatten)]
    form: RecordFraming,

    /// `-3`: the newest three records.
    #[arg(hide = true, value_parser = parse_negative_count, allow_negative_numbers = true, conflicts_with = "count")]
    newest: Option<u64>,
}

/// The value of `--from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartPosition {
    Start,
    End,
    Offset(u64),
    Newest(u64),
}

/// Output format of `tail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TailFormat {
    /// Offset, time, producer, key and value in columns.
    Table,
    /// Each value on its own line.
    Text,
    /// The input of `append`, byte for byte. The last line may have no newline.
    Raw,
    /// One JSON object per line: offset, producer, sequence, timestamp, key, value and any headers.
    Json,
}

fn parse_start_position(text: &str) -> Result<StartPosition, String> {
    let invalid = |_| format!("{text:?} is neither an offset nor start, end or -N");
    match text {
        "start" => Ok(StartPosition::Start),
        "end" => Ok(StartPosition::End),
        _ => match text.strip_prefix('-') {
            Some(count) => count.parse().map(StartPosition::Newest).map_err(invalid),
            None => text.parse().map(StartPosition::Offset).map_err(invalid),
        },
    }
}

/// Validates the name of a topic, a partition or a prefix.
pub(crate) fn parse_topic_selector(text: &str) -> Result<String, String> {
    if text != "*" {
        parse_topic_name(text.strip_suffix('*').unwrap_or(text))?;
    }
    Ok(text.to_owned())
}

fn parse_count(text: &str) -> Result<u64, String> {
    // In tail(1), `+N` is a start position, not a count.
    match text.strip_prefix('+') {
        Some(position) => Err(format!("to start at an offset, use --from {position}")),
        None => parse_number(text),
    }
}

fn parse_negative_count(text: &str) -> Result<u64, String> {
    let count = text.strip_prefix('-').and_then(|count| count.parse().ok());
    count.ok_or_else(|| {
        "`tail` takes no name: for a topic, use --topic NAME; for the newest 3 records, use -3".to_owned()
    })
}

impl StartPosition {
    /// Resolves the position to an offset, given the bounds of the log.
    ///
    /// # Errors
    /// Fails if the offset is before the first record or beyond the end offset.
    fn resolve_offset(self, log: &LogBounds) -> Result<Offset, CliError> {
        let LogBounds { first, end, .. } = *log;
        match self {
            Self::Start => Ok(first),
            Self::End => Ok(end),
            Self::Offset(offset) if (first.0..=end.0).contains(&offset) => Ok(Offset(offset)),
            // Use the same exit code as when a broker rejects the offset.
            Self::Offset(requested) => Err(CliExitCode::Precondition.with_message(format!(
                "the {} has no offset {requested}: it starts at offset {first}, and its end offset is {end}. \
                 `--from start` starts at its first record",
                if log.topic_id.is_some() { "topic" } else { "log" }
            ))),
            Self::Newest(count) => Ok(Offset(end.0.saturating_sub(count)).max(first)),
        }
    }
}

/// The range of records to print.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PrintRange {
    first: Offset,
    /// End offset (exclusive).
    end: Offset,
    /// Maximum number of records to print.
    max_records: u64,
}

impl TailArgs {
    /// Returns the range to print, given the bounds of the log. `since` is the offset that `--since` resolves to.
    ///
    /// # Errors
    /// Fails if the start offset is outside the log.
    fn range_to_print(&self, log: &LogBounds, since: Option<Offset>) -> Result<PrintRange, CliError> {
        let first = self.start_position(log, since).resolve_offset(log)?;
        let has_start = since.is_some() || self.from.is_some();
        let max_records = self.count.or(self.newest).filter(|_| has_start).unwrap_or(u64::MAX);
        let end = if self.follow { Offset(u64::MAX) } else { log.end };
        Ok(PrintRange { first, end, max_records })
    }

    fn start_position(&self, log: &LogBounds, since: Option<Offset>) -> StartPosition {
        let from = since.map(|offset| StartPosition::Offset(offset.max(log.first).0)).or(self.from);
        match from {
            Some(StartPosition::Offset(offset)) if self.skip_trimmed && offset < log.first.0 => {
                StartPosition::Start
            }
            Some(from) => from,
            None => StartPosition::Newest(self.count.or(self.newest).unwrap_or(DEFAULT_COUNT)),
        }
    }

    fn filter(&self) -> RecordFilter {
        let producer = self.producer.clone();
        let keys = self.key.clone().map(Into::into);
        RecordFilter { producer, keys, ..self.topic.as_deref().map(RecordFilter::topic).unwrap_or_default() }
    }

    /// Returns the filter with the removals that a reader skips if it starts at these bounds.
    fn filter_at(&self, log: &LogBounds) -> RecordFilter {
        self.filter().skipping_removals_up_to(if self.skip_trimmed {
            RemovalId::ALL
        } else if self.has_start_offset() {
            RemovalId::NONE
        } else {
            log.last_removal
        })
    }

    fn has_start_offset(&self) -> bool {
        matches!(self.from, Some(StartPosition::Offset(_)))
    }
}

/// Buffers records for stdout, in the selected format.
struct TailOutput<'a> {
    format: TailFormat,
    stdout: BufferedStdout,
    writer: FramedWriter<'a>,
    table: RecordTable,
}

impl<'a> TailOutput<'a> {
    fn new(args: &'a TailArgs) -> Self {
        let wants_table = io::stdout().is_terminal() && args.form.is_default();
        let format = args.output.unwrap_or(if wants_table { TailFormat::Table } else { TailFormat::Text });
        let writer = FramedWriter::new(&args.form, format == TailFormat::Raw);
        Self { format, stdout: BufferedStdout::new(), writer, table: RecordTable::default() }
    }

    fn push(&mut self, record: TailRecord) {
        match self.format {
            TailFormat::Table => self.table.push(&record),
            TailFormat::Text | TailFormat::Raw => self.writer.write(&record.into(), self.stdout.buffer()),
            TailFormat::Json => self.stdout.push_json(&RecordJson::new(&record)),
        }
    }

    async fn flush(&mut self) -> Result<(), CliError> {
        self.table.render_pending().iter().for_each(|line| self.stdout.push_line(line));
        self.stdout.flush().await
    }

    async fn flush_if_full(&mut self) -> Result<(), CliError> {
        if self.table.unrendered_row_count() >= TABLE_ROWS_MAX {
            self.flush().await
        } else {
            self.stdout.flush_if_full().await
        }
    }
}

pub(crate) async fn run(mut args: TailArgs, global: &GlobalArgs) -> Result<(), CliError> {
    args.form.validate()?;
    if matches!(args.output, Some(TailFormat::Json | TailFormat::Table)) && !args.form.is_default() {
        return Err(CliExitCode::Usage.with_message(
            "--length-prefixed and --key-separator cannot be combined with `-o json` or `-o table`",
        ));
    }

    let request_timeout = global.request_timeout.get()?;
    let client = connection::connect(global).await?;
    let notice_delay = if args.follow { WaitNoticeDelay::Always } else { WaitNoticeDelay::Interactive };
    let work = async {
        // An offset may be from the time when the topic had one partition, so it must not become a log offset.
        if let Some(name) = &args.topic {
            let whole = select_whole_topic(&client, name).await?;
            if whole != *name && args.has_start_offset() {
                return Err(CallError::Rejected(TopicError::HasSubtopics.into_rejection(name)).into());
            }
            args.topic = Some(whole);
        }
        let since = match args.since {
            Some(since) => Some(
                offset_at_time(&client, &args.filter(), since.to_unix_ms(client.time_ms().await?)).await?,
            ),
            None => None,
        };

        // Record the producer's next sequence number, to detect later whether a trim removed unread records. Ignore
        // errors: not every reader is allowed to look up producers.
        let producer = match args.filter().single_producer_name().filter(|_| args.follow) {
            Some(name) => client.producers().get(name).await.ok().flatten().map(|it| (it.id, it.next)),
            None => None,
        };

        let log = client.bounds(args.topic.as_deref()).await?;
        if let Some(name) = args.filter().topic.as_deref().filter(|_| log.topic_id.is_none()) {
            if args.follow {
                print_wait_notice(&format!("waiting for the topic {name}, which does not exist yet"));
            } else {
                _ = find_topic(&client, name).await?;
            }
        }

        if let Some(name) =
            args.topic.as_deref().and_then(|it| it.strip_suffix("#*")).filter(|_| !args.follow)
        {
            find_topic(&client, name).await?;
        }

        let mut range = args.range_to_print(&log, since)?;
        if let (StartPosition::Newest(count), false) =
            (args.start_position(&log, since), args.filter_at(&log).is_gapless())
        {
            range.first =
                start_of_last_n_matches(&args.filter(), count, request_timeout, &client, &log).await?;
        }

        let mut output = TailOutput::new(&args);
        let printed = print(&args, request_timeout, &client, (range, &log, producer), &mut output).await;
        // Also print the output that was produced before an error.
        let flushed = output.flush().await;
        let count = printed?;
        flushed?;
        if let Some(name) = args.filter().single_producer_name()
            && count == 0
            && !args.follow
        {
            find_producer(&client, name).await?;
        }
        Ok(())
    };

    cluster_wait_notice::with_outage_notices(&client, notice_delay, work).await?;
    client.close_without_flush().await;
    Ok(())
}

/// Prints the records in a range, and returns how many it printed. Each read times out after `request_timeout`, except
/// with `--follow`.
///
/// `initial` has the bounds when the command started. If `--follow` reads a single producer,
/// `initial_producer_state` holds its id and its next sequence number at that time.
async fn print(
    args: &TailArgs,
    request_timeout: Duration,
    client: &Client,
    (PrintRange { first, end, max_records }, initial, initial_producer_state): (
        PrintRange,
        &LogBounds,
        Option<(ProducerId, Sequence)>,
    ),
    output: &mut TailOutput<'_>,
) -> Result<u64, CliError> {
    let mut count = 0;
    if first >= end || max_records == 0 {
        return Ok(count);
    }

    let reader = StdoutCloseWatcher::start();
    let mut filter = args.filter_at(initial);
    let mut tail = client.tail_filtered(first, filter.clone()).await?;
    let mut last_sequence = None;
    while count < max_records {
        let next = async {
            let mut next = pin!(tail.next_raw_batch_before(end));
            if let Ok(batch) = timeout(FLUSH_DELAY, &mut next).await {
                return Ok(batch);
            }
            output.flush().await?;
            tokio::select! {
                batch = next => Ok(batch),
                gone = reader.closed() => Err(gone),
            }
        };

        let batch =
            if args.follow { next.await? } else { connection::with_timeout(request_timeout, next).await?? };
        let batch = match batch {
            Ok(Some(batch)) => batch,
            Ok(None) => break,
            Err(error) if !error.is_trimmed() => return Err(error.into()),
            Err(error) => {
                let left = error.trimmed_before().unwrap_or(tail.position());
                let may_restart = count == 0
                    && tail.position() < initial.end
                    && left <= initial.end
                    && !args.has_start_offset();
                let next =
                    last_sequence.max(initial_producer_state.filter(|_| tail.position() >= initial.end));
                let last_removal = client.end().await?.last_removal;
                if args.skip_trimmed || may_restart || has_read_whole_producer(client, &filter, next).await {
                    filter.last_skipped_removal = filter.last_skipped_removal.max(last_removal);
                } else if left == tail.position() {
                    return Err(removed_error(left));
                } else if !has_no_gap_after_trim(client, &filter, next, left).await? {
                    return Err(trimmed_error(&filter, tail.position(), left));
                }
                tail = client.tail_filtered(left, filter.clone()).await?;
                continue;
            }
        };
        last_sequence = Some((batch.batch.producer(), batch.batch.end_sequence()));

        for record in batch.records().take(usize::try_from(max_records - count).unwrap_or(usize::MAX)) {
            count += 1;
            output.push(record);
        }

        // Flush at the end of the log. Before that, buffer for larger writes.
        if tail.position() >= tail.end() { output.flush().await? } else { output.flush_if_full().await? }
    }
    Ok(count)
}

/// Returns whether the filter's single producer has written nothing from the id and sequence number `next` on.
async fn has_read_whole_producer(
    client: &Client,
    filter: &RecordFilter,
    next: Option<(ProducerId, Sequence)>,
) -> bool {
    let (Some(name), Some(next)) = (filter.single_producer_name(), next) else { return false };
    client.producers().get(name).await.ok().flatten().is_some_and(|it| (it.id, it.next) == next)
}

/// Returns whether a trim removed no unread records of the filter's single producer. `next` is the producer id and
/// sequence number that the reader expects next, and `first` is the log's first offset after the trim.
async fn has_no_gap_after_trim(
    client: &Client,
    filter: &RecordFilter,
    next: Option<(ProducerId, Sequence)>,
    first: Offset,
) -> Result<bool, CliError> {
    let Some(next) = filter.single_producer_name().and(next) else { return Ok(false) };
    let end = client.bounds(filter.topic.as_deref()).await?.end;
    let mut all = client.tail_filtered(first, RecordFilter { keys: None, ..filter.clone() }).await?;
    let following = all.next_raw_batch_before(end).await?;
    Ok(following.is_some_and(|it| {
        (it.batch.producer(), it.batch.first_sequence().plus(it.records_to_skip.into())) == next
    }))
}

/// Returns the error for a reader of several topics, one of which has removed records from an offset on.
fn removed_error(from: Offset) -> CliError {
    CliExitCode::Precondition.with_message(format!(
        "a topic has removed records from offset {from} on before they were read. `--from {from} --skip-trimmed` \
         continues with the remaining records"
    ))
}

/// Returns the error for a reader that may have missed the records between two offsets because of a trim.
fn trimmed_error(filter: &RecordFilter, from: Offset, first: Offset) -> CliError {
    let skip_flag = if filter.topic.is_some() { "" } else { " --skip-trimmed" };
    let filter_note = if filter.matches_all() {
        ""
    } else {
        ". They may not have matched the filter: the brokers count matching records only for consumer groups"
    };
    CliExitCode::Precondition.with_message(format!(
        "the records from offset {from} to {} were trimmed before they were read{filter_note}. `--from {first}\
         {skip_flag}` continues after them",
        first.0 - 1
    ))
}

#[cfg(test)]
mod tests {
    use sequor_client::{
        Record,
        protocol::{Revision, Sequence, Timeline},
    };

    use super::*;

    #[test]
    fn from_resolves_to_an_offset_within_the_log() {
        let log = LogBounds {
            first: Offset(10),
            end: Offset(50),
            revision: Revision(0),
            timeline: Timeline::default(),
            topic_id: None,
            last_removal: RemovalId::NONE,
        };
        let offset = |text| parse_start_position(text).unwrap().resolve_offset(&log).map(|offset| offset.0);
        assert_eq!(
            ["start", "end", "10", "42", "50", "-1", "-40", "-1000"].map(offset).map(Result::unwrap),
            [10, 50, 10, 42, 50, 49, 10, 10]
        );

        for (text, requested) in [("9", 9), ("51", 51)] {
            let rejected = offset(text).unwrap_err().to_string();
            assert!(
                rejected.contains(&format!(
                    "no offset {requested}: it starts at offset 10, and its end offset is 50"
                )),
                "{rejected}"
            );
        }

        for invalid in ["", "-", "middle", "-x", "1.5", "--1"] {
            assert!(parse_start_position(invalid).is_err(), "{invalid}");
        }
    }

    fn print(record: Record) -> String {
        let record = TailRecord::new(Offset(7), "p".into(), Sequence(3), record);
        serde_json::to_string(&RecordJson::new(&record)).unwrap()
    }

    #[test]
    fn json_marks_base64_encoded_keys_and_values() {
        let text = Record::new("a\nb").with_key("").with_timestamp(5);
        let expected = r#"{"offset":7,"producer":"p","sequence":3,"timestamp":5,"key":"","value":"a\nb"}"#;
        assert_eq!(print(text), expected);

        let bytes = Record::new(vec![0xff, 0xfe]).with_key(vec![0x80]);
        assert_eq!(
            print(bytes),
            r#"{"offset":7,"producer":"p","sequence":3,"timestamp":0,"key":"gA==","key_encoding":"base64","value":"//4=","value_encoding":"base64"}"#
        );

        let tombstone = Record::tombstone("k");
        assert_eq!(
            print(tombstone),
            r#"{"offset":7,"producer":"p","sequence":3,"timestamp":0,"key":"k","value":null}"#
        );
    }
}
