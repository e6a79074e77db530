//! Splits an input into records: lines, or length-prefixed records.
//!
//! ```text
//! input          "a\n"  "\n"  "b\r\n"  "c"
//! sequence         0      1      2      3        position in the input, from 0
//! value           "a"    ""    "b\r"   "c"       the line without its newline
//! header                             line-end: none
//! ```
//!
//! EOF on a pipe may mean that its writer died in the middle of a line, so a caller can reject a last line without a
//! newline ([`MalformedInputPolicy`]). If such a line is accepted, a header marks it, so that `tail -o raw` reproduces
//! the input byte for byte.
//!
//! A binary record is a length followed by that many bytes ([`RecordFraming`]). An input that ends in the middle of one
//! is an error, and the partial record is not written.

use std::{
    cell::RefCell,
    fs::{self, File},
    io,
    os::{fd::AsFd as _, unix::fs::FileTypeExt as _},
    path::Path,
    rc::Rc,
    sync::Arc,
};

use bytes::BytesMut;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    terminal::humanize::format_ungrouped_count,
};
use sequor_client::protocol::{
    batch::{HEADER_BYTES, Record},
    limits::BATCH_BYTES_MAX,
};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};

use super::framing::{LENGTH_BYTES, RecordFraming, mark_partial_line};

/// Bytes reserved in a single-record batch for the batch header, the record's lengths and the partial-line header.
const BATCH_OVERHEAD_BYTES: usize = HEADER_BYTES + 64;
/// Maximum size of an input record in bytes, including its key and the separator.
pub(crate) const INPUT_RECORD_BYTES_MAX: usize = BATCH_BYTES_MAX - BATCH_OVERHEAD_BYTES;

/// Returns whether the file, or stdin if `file` is `None`, is a pipe or a socket, whose writer may die midway.
pub(crate) fn is_pipe(file: Option<&Path>) -> bool {
    let of_stdin = || File::from(io::stdin().as_fd().try_clone_to_owned()?).metadata();
    let found = file.map_or_else(of_stdin, fs::metadata);
    found.is_ok_and(|found| found.file_type().is_fifo() || found.file_type().is_socket())
}

fn describe_truncated_record(length: Option<usize>, found: usize) -> String {
    match length {
        None => {
            format!(
                "has {} of the {LENGTH_BYTES} of its length prefix",
                format_ungrouped_count(found as u64, "byte")
            )
        }
        Some(length) => {
            format!("has {} of {length}", format_ungrouped_count((found - LENGTH_BYTES) as u64, "byte"))
        }
    }
}

/// How to handle a last line without a newline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartialLinePolicy {
    /// Accept the partial line silently.
    Accept,
    /// Accept the partial line with a warning.
    Warn,
    /// Accept the partial line with a warning if it is the only line. Otherwise fail.
    WarnIfOnlyLine,
    /// Reject the partial line with an error.
    Reject,
}

/// How to handle malformed input records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MalformedInputPolicy {
    pub(crate) partial_line: PartialLinePolicy,
    /// Whether a record that does not fit into a batch is skipped with a warning. Otherwise it is an error.
    pub(crate) skips_oversized_records: bool,
    /// The function that prints warnings.
    pub(crate) print_warning: fn(&str),
}

/// The input records that were skipped as too long. Each is stored as the number of records accepted before it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SkippedRecords(Rc<RefCell<Vec<u64>>>);

impl SkippedRecords {
    pub(crate) fn count(&self) -> u64 {
        self.0.borrow().len() as u64
    }

    /// Returns the 1-based input position of the `taken`-th accepted record, counting skipped records too.
    pub(crate) fn input_position_of_accepted(&self, taken: u64) -> u64 {
        taken + self.0.borrow().partition_point(|before| *before < taken) as u64
    }
}

/// Reads an input and splits it into records.
#[derive(Debug)]
pub(crate) struct InputReader<R> {
    input: R,
    framing: RecordFraming,
    topic: Option<Arc<str>>,
    next_sequence: u64,
    bytes_read: u64,
    /// The bytes of the current record that have been read so far.
    partial_record: BytesMut,
    policy: MalformedInputPolicy,
    skipped_records: SkippedRecords,
    /// Remaining bytes of a record that is being skipped. For a line, whose length is unknown, it starts at
    /// `usize::MAX`.
    bytes_to_skip: Option<usize>,
}

impl<R: AsyncBufRead + Unpin> InputReader<R> {
    pub(crate) fn new(input: R, framing: RecordFraming) -> Self {
        let policy = MalformedInputPolicy {
            partial_line: PartialLinePolicy::Accept,
            skips_oversized_records: false,
            print_warning: |_| {},
        };
        Self {
            input,
            framing,
            topic: None,
            next_sequence: 0,
            bytes_read: 0,
            partial_record: BytesMut::new(),
            policy,
            skipped_records: SkippedRecords::default(),
            bytes_to_skip: None,
        }
    }

    /// Sets the policy. By default, a partial last line is accepted and a record that is too long is an error.
    pub(crate) fn with_policy(self, policy: MalformedInputPolicy) -> Self {
        Self { policy, ..self }
    }

    /// Gives every record this topic.
    pub(crate) fn with_topic(self, topic: Option<&str>) -> Self {
        Self { topic: topic.map(Arc::from), ..self }
    }

    /// Returns a shared handle to the list of skipped records, which also reflects later skips.
    pub(crate) fn skipped_records(&self) -> SkippedRecords {
        self.skipped_records.clone()
    }

    /// Returns the sequence number of the next record, starting at 0.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Returns the noun for an input record in messages: "line" or "record".
    pub(crate) fn record_noun(&self) -> &'static str {
        self.framing.record_noun()
    }

    /// Returns the number of bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the next record, without a timestamp, or `None` at the end of the input. Cancel safe.
    ///
    /// # Errors
    /// Fails if reading fails, if the input ends in the middle of a record, or if a record does not fit into a batch.
    pub(crate) async fn next(&mut self) -> Result<Option<Record>, CliError> {
        loop {
            self.discard_skipped_record().await?;
            let found = if self.framing.length_prefixed {
                self.next_length_prefixed().await?
            } else {
                self.next_line().await?
            };

            match found {
                ReadOutcome::Record(record) => return Ok(Some(record)),
                ReadOutcome::End => return Ok(None),
                ReadOutcome::TooLong(reason) if self.policy.skips_oversized_records => {
                    (self.policy.print_warning)(&format!("{reason}: skipping it"));
                    self.skipped_records.0.borrow_mut().push(self.next_sequence);
                    self.partial_record.clear();
                }
                ReadOutcome::TooLong(reason) => {
                    let text =
                        format!("{reason}. With --skip-too-long, `sequor append` skips it and continues");
                    return Err(CliExitCode::Error.with_message(text));
                }
            }
        }
    }

    /// Returns the 1-based position of the next record in the input.
    fn next_input_position(&self) -> u64 {
        self.next_sequence + self.skipped_records.count() + 1
    }

    /// Discards the remainder of a record that is being skipped, if there is one.
    async fn discard_skipped_record(&mut self) -> Result<(), CliError> {
        while let Some(left) = self.bytes_to_skip {
            let noun = self.record_noun();
            let position = self.next_input_position() - 1;
            let read = self.input.fill_buf().await;
            let read = read.context(|| format!("cannot read {noun} {position} of the input"))?;
            if read.is_empty() {
                self.bytes_to_skip = None;
                if self.framing.length_prefixed
                    || !matches!(
                        self.policy.partial_line,
                        PartialLinePolicy::Accept | PartialLinePolicy::Warn
                    )
                {
                    return Err(CliExitCode::Error
                        .with_message(format!("the input is truncated: it ends within {noun} {position}")));
                }
                break;
            }

            let end = if self.framing.length_prefixed {
                Some(left).filter(|left| *left <= read.len())
            } else {
                read.iter().position(|byte| *byte == b'\n').map(|newline| newline + 1)
            };
            let taken = end.unwrap_or(read.len());
            self.input.consume(taken);
            self.bytes_read += taken as u64;
            self.bytes_to_skip = end.is_none().then(|| left.saturating_sub(taken));
        }
        Ok(())
    }

    async fn next_line(&mut self) -> Result<ReadOutcome, CliError> {
        let noun = self.record_noun();
        let position = self.next_input_position();
        loop {
            let read = self.input.fill_buf().await;
            let read = read.context(|| format!("cannot read {noun} {position} of the input"))?;
            let newline = read.iter().position(|byte| *byte == b'\n');
            let taken = newline.unwrap_or(read.len());
            if self.partial_record.len() + taken > INPUT_RECORD_BYTES_MAX {
                self.bytes_to_skip = Some(usize::MAX);
                return Ok(record_too_long_outcome(
                    noun,
                    position,
                    self.bytes_read - self.partial_record.len() as u64,
                ));
            }

            let exhausted = read.is_empty();
            self.partial_record.extend_from_slice(&read[..taken]);
            let consumed = taken + usize::from(newline.is_some());
            self.input.consume(consumed);
            self.bytes_read += consumed as u64;
            if newline.is_some() {
                return Ok(self.take_buffered_record(true));
            }

            if exhausted {
                return if self.partial_record.is_empty() {
                    Ok(ReadOutcome::End)
                } else {
                    self.handle_partial_line()
                };
            }
        }
    }

    /// Handles an input that ends in the middle of a line.
    fn handle_partial_line(&mut self) -> Result<ReadOutcome, CliError> {
        let position = self.next_input_position();
        let size = format_ungrouped_count(self.partial_record.len() as u64, "byte");
        match self.policy.partial_line {
            PartialLinePolicy::Accept => {}
            PartialLinePolicy::Warn | PartialLinePolicy::WarnIfOnlyLine
                if position == 1 || self.policy.partial_line == PartialLinePolicy::Warn =>
            {
                (self.policy.print_warning)(&format!(
                    "line {position} has no newline: treating its {size} as a complete line"
                ));
            }
            _ => {
                return Err(CliExitCode::Error.with_message(format!(
                    "the input ends within line {position}: it has {size} and no newline, so its writer may have died. \
                     Nothing of it was sent. If the line is complete, pass `--partial-line accept`"
                )));
            }
        }
        Ok(self.take_buffered_record(false))
    }

    async fn next_length_prefixed(&mut self) -> Result<ReadOutcome, CliError> {
        let noun = self.record_noun();
        let position = self.next_input_position();
        loop {
            let found = self.partial_record.len();
            let offset = self.bytes_read - self.partial_record.len() as u64;
            let length = self.partial_record.first_chunk().map(|length| u32::from_be_bytes(*length) as usize);
            if length.is_some_and(|length| length > INPUT_RECORD_BYTES_MAX) {
                self.bytes_to_skip = length;
                return Ok(record_too_long_outcome(noun, position, offset));
            }
            let missing = LENGTH_BYTES + length.unwrap_or(0) - found;
            if length.is_some() && missing == 0 {
                let _length = self.partial_record.split_to(LENGTH_BYTES);
                return Ok(self.take_buffered_record(true));
            }

            let read = self.input.fill_buf().await;
            let read = read.context(|| format!("cannot read {noun} {position} of the input"))?;
            if read.is_empty() {
                return match found {
                    0 => Ok(ReadOutcome::End),
                    _ => Err(CliExitCode::Error.with_message(format!(
                        "the input ends within record {position}: it starts at byte {offset} and {}. Nothing of it was \
                         sent",
                        describe_truncated_record(length, found)
                    ))),
                };
            }

            let taken = missing.min(read.len());
            self.partial_record.extend_from_slice(&read[..taken]);
            self.input.consume(taken);
            self.bytes_read += taken as u64;
        }
    }

    /// Converts the buffered bytes into a record. `ended` is false for a line without a newline.
    fn take_buffered_record(&mut self, ended: bool) -> ReadOutcome {
        let (key, value) = self.framing.split_key_value(self.partial_record.split().freeze());
        self.next_sequence += 1;
        let record = Record { key, topic: self.topic.clone(), ..Record::new(value) };
        ReadOutcome::Record(if ended { record } else { mark_partial_line(record) })
    }
}

/// The result of reading the next record of an input.
enum ReadOutcome {
    Record(Record),
    /// A record that does not fit into a batch, with the error message.
    TooLong(String),
    End,
}

fn record_too_long_outcome(noun: &str, position: u64, offset: u64) -> ReadOutcome {
    ReadOutcome::TooLong(format!(
        "{noun} {position} of the input, which starts at byte {offset}, is longer than {INPUT_RECORD_BYTES_MAX} \
         bytes, the limit for one batch"
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::{super::framing::FramedWriter, *};

    /// Reads with a buffer of `capacity` bytes, so that records span several reads.
    fn read_with_buffer_size(
        framing: &RecordFraming,
        input: &[u8],
        capacity: usize,
    ) -> Result<Vec<Record>, CliError> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut reader = InputReader::new(BufReader::with_capacity(capacity, input), framing.clone());
            let mut all = Vec::new();
            while let Some(record) = reader.next().await? {
                all.push(record);
                assert_eq!(reader.next_sequence(), all.len() as u64);
            }
            assert_eq!(reader.bytes_read(), input.len() as u64);
            Ok(all)
        })
    }

    fn read_lines(input: &[u8], capacity: usize) -> Result<Vec<Record>, CliError> {
        read_with_buffer_size(&RecordFraming::plain_lines(), input, capacity)
    }

    /// Encodes records with length prefixes.
    fn encode_length_prefixed(records: &[&[u8]]) -> Vec<u8> {
        records
            .iter()
            .flat_map(|record| [&(record.len() as u32).to_be_bytes()[..], record].concat())
            .collect()
    }

    #[test]
    fn every_input_round_trips_byte_for_byte() {
        let inputs: [&[u8]; 11] = [
            b"",
            b"\n",
            b"\n\n\n",
            b"a",
            b"a\n",
            b"a\n\nb\r\nc",
            b"\r",
            b"\0\xff\xfe\n\xc3(\n",
            b"no newline at the very end, and a line that is longer than the buffer",
            b"k:v\n:\n:v\nk:\nk:v:w\nnone\n\nk:no newline",
            b"::\n:",
        ];

        let binary =
            encode_length_prefixed(&[b"", b"a\nb", b"\0\xff:", b":", b"k:v:w\n", b"none", &[7; 5000]]);
        let separators = [None, Some(":"), Some(r"\0"), Some("\u{fffd}")];
        for separator in separators {
            for (input, length_prefixed) in
                inputs.iter().map(|input| (*input, false)).chain([(&binary[..], true), (b"", true)])
            {
                let framing = RecordFraming::new(length_prefixed, separator);
                for capacity in [1, 2, 7, 4096] {
                    let mut writer = FramedWriter::new(&framing, true);
                    let mut out = Vec::new();
                    for record in read_with_buffer_size(&framing, input, capacity).unwrap() {
                        writer.write(&record, &mut out);
                    }
                    assert_eq!(out, input, "{framing:?} read by {capacity}");
                }
            }
        }
    }

    #[test]
    fn a_line_is_its_bytes_without_the_newline() {
        let lines = read_lines(b"a\n\nb\r\nc", 3).unwrap();
        let last = Record::new("c").with_header("line-end", "none");
        assert_eq!(lines, [Record::new("a"), Record::new(""), Record::new("b\r"), last]);
    }

    #[test]
    fn a_key_is_part_of_the_record() {
        let records = read_with_buffer_size(
            &RecordFraming::new(true, Some("=")),
            &encode_length_prefixed(&[b"k=v", b"v"]),
            5,
        )
        .unwrap();
        assert_eq!(records, [Record::new("v").with_key("k"), Record::new("v")]);
    }

    #[test]
    fn the_missing_newline_is_marked() {
        assert_ne!(read_lines(b"a\n", 9).unwrap(), read_lines(b"a", 9).unwrap());
    }

    #[test]
    fn oversized_line_is_reported_with_its_position() {
        let mut input = b"short\n".to_vec();
        input.resize(input.len() + INPUT_RECORD_BYTES_MAX, b'x');
        assert_eq!(read_lines(&input, 1 << 16).unwrap().len(), 2, "the longest that fits");
        input.push(b'x');
        let message = read_lines(&input, 1 << 16).unwrap_err().to_string();
        assert!(message.starts_with("line 2 of the input, which starts at byte 6, is longer"), "{message}");
    }

    #[test]
    fn oversized_record_is_rejected_before_it_is_read() {
        let mut input = encode_length_prefixed(&[b"short"]);
        input.extend_from_slice(&(INPUT_RECORD_BYTES_MAX as u32 + 1).to_be_bytes());
        let message =
            read_with_buffer_size(&RecordFraming::new(true, None), &input, 64).unwrap_err().to_string();
        assert!(message.starts_with("record 2 of the input, which starts at byte 9, is longer"), "{message}");
    }

    #[tokio::test]
    async fn skipped_records_do_not_shift_reported_positions() {
        let long = vec![b'x'; INPUT_RECORD_BYTES_MAX + 1];
        let key = [&long[..], b":v"].concat();
        let all: [&[u8]; 5] = [b"a", &long, &key, b"b", &long];
        for (is_binary, input) in
            [(false, [all.join(&b'\n'), vec![b'\n']].concat()), (true, encode_length_prefixed(&all))]
        {
            let policy = MalformedInputPolicy {
                partial_line: PartialLinePolicy::Reject,
                skips_oversized_records: true,
                print_warning: |_| {},
            };
            let input = BufReader::with_capacity(70_000, &input[..]);
            let mut reader =
                InputReader::new(input, RecordFraming::new(is_binary, Some(":"))).with_policy(policy);
            for expected in [Some("a"), Some("b"), None] {
                assert_eq!(reader.next().await.unwrap(), expected.map(Record::new));
            }
            let skipped = reader.skipped_records();
            assert_eq!(
                (
                    skipped.count(),
                    skipped.input_position_of_accepted(1),
                    skipped.input_position_of_accepted(2)
                ),
                (3, 1, 4)
            );
        }
    }

    #[test]
    fn truncated_record_is_reported_with_its_position() {
        let whole = encode_length_prefixed(&[b"one", b"two two"]);
        for cut in 1..11 {
            let input = &whole[..whole.len() - cut];
            let message =
                read_with_buffer_size(&RecordFraming::new(true, None), input, 3).unwrap_err().to_string();
            let has = match cut {
                1..=6 => format!("{} of 7", format_ungrouped_count(7 - cut as u64, "byte")),
                7 => "0 bytes of 7".to_owned(),
                _ => format!(
                    "{} of the 4 of its length prefix",
                    format_ungrouped_count(11 - cut as u64, "byte")
                ),
            };
            let expected = format!(
                "the input ends within record 2: it starts at byte 7 and has {has}. Nothing of it was sent"
            );
            assert_eq!(message, expected);
        }
    }

    #[test]
    fn largest_input_record_fits_into_a_batch() {
        let long = Record::new(vec![b'x'; INPUT_RECORD_BYTES_MAX]);
        let with_key =
            Record::new(vec![b'x'; INPUT_RECORD_BYTES_MAX - 500_000]).with_key(vec![b'k'; 500_000]);
        for record in [long, with_key] {
            let mut builder = sequor_client::protocol::batch::BatchBuilder::new();
            builder.push(&record.with_header("line-end", "none")).unwrap();
        }
    }
}
