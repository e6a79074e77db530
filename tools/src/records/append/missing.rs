//! `sequor append --missing`: tells the pieces that a producer lacks from those that it has, wherever they stand.
//!
//! ```text
//! the log     1  3  3
//! the input   1  2  3  3  3
//! written        2        3      equal pieces are counted
//! ```
//!
//! The log alone says what is there, and it is read to its end after the producer was opened. So a second run, or one
//! after a kill, writes nothing twice.
//!
//! Trimmed records cannot be compared, only counted. For that, a record that is written out of its order gets the
//! header `late`. Of any other record it is known that all older ones stand before it in the input. So if N records are
//! trimmed, and exactly N pieces before such a record are not in the log, these are the trimmed ones. If there are more
//! or fewer, the input has changed among them, and nobody can tell where. One piece less and one more cancel out.

use std::collections::{HashMap, VecDeque};

use tokio::io::AsyncBufRead;
use xxhash_rust::xxh3::Xxh3Default;

use sequor_client::{Record, protocol::Producer};

use sequor_cli_common::{exit::{Exit, Failure}, terminal::words::plain_count};
use crate::records::{form::is_marked_unended, past::Past, pieces::Pieces};

/// How many different records of a producer are kept in mind, in about 1 GB. Count.
const RECORDS_MAX: usize = 25_000_000;

/// What an input may have before its first piece that the producer has written. Bytes.
const AHEAD_BYTES_MAX: u64 = 8 << 20;

/// The header of a record that stands before older ones in the input.
const LATE: (&[u8], &[u8]) = (b"late", b"true");

/// The records with one content.
#[derive(Clone, Copy, Debug, Default)]
struct Equal {
    /// How many of them no piece has stood for.
    left: u32,
    /// Whether one of them has the header [`LATE`].
    is_late: bool,
}

/// The records of a producer that no piece of the input has stood for yet.
#[derive(Debug, Default)]
pub(super) struct Written {
    contents: HashMap<[u8; 16], Equal>,
    /// The sequence of the oldest record that the log holds.
    oldest: Option<u64>,
    /// How many records were read.
    read: u64,
    /// How many of them no piece has stood for.
    left: u64,
    /// Whether one of them is a whole piece, and not a line that may have been cut.
    has_whole: bool,
    /// The records to write that were read before it was known whether this is the producer's input.
    ahead: VecDeque<Record>,
}

impl Written {
    /// Reads the records that were not read yet.
    ///
    /// # Errors
    /// If the log cannot be read, or the producer has too many records.
    pub(super) async fn read(&mut self, past: &mut Past<'_>, known: &Producer) -> Result<(), Failure> {
        while let Some(written) = past.next(known.id).await? {
            if self.contents.len() >= RECORDS_MAX {
                return Err(Exit::Error.because(format!(
                    "nothing was written: --missing compares up to {RECORDS_MAX} records, and the producer has more"
                )));
            }
            self.oldest.get_or_insert(written.sequence.0);
            self.add(&written.record);
        }
        Ok(())
    }

    fn add(&mut self, record: &Record) {
        let equal = self.contents.entry(digest(record)).or_default();
        equal.left += 1;
        self.has_whole |= !is_marked_unended(record);
        equal.is_late |= record.headers.iter().any(|header| header.name == LATE.0);
        (self.read, self.left) = (self.read + 1, self.left + 1);
    }

    /// How many records were read.
    pub(super) fn count(&self) -> u64 {
        self.read
    }

    /// How many records of the producer the log no longer holds.
    pub(super) fn trimmed(&self, known: &Producer) -> u64 {
        let oldest = self.oldest.unwrap_or(known.next.0);
        let given_up = known.sealed.iter().map(|(first, end)| end.0.min(oldest).saturating_sub(first.0));
        oldest - given_up.sum::<u64>()
    }

    /// Reads the input up to its first piece that the producer has written.
    ///
    /// # Errors
    /// If it has none. It is another input then, or the same in another form, and all of it would be written again.
    pub(super) async fn recognise<R: AsyncBufRead + Unpin>(
        &mut self,
        pieces: &mut Pieces<R>,
        producer: &str,
    ) -> Result<(), Failure> {
        if !self.has_whole {
            return Ok(());
        }
        while pieces.bytes() < AHEAD_BYTES_MAX
            && let Some(piece) = pieces.next().await?
        {
            let Some(record) = self.unless_there(piece) else { return Ok(()) };
            self.ahead.push_back(record);
        }
        Err(Exit::Precondition.because(format!(
            "nothing was written: producer {producer:?} has written none of the first {} of this input. Look whether it is \
             the same input, with the same ends of lines and the same flags. If all of it is new, use --continue",
            plain_count(self.ahead.len() as u64, pieces.word())
        )))
    }

    /// The next record to write. Cancel safe.
    ///
    /// # Errors
    /// As [`Pieces::next`].
    pub(super) async fn next_missing<R: AsyncBufRead + Unpin>(
        &mut self,
        pieces: &mut Pieces<R>,
    ) -> Result<Option<Record>, Failure> {
        if let Some(record) = self.ahead.pop_front() {
            return Ok(Some(record));
        }
        while let Some(piece) = pieces.next().await? {
            if let Some(record) = self.unless_there(piece) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// The record to write for this piece. None if the producer has it.
    fn unless_there(&mut self, piece: Record) -> Option<Record> {
        match self.take(&piece) {
            Some(_) => None,
            None if self.left > 0 => Some(piece.with_header(LATE.0, LATE.1)),
            None => Some(piece),
        }
    }

    /// Lets this piece stand for one record, if one is left.
    fn take(&mut self, piece: &Record) -> Option<Equal> {
        let equal = self.contents.get_mut(&digest(piece)).filter(|equal| equal.left > 0)?;
        equal.left -= 1;
        self.left -= 1;
        Some(*equal)
    }

    /// How many records no piece has stood for.
    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// Skips the pieces that stand for so many trimmed records. See the file's header.
    ///
    /// # Errors
    /// If the input has changed among them.
    pub(super) async fn skip_trimmed<R: AsyncBufRead + Unpin>(
        &mut self,
        pieces: &mut Pieces<R>,
        trimmed: u64,
        producer: &str,
    ) -> Result<(), Failure> {
        let mut left = trimmed;
        loop {
            let found = pieces.next().await?.map(|piece| self.take(&piece));
            match (found, left) {
                (None | Some(Some(Equal { is_late: false, .. })), 0) => return Ok(()),
                (Some(Some(_)), _) => {}
                (Some(None), 1..) => left -= 1,
                _ => break,
            }
        }
        Err(Exit::Precondition.because(format!(
            "nothing was written: the log no longer holds the first {} of producer {producer:?}, and the input has \
             changed among them or right after them. {}",
            plain_count(trimmed, "record"),
            beyond_comparing(pieces.word())
        )))
    }
}

/// What a user can do if the log no longer holds what the input would be compared with.
pub(super) fn beyond_comparing(word: &str) -> String {
    format!(
        "Nobody can tell any more which {word}s are missing. Leave out all {word}s that are written, and give only the \
         others to a new producer"
    )
}

/// Of the key and the value. A line is the same with its line feed and without.
fn digest(record: &Record) -> [u8; 16] {
    let mut hasher = Xxh3Default::new();
    for part in [&record.key, &record.value] {
        hasher.update(&part.as_ref().map_or(u64::MAX, |bytes| bytes.len() as u64).to_le_bytes());
        hasher.update(part.as_deref().unwrap_or_default());
    }
    hasher.digest128().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{batch::BatchBuilder, limits::KEY_BYTES_MAX};

    use super::*;
    use crate::records::{
        form::{Form, marked_unended},
        pieces::PIECE_BYTES_MAX,
    };

    /// What is written of this input, if the log holds these records and has lost so many before them. A star marks
    /// late ones.
    async fn missing(trimmed: u64, held: &str, input: &str) -> Option<String> {
        let mut written = Written::default();
        for value in held.split_whitespace() {
            let record = Record::new(value.trim_end_matches('*').to_owned());
            written.add(&if value.ends_with('*') { record.with_header(LATE.0, LATE.1) } else { record });
        }
        let input = input.replace(' ', "\n") + "\n";
        let (mut pieces, mut missing) = (Pieces::new(input.as_bytes(), Form::lines()), Vec::new());
        if trimmed > 0 {
            written.skip_trimmed(&mut pieces, trimmed, "p").await.ok()?;
        }
        while let Some(piece) = pieces.next().await.unwrap() {
            if let Some(record) = written.unless_there(piece) {
                let star = if record.headers.is_empty() { "" } else { "*" };
                missing.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap() + star);
            }
        }
        Some(missing.join(" "))
    }

    #[test]
    fn the_longest_piece_fits_a_batch_with_both_headers() {
        let longest =
            Record::new(vec![b'x'; PIECE_BYTES_MAX - KEY_BYTES_MAX]).with_key(vec![b'k'; KEY_BYTES_MAX]);
        BatchBuilder::new().push(&marked_unended(longest).with_header(LATE.0, LATE.1)).unwrap();
    }

    #[tokio::test]
    async fn equal_lines_are_counted() {
        assert_eq!(missing(0, "1 3 3", "1 2 3 3 3").await.unwrap(), "2* 3");
    }

    #[tokio::test]
    async fn trimmed_lines_are_not_written_again() {
        assert_eq!(missing(2, "3 5", "1 2 3 4 5 6").await.unwrap(), "4* 6");
        assert_eq!(missing(3, "5 2*", "1 2 3 4 5 6").await.unwrap(), "6", "2 came late, and is still there");
        assert_eq!(missing(2, "4 5", "1 2 3 4 5 6").await, None, "one of the first three is missing");
        assert_eq!(missing(2, "5 2*", "0 1 2 3 5").await, None, "0 is missing, and 3 is trimmed");
        assert_eq!(missing(3, "3 4", "1 2 3 4 5 6").await, None, "a trimmed one is not in the input");
    }
}
