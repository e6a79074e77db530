//! The acknowledgements that a group's command prints. Each names the last record that the command has processed, the
//! resulting records, and what the command wants to know when it is started again.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::ChildStdout,
    time::timeout,
};

use sequor_client::{Record, protocol::Offset};

use super::fault::Fault;
use sequor_cli_common::content::Given;
use crate::records::pieces::wall_clock_ms;

/// Maximum number of lines that are committed together. Count.
const LINES_MAX: usize = 1000;
/// Limits for lines that share a transaction: their size, and the number of their results. Bytes, count.
const TOGETHER_BYTES: usize = 256 << 10;
const TOGETHER_RECORDS: usize = 10_000;

/// An acknowledgement: one line of the command's output.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Acknowledgement {
    /// The command has processed all records up to this offset.
    ack: Offset,
    #[serde(default)]
    results: Vec<Given>,
    /// None if the line says nothing about it, which is not `null`.
    #[serde(default, deserialize_with = "given")]
    state: Option<Box<RawValue>>,
}

fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(deserializer).map(Some)
}

/// Records that the command has processed, of one acknowledgement.
#[derive(Debug)]
pub(super) struct Done {
    /// The first of them.
    pub(super) first: Offset,
    /// The last of them.
    pub(super) last: Offset,
    pub(super) results: Vec<Record>,
    /// The new state, if the command gives one.
    pub(super) state: Option<Bytes>,
    /// Length of the line.
    bytes: usize,
}

/// How many of the first acknowledgements can share a transaction. A large one has its own.
pub(super) fn fit_together(all: &[Done]) -> usize {
    let (mut bytes, mut records) = (0, 0);
    let mut fits = |done: &&Done| {
        (bytes, records) = (bytes + done.bytes, records + done.results.len());
        bytes <= TOGETHER_BYTES && records <= TOGETHER_RECORDS
    };
    all.iter().take_while(|done| fits(done)).count().max(1)
}

/// Offsets of the records that the command was given and has not acknowledged.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) open: VecDeque<Offset>,
    /// The newest one that it has acknowledged.
    pub(super) last: Option<Offset>,
    /// Whether somebody keeps a state.
    pub(super) with_state: bool,
}

impl Ledger {
    /// Takes an acknowledgement.
    fn take(&mut self, line: &[u8]) -> Result<Done, Fault> {
        let text = || String::from_utf8_lossy(line).into_owned();
        let word = serde_json::from_slice::<Acknowledgement>(line);
        let Acknowledgement { ack, results, state } =
            word.map_err(|source| Fault::Word { line: text(), source })?;
        if state.is_some() && !self.with_state {
            return Err(Fault::Stateless);
        }
        let (Ok(at), Some(first)) = (self.open.binary_search(&ack), self.open.front().copied()) else {
            return Err(match self.last.filter(|last| ack <= *last) {
                Some(last) => Fault::Again { offset: ack, last },
                None => Fault::Unknown(ack),
            });
        };
        self.open.drain(..=at);
        self.last = Some(ack);
        let now = wall_clock_ms();
        let results = results.into_iter().map(|given| given.record.with_timestamp(now)).collect();
        let state = state.map(|state| Bytes::from(state.get().to_owned()));
        Ok(Done { first, last: ack, results, state, bytes: line.len() })
    }
}

/// The output lines of the command.
pub(super) struct Lines {
    stdout: BufReader<ChildStdout>,
    /// The beginning of a line that is not complete.
    line: Vec<u8>,
}

impl Lines {
    pub(super) fn of(stdout: ChildStdout) -> Self {
        Self { stdout: BufReader::new(stdout), line: Vec::new() }
    }

    /// The next line. None after the last one. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Vec<u8>> {
        let read = self.stdout.read_until(b'\n', &mut self.line).await;
        let line = std::mem::take(&mut self.line);
        (read.is_ok() && !line.is_empty()).then_some(line)
    }

    /// Takes this acknowledgement and those that are ready. What comes before a wrong line counts.
    pub(super) async fn with(&mut self, first: &[u8], ledger: &mut Ledger) -> (Vec<Done>, Result<(), Fault>) {
        let mut all = Vec::new();
        let mut line = first.to_vec();
        loop {
            match ledger.take(&line) {
                Ok(done) => all.push(done),
                Err(fault) => return (all, Err(fault)),
            }
            if all.len() >= LINES_MAX {
                return (all, Ok(()));
            }
            match timeout(Duration::ZERO, self.next()).await {
                Ok(Some(next)) => line = next,
                _ => return (all, Ok(())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(open: impl IntoIterator<Item = u64>) -> Ledger {
        Ledger { open: open.into_iter().map(Offset).collect(), with_state: true, ..Ledger::default() }
    }

    #[test]
    fn a_command_says_what_it_has_processed() {
        let line = br#"{"ack":7,"results":["a",{"key":"k","value":"b"}]}"#;
        let done = ledger([5, 7, 9]).take(line).unwrap();
        assert_eq!((done.first, done.last, done.results.len()), (Offset(5), Offset(7), 2));
        assert_eq!(done.results[1].key.as_deref(), Some(&b"k"[..]));
        assert_eq!(done.state, None);
        assert!(matches!(ledger([7]).take(br#"{"acked":7}"#), Err(Fault::Word { .. })));
    }

    #[test]
    fn a_state_comes_back_digit_by_digit() {
        for state in ["null", "123456789012345678901234567890", r#"{"b":1.10,"a":[]}"#] {
            let line = format!(r#"{{"ack":7,"state":{state}}}"#);
            assert_eq!(ledger([7]).take(line.as_bytes()).unwrap().state.as_deref(), Some(state.as_bytes()));
        }
        let mut without = Ledger { with_state: false, ..ledger([7]) };
        assert!(matches!(without.take(br#"{"ack":7,"state":1}"#), Err(Fault::Stateless)));
    }

    #[test]
    fn who_acknowledges_out_of_order_hears_what_counts_as_processed() {
        let mut ledger = ledger([1, 2, 3, 4]);
        ledger.take(br#"{"ack":3}"#).unwrap();
        let fault = ledger.take(br#"{"ack":1}"#).unwrap_err();
        assert!(matches!(fault, Fault::Again { offset: Offset(1), last: Offset(3) }), "{fault}");
        assert!(matches!(ledger.take(br#"{"ack":9}"#), Err(Fault::Unknown(Offset(9)))));
    }
}
