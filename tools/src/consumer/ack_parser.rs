//! Parses the acknowledgements that a consumer command prints. Each one contains the offset of the last processed
//! record, the result records and, optionally, the command's new state.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use sequor_cli_common::record_json::JsonInputRecord;
use sequor_client::{Record, protocol::Offset};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::ChildStdout,
    time::timeout,
};

use super::command_error::CommandError;

/// Maximum number of acknowledgement lines that are read together.
const LINES_MAX: usize = 1000;

/// An acknowledgement: one line of the command's output.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Acknowledgement {
    /// The command has processed all records up to this offset.
    ack: Offset,
    #[serde(default)]
    results: Vec<JsonInputRecord>,
    /// The command's new state. `None` only if the field is absent; a JSON `null` is `Some`.
    #[serde(default, deserialize_with = "deserialize_null_as_some")]
    state: Option<Box<RawValue>>,
}

fn deserialize_null_as_some<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(deserializer).map(Some)
}

/// The last record that an acknowledgement covers, and its results.
#[derive(Debug)]
pub(super) struct AckedRange {
    /// Offset of the last acknowledged record.
    pub(super) last: Offset,
    pub(super) output_records: Vec<Record>,
    /// The new state, if the command set one.
    pub(super) new_state: Option<Bytes>,
}

/// Tracks the records that were sent to the command and are not acknowledged yet.
#[derive(Debug, Default)]
pub(super) struct AckTracker {
    pub(super) unacked: VecDeque<Offset>,
    /// The highest acknowledged offset.
    pub(super) last_acked: Option<Offset>,
    /// Whether the group stores state (`--state`).
    pub(super) group_stores_state: bool,
}

impl AckTracker {
    /// Parses and validates one acknowledgement, and marks its records as acknowledged.
    fn acknowledge(&mut self, line: &[u8]) -> Result<AckedRange, CommandError> {
        let text = || String::from_utf8_lossy(line).into_owned();
        let parsed = serde_json::from_slice::<Acknowledgement>(line);
        let Acknowledgement { ack, results, state } =
            parsed.map_err(|source| CommandError::InvalidAck { line: text(), source })?;
        if state.is_some() && !self.group_stores_state {
            return Err(CommandError::StateNotEnabled);
        }

        let Ok(at) = self.unacked.binary_search(&ack) else {
            return Err(match self.last_acked.filter(|last| ack <= *last) {
                Some(last) => CommandError::DuplicateAck { offset: ack, last },
                None => CommandError::UnknownOffset(ack),
            });
        };

        self.unacked.drain(..=at);
        self.last_acked = Some(ack);
        let results = results.into_iter().map(|given| given.record).collect();
        let state = state.map(|state| Bytes::from(state.get().to_owned()));
        Ok(AckedRange { last: ack, output_records: results, new_state: state })
    }
}

/// Reads the command's stdout line by line.
pub(super) struct AckReader {
    stdout: BufReader<ChildStdout>,
    /// The incomplete line read so far.
    partial_line: Vec<u8>,
}

impl AckReader {
    pub(super) fn new(stdout: ChildStdout) -> Self {
        Self { stdout: BufReader::new(stdout), partial_line: Vec::new() }
    }

    /// Returns the next line, or `None` at the end of the output. Cancel safe.
    pub(super) async fn next_line(&mut self) -> Option<Vec<u8>> {
        let read = self.stdout.read_until(b'\n', &mut self.partial_line).await;
        let line = std::mem::take(&mut self.partial_line);
        (read.is_ok() && !line.is_empty()).then_some(line)
    }

    /// Parses the acknowledgement in `first` and all further lines that are available without waiting. If a line is
    /// invalid, the acknowledgements before it are still returned.
    pub(super) async fn read_available_acks(
        &mut self,
        first: &[u8],
        tracker: &mut AckTracker,
    ) -> (Vec<AckedRange>, Result<(), CommandError>) {
        let mut all = Vec::new();
        let mut line = first.to_vec();
        loop {
            match tracker.acknowledge(&line) {
                Ok(done) => all.push(done),
                Err(fault) => return (all, Err(fault)),
            }
            if all.len() >= LINES_MAX {
                return (all, Ok(()));
            }
            match timeout(Duration::ZERO, self.next_line()).await {
                Ok(Some(next)) => line = next,
                _ => return (all, Ok(())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracker_with_unacked(open: impl IntoIterator<Item = u64>) -> AckTracker {
        AckTracker {
            unacked: open.into_iter().map(Offset).collect(),
            group_stores_state: true,
            ..AckTracker::default()
        }
    }

    #[test]
    fn ack_covers_all_records_up_to_its_offset() {
        let line = br#"{"ack":7,"results":["a",{"key":"k","value":"b"}]}"#;
        let mut tracker = tracker_with_unacked([5, 7, 9]);
        let done = tracker.acknowledge(line).unwrap();
        assert_eq!(tracker.unacked, [Offset(9)]);
        assert_eq!((done.last, done.output_records.len()), (Offset(7), 2));
        assert_eq!(done.output_records[1].key.as_deref(), Some(&b"k"[..]));
        assert_eq!(done.new_state, None);
        assert!(matches!(
            tracker_with_unacked([7]).acknowledge(br#"{"acked":7}"#),
            Err(CommandError::InvalidAck { .. })
        ));
    }

    #[test]
    fn state_is_preserved_verbatim() {
        for state in ["null", "123456789012345678901234567890", r#"{"b":1.10,"a":[]}"#] {
            let line = format!(r#"{{"ack":7,"state":{state}}}"#);
            assert_eq!(
                tracker_with_unacked([7]).acknowledge(line.as_bytes()).unwrap().new_state.as_deref(),
                Some(state.as_bytes())
            );
        }
        let mut without = AckTracker { group_stores_state: false, ..tracker_with_unacked([7]) };
        assert!(matches!(without.acknowledge(br#"{"ack":7,"state":1}"#), Err(CommandError::StateNotEnabled)));
    }

    #[test]
    fn out_of_order_ack_reports_the_last_acknowledged_offset() {
        let mut tracker = tracker_with_unacked([1, 2, 3, 4]);
        tracker.acknowledge(br#"{"ack":3}"#).unwrap();
        let fault = tracker.acknowledge(br#"{"ack":1}"#).unwrap_err();
        assert!(
            matches!(fault, CommandError::DuplicateAck { offset: Offset(1), last: Offset(3) }),
            "{fault}"
        );
        assert!(matches!(tracker.acknowledge(br#"{"ack":9}"#), Err(CommandError::UnknownOffset(Offset(9)))));
    }
}
