//! The pending queries of a simulated client: for the end offset of the log, and for the outcome of a sequence number.

use std::collections::BTreeMap;

use sequor_client::core::{CallId, ClientCoreEvent};
use sequor_protocol::{Response, Sequence, SequenceOutcome};

use super::history_recorder::HistoryRecorder;
use crate::{
    checks::invariants::{InvariantViolation, violation_error},
    consistency_check::HistoryEvent,
};

/// Maximum number of queries in flight.
const QUERIES_MAX: usize = 4;

/// The queries in flight, each with its id in the history.
#[derive(Debug, Default)]
pub(crate) struct PendingQueries {
    end_offset_query_ids: BTreeMap<CallId, u64>,
    sequence_queries: BTreeMap<CallId, (u64, String, Sequence)>,
}

impl PendingQueries {
    /// Returns whether the client may send another query.
    pub(crate) fn has_capacity(&self) -> bool {
        self.end_offset_query_ids.len() + self.sequence_queries.len() < QUERIES_MAX
    }

    /// Records a query for the end offset of the log.
    pub(crate) fn record_end_offset_query(
        &mut self,
        call: CallId,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let id = recorder.next_id();
        self.end_offset_query_ids.insert(call, id);
        recorder.record(&HistoryEvent::EndQuery { id })
    }

    /// Records a query for the outcome of a sequence number.
    pub(crate) fn record_sequence_query(
        &mut self,
        call: CallId,
        producer: &str,
        sequence: Sequence,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let id = recorder.next_id();
        let producer = producer.to_owned();
        self.sequence_queries.insert(call, (id, producer.clone(), sequence));
        recorder.record(&HistoryEvent::SequenceQuery { id, producer })
    }

    /// Records the result if the event completes a pending query.
    pub(crate) fn handle_event(
        &mut self,
        event: &ClientCoreEvent,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        match event {
            ClientCoreEvent::CallSucceeded { call, response: Response::GetEnd(end) } => {
                match self.end_offset_query_ids.remove(call) {
                    Some(id) => recorder.record(&HistoryEvent::EndResponse { id, end: end.end.0 }),
                    None => Ok(()),
                }
            }
            ClientCoreEvent::CallSucceeded { call, response: Response::Resolve(resolved) } => {
                let Some((id, producer, Sequence(sequence))) = self.sequence_queries.remove(call) else {
                    return Ok(());
                };
                recorder.record(&match resolved {
                    SequenceOutcome::Committed { offset, epoch } => {
                        let offset = offset.map(|offset| offset.0);
                        let epoch = epoch.map(|epoch| epoch.0);
                        HistoryEvent::Committed { producer, sequence, offset, epoch }
                    }
                    SequenceOutcome::Aborted => HistoryEvent::Aborted { producer, sequence },
                    SequenceOutcome::Unwritten => HistoryEvent::SequenceUnused { id, sequence },
                    SequenceOutcome::Staged { .. } | SequenceOutcome::Unknown => {
                        return violation_error(format!(
                            "{producer} stages nothing, but {sequence} is {resolved:?}"
                        ));
                    }
                })
            }
            ClientCoreEvent::CallUnknown { call, .. } | ClientCoreEvent::CallFailed { call, .. } => {
                self.end_offset_query_ids.remove(call);
                self.sequence_queries.remove(call);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Drops all pending queries, because the client no longer waits for the responses.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}
