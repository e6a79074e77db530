//! Checks with the producer's last batches that the input is the same as before.
//!
//! The sequence of a piece is its number in the input. So a second run with another file would silently continue in the
//! middle of that file. The brokers remember the digests of a producer's newest batches. This module puts the same
//! pieces of the input into batches of the same size, and compares the digests. If one differs, it reads the log and
//! names the first piece that differs.

use std::collections::VecDeque;

use bytes::Bytes;

use sequor_client::protocol::{
    Epoch, ProducerId, Remembered, Sequence,
    batch::{Batch, BatchBuilder, Record},
    limits::BATCH_BYTES_MAX,
};

use crate::records::form::{is_marked_unended, marked_unended};

/// Compares pieces with what a producer wrote.
///
/// Invariants: `batches` ascend and do not overlap; `pieces` holds the pieces from the first number of the first batch
/// up to, not including, `next`.
#[derive(Debug)]
pub(crate) struct InputCheck {
    batches: VecDeque<Remembered>,
    pieces: Vec<Record>,
    /// The number of the piece that [`take`](Self::take) wants next.
    next: u64,
}

/// A batch whose content is not what the input has in its place.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Suspect {
    /// What was written.
    pub(crate) batch: Remembered,
    /// The pieces of the input in its place.
    pub(crate) pieces: Vec<Record>,
}

impl InputCheck {
    /// An input check of what `batches` say, as far as pieces from number `from` on can be compared with it.
    pub(crate) fn new(batches: &[Remembered], from: u64) -> Self {
        let batches = batches.iter().filter(|batch| batch.first.0 >= from).copied().collect();
        Self { batches, pieces: Vec::new(), next: from }
    }

    /// Compares the next piece, which may complete a batch.
    ///
    /// # Errors
    /// If the batch that it completes is another one. The check is of no more use then.
    pub(crate) fn take(&mut self, piece: Record) -> Result<(), Suspect> {
        let number = self.next;
        self.next += 1;
        let Some(batch) = self.batches.front().copied() else { return Ok(()) };
        if number < batch.first.0 {
            return Ok(());
        }
        self.pieces.push(piece);
        if self.pieces.len() < batch.count as usize {
            return Ok(());
        }
        let pieces = std::mem::take(&mut self.pieces);
        self.batches.pop_front();
        let is_written = |pieces: &[Record]| digest(pieces) == Some(batch.digest);
        // A line that lacked its newline was the last one of its batch. It may have got one since, or lost it.
        let with_other_end = || {
            let mut pieces = pieces.clone();
            let last = pieces.pop().map(|last| match is_marked_unended(&last) {
                true => Record { headers: Vec::new(), ..last },
                false => marked_unended(last),
            });
            pieces.extend(last);
            pieces
        };
        if is_written(&pieces) || is_written(&with_other_end()) {
            Ok(())
        } else {
            Err(Suspect { batch, pieces })
        }
    }
}

impl Suspect {
    /// The number of the first piece that is not what `written` says; `written` are the records of the batch.
    pub(crate) fn first_difference(&self, written: &[Record]) -> u64 {
        let equal =
            self.pieces.iter().zip(written).take_while(|(piece, record)| is_same(piece, record)).count();
        self.batch.first.0 + equal as u64
    }
}

/// Whether a piece has become this record. A line is the same with its newline and without.
pub(crate) fn is_same(piece: &Record, written: &Record) -> bool {
    let has_own_headers = written.headers.len() > usize::from(is_marked_unended(written));
    (&piece.key, &piece.value) == (&written.key, &written.value) && !has_own_headers
}

/// The digest of a batch of these pieces; none if they do not fit one.
fn digest(pieces: &[Record]) -> Option<[u8; 16]> {
    let mut builder = BatchBuilder::with_limits(pieces.len(), BATCH_BYTES_MAX);
    pieces.iter().try_for_each(|piece| builder.push(piece)).ok()?;
    let bytes: Bytes = builder.seal(ProducerId(0), Epoch(0), Sequence(0));
    Batch::trusted(bytes).ok().map(|batch| batch.digest())
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{Epoch, Offset};

    use super::*;

    fn input(words: &[&str]) -> Vec<Record> {
        words.iter().map(|word| Record::new(word.to_string())).collect()
    }

    /// The batch of these lines, whose first one has this number.
    fn remembered(first: u64, lines: &[Record]) -> Remembered {
        Remembered {
            first: Sequence(first),
            count: u32::try_from(lines.len()).unwrap(),
            offset: Offset(1000 + first),
            epoch: Epoch(1),
            digest: digest(lines).unwrap(),
        }
    }

    /// The lines as the log has them.
    fn written(lines: &[Record]) -> Vec<Record> {
        lines.iter().map(|line| line.clone().with_timestamp(77)).collect()
    }

    /// Gives `lines` to an input check of `batches`; the first batch it objects to, if any.
    fn compare(batches: &[Remembered], from: u64, lines: &[Record]) -> Option<Suspect> {
        let mut input_check = InputCheck::new(batches, from);
        lines[from as usize..].iter().find_map(|line| input_check.take(line.clone()).err())
    }

    #[test]
    fn the_same_input_passes_from_any_point() {
        let lines = input(&["a", "b", "c", "d", "e", "f"]);
        let batches = [remembered(1, &lines[1..3]), remembered(3, &lines[3..6])];
        for from in [0, 1, 2, 3, 5] {
            assert_eq!(compare(&batches, from, &lines), None, "from {from}");
        }
    }

    #[test]
    fn the_first_line_that_differs_is_found() {
        let was = input(&["a", "b", "c", "d", "e", "f"]);
        let batches = [remembered(1, &was[1..3]), remembered(3, &was[3..6])];
        let is = input(&["x", "b", "c", "d", "E", "F"]);
        let suspect = compare(&batches, 0, &is).expect("line 4 differs");
        assert_eq!(suspect.batch, batches[1], "line 0 is older than what is remembered");
        assert_eq!(suspect.first_difference(&written(&was[3..6])), 4);
    }

    #[test]
    fn a_newline_that_was_added_later_is_no_difference() {
        let mut was = input(&["a", "b"]);
        was[1] = was[1].clone().with_header("line-end", "none");
        assert_eq!(compare(&[remembered(0, &was)], 0, &input(&["a", "b"])), None);
        let is = input(&["a", "bc"]);
        let suspect = compare(&[remembered(0, &was)], 0, &is).expect("the last line has grown");
        assert_eq!(suspect.first_difference(&written(&was)), 1);
    }

    #[test]
    fn lines_that_fit_no_batch_together_are_a_difference() {
        let was = input(&["a", "b"]);
        let long = "x".repeat(BATCH_BYTES_MAX / 2);
        let suspect = compare(&[remembered(0, &was)], 0, &input(&[&long, &long]));
        assert_eq!(suspect.expect("both differ").first_difference(&written(&was)), 0);
    }

    #[test]
    fn a_key_is_compared_too() {
        let was = input(&["a", "b"]);
        let mut is = was.clone();
        is[1].key = Some(Bytes::new());
        let suspect = compare(&[remembered(0, &was)], 0, &is).expect("an empty key is not none");
        assert_eq!(suspect.first_difference(&written(&was)), 1);
    }
}
