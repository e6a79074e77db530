//! The pieces of an input: each becomes one record.
//!
//! ```text
//! input          "a\n"  "\n"  "b\r\n"  "c"
//! sequence         0      1      2      3        the number of the piece, counted from 0
//! value           "a"    ""    "b\r"   "c"       the line without its newline
//! header                             line-end: none
//! ```
//!
//! The end of a pipe is not the end of the data: its writer may have died within a line. So a caller can refuse a last
//! line without a newline ([`Rules`]). If it is taken, a header marks it, so that `tail -o raw` gives back the input
//! byte for byte.
//!
//! In binary, a piece is a length and as many bytes ([`Form`]). Where the input ends within one, there is no telling
//! what the rest would have been: that is an error, and nothing of it becomes a record.

use std::{
    cell::RefCell,
    fs::{self, File},
    io,
    os::{fd::AsFd as _, unix::fs::FileTypeExt as _},
    path::Path,
    rc::Rc,
    time::SystemTime,
};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};

use sequor_client::protocol::{
    batch::{HEADER_BYTES, Record},
    limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX},
};

use super::form::{Form, LENGTH_BYTES, marked_unended};
use sequor_cli_common::{exit::{Context as _, Exit, Failure}, terminal::words::plain_count};

/// Room in a batch for what surrounds its only record: the batch's header, the record's lengths and its mark. Bytes.
const ENVELOPE_BYTES: usize = HEADER_BYTES + 64;
/// Longest piece, its key and the separator included. Bytes.
pub(crate) const PIECE_BYTES_MAX: usize = BATCH_BYTES_MAX - ENVELOPE_BYTES;

/// Whether this file, or else stdin, is written by a program that may die half way.
pub(crate) fn is_pipe(file: Option<&Path>) -> bool {
    let of_stdin = || File::from(io::stdin().as_fd().try_clone_to_owned()?).metadata();
    let found = file.map_or_else(of_stdin, fs::metadata);
    found.is_ok_and(|found| found.file_type().is_fifo() || found.file_type().is_socket())
}

/// Milliseconds since 1970, for the records of pieces that are read now; 0 on a machine whose clock stands before.
/// Where there is a client, its clock counts: `Client::wall_clock_ms`.
pub(crate) fn wall_clock_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

fn cut(length: Option<usize>, found: usize) -> String {
    match length {
        None => {
            format!("has {} of the {LENGTH_BYTES} that say its length", plain_count(found as u64, "byte"))
        }
        Some(length) => format!("has {} of {length}", plain_count((found - LENGTH_BYTES) as u64, "byte")),
    }
}

/// What becomes of a last line without a newline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unended {
    /// It is a piece.
    Taken,
    /// It is a piece, and the user is told.
    Told,
    /// The same if it is the only line. After lines with a newline it is an error.
    ToldIfAlone,
    /// It is an error.
    Refused,
}

/// What becomes of pieces that are not as they should be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(crate) unended: Unended,
    /// Whether a piece that fits no batch is left out, and the user is told. Else it is an error.
    pub(crate) skips_too_long: bool,
    /// Tells the user.
    pub(crate) tell: fn(&str),
}

/// For each piece that was left out: how many pieces were taken before it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Skipped(Rc<RefCell<Vec<u64>>>);

impl Skipped {
    pub(crate) fn count(&self) -> u64 {
        self.0.borrow().len() as u64
    }

    /// Where the last of so many taken pieces stands in the input, counted from 1.
    pub(crate) fn place(&self, taken: u64) -> u64 {
        taken + self.0.borrow().partition_point(|before| *before < taken) as u64
    }
}

/// The pieces of an input as records, one after the other.
#[derive(Debug)]
pub(crate) struct Pieces<R> {
    input: R,
    form: Form,
    number: u64,
    bytes: u64,
    /// What is read of the current piece.
    partial: BytesMut,
    rules: Rules,
    skipped: Skipped,
    /// What is left of a piece that is left out; of a line, it is not known. Bytes.
    skipping: Option<usize>,
}

impl<R: AsyncBufRead + Unpin> Pieces<R> {
    pub(crate) fn new(input: R, form: Form) -> Self {
        let rules = Rules { unended: Unended::Taken, skips_too_long: false, tell: |_| {} };
        let (partial, skipped) = Default::default();
        Self { input, form, number: 0, bytes: 0, partial, rules, skipped, skipping: None }
    }

    /// The same with other rules than these: a last line is taken, and a piece that is too long is an error.
    pub(crate) fn by(self, rules: Rules) -> Self {
        Self { rules, ..self }
    }

    /// The pieces that were left out, now and later.
    pub(crate) fn skipped(&self) -> Skipped {
        self.skipped.clone()
    }

    /// Number of the piece that comes next, counted from 0.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// What a piece is called.
    pub(crate) fn word(&self) -> &'static str {
        self.form.word()
    }

    /// What was read so far. Bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The next piece, without a timestamp; none at the end. Nothing is lost when the future is dropped half way.
    ///
    /// # Errors
    /// If the input fails or ends within a piece, or a piece does not fit a batch.
    pub(crate) async fn next(&mut self) -> Result<Option<Record>, Failure> {
        loop {
            self.skip_the_rest().await?;
            let found = match self.form.length_prefixed {
                true => self.next_record().await?,
                false => self.next_line().await?,
            };
            match found {
                Found::Piece(piece) => return Ok(Some(piece)),
                Found::End => return Ok(None),
                Found::TooLong(why) if self.rules.skips_too_long => {
                    (self.rules.tell)(&format!("{why}: it is left out"));
                    self.skipped.0.borrow_mut().push(self.number);
                    self.partial.clear();
                }
                Found::TooLong(why) => {
                    let text =
                        format!("{why}. With --skip-too-long, `sequor append` leaves it out and goes on");
                    return Err(Exit::Error.because(text));
                }
            }
        }
    }

    /// Where the piece that comes next stands in the input, counted from 1.
    fn place(&self) -> u64 {
        self.number + self.skipped.count() + 1
    }

    /// Reads to the end of a piece that is left out, if there is one.
    async fn skip_the_rest(&mut self) -> Result<(), Failure> {
        while let Some(left) = self.skipping {
            let (word, place) = (self.word(), self.place() - 1);
            let read = self.input.fill_buf().await;
            let read = read.context(|| format!("cannot read {word} {place} of the input"))?;
            if read.is_empty() {
                self.skipping = None;
                if self.form.length_prefixed || !matches!(self.rules.unended, Unended::Taken | Unended::Told)
                {
                    return Err(Exit::Error.because(format!("the input ends within {word} {place}")));
                }
                break;
            }
            let end = match self.form.length_prefixed {
                true => Some(left).filter(|left| *left <= read.len()),
                false => read.iter().position(|byte| *byte == b'\n').map(|newline| newline + 1),
            };
            let taken = end.unwrap_or(read.len());
            self.input.consume(taken);
            self.bytes += taken as u64;
            self.skipping = end.is_none().then(|| left.saturating_sub(taken));
        }
        Ok(())
    }

    async fn next_line(&mut self) -> Result<Found, Failure> {
        let (word, place) = (self.word(), self.place());
        loop {
            let read = self.input.fill_buf().await;
            let read = read.context(|| format!("cannot read {word} {place} of the input"))?;
            let newline = read.iter().position(|byte| *byte == b'\n');
            let taken = newline.unwrap_or(read.len());
            if self.partial.len() + taken > PIECE_BYTES_MAX {
                self.skipping = Some(usize::MAX);
                return Ok(too_long(word, place, self.bytes - self.partial.len() as u64));
            }
            let exhausted = read.is_empty();
            self.partial.extend_from_slice(&read[..taken]);
            let consumed = taken + usize::from(newline.is_some());
            self.input.consume(consumed);
            self.bytes += consumed as u64;
            if newline.is_some() {
                return Ok(self.piece(true));
            }
            if exhausted {
                return if self.partial.is_empty() { Ok(Found::End) } else { self.unended() };
            }
        }
    }

    /// The input has ended within a line.
    fn unended(&mut self) -> Result<Found, Failure> {
        let (place, size) = (self.place(), plain_count(self.partial.len() as u64, "byte"));
        match self.rules.unended {
            Unended::Taken => {}
            Unended::Told | Unended::ToldIfAlone if place == 1 || self.rules.unended == Unended::Told => {
                (self.rules.tell)(&format!(
                    "line {place} has no line feed: it counts as a whole line, of {size}"
                ));
            }
            _ => {
                return Err(Exit::Error.because(format!(
                    "the input ends within line {place}: it has {size} and no line feed, so its writer may have died. \
                     Nothing of it was sent. If the line is whole, `--unended take` takes it"
                )));
            }
        }
        Ok(self.piece(false))
    }

    async fn next_record(&mut self) -> Result<Found, Failure> {
        let (word, place) = (self.word(), self.place());
        loop {
            let (found, offset) = (self.partial.len(), self.bytes - self.partial.len() as u64);
            let length = self.partial.first_chunk().map(|length| u32::from_be_bytes(*length) as usize);
            if length.is_some_and(|length| length > PIECE_BYTES_MAX) {
                self.skipping = length;
                return Ok(too_long(word, place, offset));
            }
            let missing = LENGTH_BYTES + length.unwrap_or(0) - found;
            if length.is_some() && missing == 0 {
                let _length = self.partial.split_to(LENGTH_BYTES);
                return Ok(self.piece(true));
            }
            let read = self.input.fill_buf().await;
            let read = read.context(|| format!("cannot read {word} {place} of the input"))?;
            if read.is_empty() {
                return match found {
                    0 => Ok(Found::End),
                    _ => Err(Exit::Error.because(format!(
                        "the input ends within record {place}: it begins at byte {offset} and {}. Nothing of it \
                         was sent",
                        cut(length, found)
                    ))),
                };
            }
            let taken = missing.min(read.len());
            self.partial.extend_from_slice(&read[..taken]);
            self.input.consume(taken);
            self.bytes += taken as u64;
        }
    }

    /// The piece that was read.
    fn piece(&mut self, ended: bool) -> Found {
        let (key, value) = self.form.split(self.partial.split().freeze());
        let found = key.as_ref().map_or(0, Bytes::len);
        if found > KEY_BYTES_MAX {
            let (word, place) = (self.word(), self.place());
            return Found::TooLong(format!(
                "the key of {word} {place} of the input has {found} bytes, and may have {KEY_BYTES_MAX}"
            ));
        }
        self.number += 1;
        let record = Record { key, ..Record::new(value) };
        Found::Piece(if ended { record } else { marked_unended(record) })
    }
}

/// What comes next in an input.
enum Found {
    Piece(Record),
    /// A piece that fits no batch, and why.
    TooLong(String),
    End,
}

fn too_long(word: &str, place: u64, offset: u64) -> Found {
    Found::TooLong(format!(
        "{word} {place} of the input, which begins at byte {offset}, is longer than {PIECE_BYTES_MAX} bytes, the \
         most that fits one batch"
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::super::form::Writer;
    use super::*;

    /// Reads with a buffer of `capacity` bytes, so that pieces cross its edges.
    fn read(form: &Form, input: &[u8], capacity: usize) -> Result<Vec<Record>, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut pieces = Pieces::new(BufReader::with_capacity(capacity, input), form.clone());
            let mut all = Vec::new();
            while let Some(piece) = pieces.next().await? {
                all.push(piece);
                assert_eq!(pieces.number(), all.len() as u64);
            }
            assert_eq!(pieces.bytes(), input.len() as u64);
            Ok(all)
        })
    }

    fn lines(input: &[u8], capacity: usize) -> Result<Vec<Record>, Failure> {
        read(&Form::lines(), input, capacity)
    }

    /// Length-prefixed.
    fn framed(records: &[&[u8]]) -> Vec<u8> {
        records
            .iter()
            .flat_map(|record| [&(record.len() as u32).to_be_bytes()[..], record].concat())
            .collect()
    }

    #[test]
    fn every_input_comes_back_byte_for_byte() {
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
        let binary = framed(&[b"", b"a\nb", b"\0\xff:", b":", b"k:v:w\n", b"none", &[7; 5000]]);
        let separators = [None, Some(":"), Some(r"\0"), Some("\u{fffd}")];
        for separator in separators {
            for (input, length_prefixed) in
                inputs.iter().map(|input| (*input, false)).chain([(&binary[..], true), (b"", true)])
            {
                let form = Form::new(length_prefixed, separator);
                for capacity in [1, 2, 7, 4096] {
                    let (mut writer, mut out) = (Writer::new(&form, true), Vec::new());
                    for piece in read(&form, input, capacity).unwrap() {
                        writer.write(&piece, &mut out);
                    }
                    assert_eq!(out, input, "{form:?} read by {capacity}");
                }
            }
        }
    }

    #[test]
    fn a_line_is_its_bytes_without_the_newline() {
        let lines = lines(b"a\n\nb\r\nc", 3).unwrap();
        let last = Record::new("c").with_header("line-end", "none");
        assert_eq!(lines, [Record::new("a"), Record::new(""), Record::new("b\r"), last]);
    }

    #[test]
    fn a_key_is_part_of_the_record() {
        let records = read(&Form::new(true, Some("=")), &framed(&[b"k=v", b"v"]), 5).unwrap();
        assert_eq!(records, [Record::new("v").with_key("k"), Record::new("v")]);
    }

    #[test]
    fn the_missing_newline_is_marked() {
        assert_ne!(lines(b"a\n", 9).unwrap(), lines(b"a", 9).unwrap());
    }

    #[test]
    fn a_line_that_fits_no_batch_is_named() {
        let mut input = b"short\n".to_vec();
        input.resize(input.len() + PIECE_BYTES_MAX, b'x');
        assert_eq!(lines(&input, 1 << 16).unwrap().len(), 2, "the longest that fits");
        input.push(b'x');
        let said = lines(&input, 1 << 16).unwrap_err().to_string();
        assert!(said.starts_with("line 2 of the input, which begins at byte 6, is longer"), "{said}");
    }

    #[test]
    fn a_record_that_fits_no_batch_is_named_before_it_is_read() {
        let mut input = framed(&[b"short"]);
        input.extend_from_slice(&(PIECE_BYTES_MAX as u32 + 1).to_be_bytes());
        let said = read(&Form::new(true, None), &input, 64).unwrap_err().to_string();
        assert!(said.starts_with("record 2 of the input, which begins at byte 9, is longer"), "{said}");
    }

    #[tokio::test]
    async fn pieces_that_are_too_long_can_be_left_out_and_keep_their_places() {
        let (long, key) = (vec![b'x'; PIECE_BYTES_MAX + 1], [&[b'k'; KEY_BYTES_MAX + 1][..], b":v"].concat());
        let all: [&[u8]; 5] = [b"a", &long, &key, b"b", &long];
        for (is_binary, input) in [(false, [all.join(&b'\n'), vec![b'\n']].concat()), (true, framed(&all))] {
            let rules = Rules { unended: Unended::Refused, skips_too_long: true, tell: |_| {} };
            let input = BufReader::with_capacity(70_000, &input[..]);
            let mut pieces = Pieces::new(input, Form::new(is_binary, Some(":"))).by(rules);
            for expected in [Some("a"), Some("b"), None] {
                assert_eq!(pieces.next().await.unwrap(), expected.map(Record::new));
            }
            let skipped = pieces.skipped();
            assert_eq!((skipped.count(), skipped.place(1), skipped.place(2)), (3, 1, 4));
        }
    }

    #[test]
    fn a_record_that_is_cut_off_is_named_with_its_place() {
        let whole = framed(&[b"one", b"two two"]);
        for cut in 1..11 {
            let input = &whole[..whole.len() - cut];
            let said = read(&Form::new(true, None), input, 3).unwrap_err().to_string();
            let has = match cut {
                1..=6 => format!("{} of 7", plain_count(7 - cut as u64, "byte")),
                7 => "0 bytes of 7".to_owned(),
                _ => format!("{} of the 4 that say its length", plain_count(11 - cut as u64, "byte")),
            };
            let expected = format!(
                "the input ends within record 2: it begins at byte 7 and has {has}. Nothing of it was sent"
            );
            assert_eq!(said, expected);
        }
    }

    #[test]
    fn a_key_that_is_too_long_is_named() {
        let input = [b"k:v\n", &[b'k'; KEY_BYTES_MAX + 1][..], b":v"].concat();
        let error = read(&Form::new(false, Some(":")), &input, 4096).unwrap_err();
        assert!(error.to_string().starts_with("the key of line 2 "), "{error}");
    }

    #[test]
    fn the_longest_piece_fits_a_batch() {
        let long = Record::new(vec![b'x'; PIECE_BYTES_MAX]);
        let with_key =
            Record::new(vec![b'x'; PIECE_BYTES_MAX - KEY_BYTES_MAX]).with_key(vec![b'k'; KEY_BYTES_MAX]);
        for record in [long, with_key] {
            let mut builder = sequor_client::protocol::batch::BatchBuilder::new();
            builder.push(&record.with_header("line-end", "none")).unwrap();
        }
    }
}
