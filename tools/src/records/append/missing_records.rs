//! `sequor append --missing`: finds the input records that a producer has not written, regardless of their position.
//!
//! ```text
//! the log     1  3  3
//! the input   1  2  3  3  3
//! written        2        3      equal records are matched by count
//! ```
//!
//! The log is the only source of truth, and it is read to its end after the producer has been opened. A rerun therefore
//! writes no duplicates, even after a crash.
//!
//! Trimmed records cannot be compared, only counted. To allow that, a record that is written out of input order gets
//! the header `late`, so a record without it follows all older records in the input. Suppose that N records were
//! trimmed. Then exactly N input records must be absent from the log before the first match without that header, and
//! they are taken to be the trimmed ones. Any other count means that this part of the input changed. One removed and
//! one added record cancel out undetected.

use std::collections::{HashMap, VecDeque};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::format_ungrouped_count,
};
use sequor_client::{
    Record,
    protocol::{ProducerInfo, UNNAMED_TOPIC, limits::COUNTED_TOPICS_MAX},
};
use tokio::io::AsyncBufRead;
use xxhash_rust::xxh3::Xxh3Default;

use crate::records::{
    framing::is_partial_line,
    input_reader::InputReader,
    producer_history::{ProducerRecordReader, to_original_record},
};

/// Maximum number of distinct records of a producer that are held in memory (about 1 GB).
const RECORDS_MAX: usize = 25_000_000;

/// Maximum number of input bytes that are searched for a record that the producer has already written.
const LOOKAHEAD_BYTES_MAX: u64 = 8 << 20;

/// The header that marks a record written out of order: in the input, it precedes records that were written earlier.
const LATE_HEADER: (&[u8], &[u8]) = (b"late", b"true");

/// A count of the producer's written records that have one particular key and value.
#[derive(Clone, Copy, Debug, Default)]
struct ContentCount {
    /// Number of these records that have not been matched with an input record.
    unmatched_count: u32,
    /// Whether any of these records has the header [`LATE_HEADER`].
    has_late_header: bool,
}

/// A multiset of the records that a producer has written. Each input record that matches removes one.
#[derive(Debug, Default)]
pub(super) struct WrittenRecords {
    counts_by_digest: HashMap<[u8; 16], ContentCount>,
    /// Number of records read from the log.
    read_count: u64,
    /// Number of those records that have not been matched with an input record.
    unmatched_count: u64,
    /// Whether any record is complete, as opposed to a line that may have been truncated.
    has_complete_record: bool,
    /// Missing records that were read ahead while checking that the input matches the producer's earlier records.
    buffered_missing_records: VecDeque<Record>,
}

impl WrittenRecords {
    /// Reads the producer's records that have not been read yet.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or if the producer has too many records.
    pub(super) async fn read_new_records(
        &mut self,
        history: &mut ProducerRecordReader<'_>,
        producer_info: &ProducerInfo,
    ) -> Result<(), CliError> {
        while let Some(written) = history.next(producer_info).await? {
            if self.counts_by_digest.len() >= RECORDS_MAX {
                return Err(CliExitCode::Error.with_message(format!(
                    "nothing was written: the producer has too many records for --missing, which compares up to \
                     {RECORDS_MAX} records"
                )));
            }
            if !history.is_in_other_topic(&written) {
                self.add(&to_original_record(written));
            }
        }
        Ok(())
    }

    fn add(&mut self, record: &Record) {
        let entry = self.counts_by_digest.entry(record_content_digest(record)).or_default();
        entry.unmatched_count += 1;
        self.has_complete_record |= !is_partial_line(record);
        entry.has_late_header |= record.headers.iter().any(|header| header.name == LATE_HEADER.0);
        self.read_count += 1;
        self.unmatched_count += 1;
    }

    /// Returns the number of records read from the log.
    pub(super) fn read_count(&self) -> u64 {
        self.read_count
    }

    /// Returns how many of the producer's records in the input's topic have been removed.
    ///
    /// # Errors
    /// Fails if the brokers have not counted the producer's records in that topic.
    pub(super) fn trimmed_count(
        &self,
        producer: &ProducerInfo,
        topic: Option<&str>,
    ) -> Result<u64, CliError> {
        let committed = producer.record_counts.get(topic.unwrap_or(UNNAMED_TOPIC)).ok_or_else(|| {
            CliExitCode::Precondition.with_message(format!(
                "nothing was written: --missing supports only the first {COUNTED_TOPICS_MAX} topics of producer {:?}. \
                 Remove all records that were written from the input, and append the rest with a new producer",
                producer.name
            ))
        })?;
        Ok(committed.saturating_sub(self.read_count))
    }

    /// Reads ahead in the input until it finds a record that the producer has written.
    ///
    /// # Errors
    /// Fails if no input record matches a written record. That indicates a different input or a different framing, and
    /// the whole input would be written again.
    pub(super) async fn verify_input_overlaps_log<R: AsyncBufRead + Unpin>(
        &mut self,
        input: &mut InputReader<R>,
        producer: &str,
    ) -> Result<(), CliError> {
        if !self.has_complete_record {
            return Ok(());
        }

        while input.bytes_read() < LOOKAHEAD_BYTES_MAX
            && let Some(input_record) = input.next().await?
        {
            let Some(record) = self.keep_if_unwritten(input_record) else { return Ok(()) };
            self.buffered_missing_records.push_back(record);
        }

        Err(CliExitCode::Precondition.with_message(format!(
            "nothing was written: producer {producer:?} has written none of the first {} of this input. Check that \
             it is the same input, with the same line endings and the same flags. If all of it is new, use --continue",
            format_ungrouped_count(self.buffered_missing_records.len() as u64, input.record_noun())
        )))
    }

    /// Returns the next input record that the producer has not written. Cancel safe.
    ///
    /// # Errors
    /// Fails if [`InputReader::next`] fails.
    pub(super) async fn next_unwritten_record<R: AsyncBufRead + Unpin>(
        &mut self,
        input: &mut InputReader<R>,
    ) -> Result<Option<Record>, CliError> {
        if let Some(record) = self.buffered_missing_records.pop_front() {
            return Ok(Some(record));
        }
        while let Some(input_record) = input.next().await? {
            if let Some(record) = self.keep_if_unwritten(input_record) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Returns the record to append for this input record, or `None` if the producer has already written it.
    fn keep_if_unwritten(&mut self, input_record: Record) -> Option<Record> {
        match self.consume_matching_record(&input_record) {
            Some(_) => None,
            None if self.unmatched_count > 0 => Some(input_record.with_header(LATE_HEADER.0, LATE_HEADER.1)),
            None => Some(input_record),
        }
    }

    /// Matches this input record with one unmatched written record, if there is one.
    fn consume_matching_record(&mut self, input_record: &Record) -> Option<ContentCount> {
        let entry = self
            .counts_by_digest
            .get_mut(&record_content_digest(input_record))
            .filter(|entry| entry.unmatched_count > 0)?;
        entry.unmatched_count -= 1;
        self.unmatched_count -= 1;
        Some(*entry)
    }

    /// Returns the number of written records that no input record has matched.
    pub(super) fn unmatched_count(&self) -> u64 {
        self.unmatched_count
    }

    /// Skips the input records that correspond to the `trimmed` oldest records of the producer, by counting them.
    ///
    /// # Errors
    /// Fails if the count shows that the input has changed among those records.
    pub(super) async fn skip_trimmed_input_records<R: AsyncBufRead + Unpin>(
        &mut self,
        input: &mut InputReader<R>,
        trimmed: u64,
        producer: &str,
    ) -> Result<(), CliError> {
        let mut left = trimmed;
        loop {
            let found = input.next().await?.map(|input_record| self.consume_matching_record(&input_record));
            match (found, left) {
                (None | Some(Some(ContentCount { has_late_header: false, .. })), 0) => return Ok(()),
                (Some(Some(_)), _) => {}
                (Some(None), 1..) => left -= 1,
                _ => break,
            }
        }

        Err(CliExitCode::Precondition.with_message(format!(
            "nothing was written: the log no longer holds the first {} of producer {producer:?}, and the input \
             has changed in or right after those records. {}",
            format_ungrouped_count(trimmed, "record"),
            trimmed_input_hint(input.record_noun())
        )))
    }
}

/// Returns the advice for a user whose input cannot be compared, because the records were trimmed.
pub(super) fn trimmed_input_hint(word: &str) -> String {
    format!(
        "It is no longer possible to tell which {word}s are missing. Remove all {word}s that were written from the \
         input, and append the rest with a new producer"
    )
}

/// Hashes the key and the value. A line has the same hash with and without its newline.
fn record_content_digest(record: &Record) -> [u8; 16] {
    let mut hasher = Xxh3Default::new();
    for part in [&record.key, &record.value] {
        hasher.update(&part.as_ref().map_or(u64::MAX, |bytes| bytes.len() as u64).to_le_bytes());
        hasher.update(part.as_deref().unwrap_or_default());
    }
    hasher.digest128().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::batch::BatchBuilder;

    use super::*;
    use crate::records::{
        framing::{RecordFraming, mark_partial_line},
        input_reader::INPUT_RECORD_BYTES_MAX,
    };

    /// Returns the lines of `input` that would be appended, if the log holds `in_log` after `trimmed` trimmed records.
    /// A star marks a late record.
    async fn input_lines_to_append(trimmed: u64, in_log: &str, input: &str) -> Option<String> {
        let mut written = WrittenRecords::default();
        for value in in_log.split_whitespace() {
            let record = Record::new(value.trim_end_matches('*').to_owned());
            written.add(&if value.ends_with('*') {
                record.with_header(LATE_HEADER.0, LATE_HEADER.1)
            } else {
                record
            });
        }

        let input = input.replace(' ', "\n") + "\n";
        let mut input = InputReader::new(input.as_bytes(), RecordFraming::plain_lines());
        let mut missing = Vec::new();
        if trimmed > 0 {
            written.skip_trimmed_input_records(&mut input, trimmed, "p").await.ok()?;
        }

        while let Some(input_record) = input.next().await.unwrap() {
            if let Some(record) = written.keep_if_unwritten(input_record) {
                let star = if record.headers.is_empty() { "" } else { "*" };
                missing.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap() + star);
            }
        }
        Some(missing.join(" "))
    }

    #[test]
    fn largest_input_record_fits_a_batch_with_both_headers() {
        let longest = Record::new(vec![b'x'; INPUT_RECORD_BYTES_MAX - 500_000]).with_key(vec![b'k'; 500_000]);
        BatchBuilder::new()
            .push(&mark_partial_line(longest).with_header(LATE_HEADER.0, LATE_HEADER.1))
            .unwrap();
    }

    #[tokio::test]
    async fn equal_lines_are_counted() {
        assert_eq!(input_lines_to_append(0, "1 3 3", "1 2 3 3 3").await.unwrap(), "2* 3");
    }

    #[tokio::test]
    async fn trimmed_lines_are_not_written_again() {
        assert_eq!(input_lines_to_append(2, "3 5", "1 2 3 4 5 6").await.unwrap(), "4* 6");
        assert_eq!(
            input_lines_to_append(3, "5 2*", "1 2 3 4 5 6").await.unwrap(),
            "6",
            "2 came late, and is still there"
        );
        assert_eq!(
            input_lines_to_append(2, "4 5", "1 2 3 4 5 6").await,
            None,
            "one of the first three is missing"
        );
        assert_eq!(
            input_lines_to_append(2, "5 2*", "0 1 2 3 5").await,
            None,
            "0 is missing, and 3 is trimmed"
        );
        assert_eq!(
            input_lines_to_append(3, "3 4", "1 2 3 4 5 6").await,
            None,
            "a trimmed one is not in the input"
        );
    }
}
