//! A reader of the log, and a task that polls the log's end offset.
//!
//! The reader receives every record exactly once, through all faults. If it loses its connection for good, it
//! reconnects and continues at its position. At the end of the run, a second reader reads the whole log again.
//!
//! Most errors end only the current tail. Two errors fail the run: a corrupt batch, even after the client's retry on
//! another connection, and a log that ends before a record that the reader already has. QUIC never delivers corrupted
//! bytes, so either means that a broker has violated a guarantee.

use std::{sync::Arc, time::Duration};

use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_client::{
    Client, Config, Tail, TailBatch, TailError,
    core::SubscriptionFailure,
    protocol::{Offset, Rejection},
};
use sequor_sim::consistency_check::{BatchSummary, HistoryEvent};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{log_scan, writer_workload::WorkloadState};

/// Backoff before a reader reconnects.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(50);
/// Interval between two reads of the end offset.
const END_POLL_INTERVAL: Duration = Duration::from_millis(40);
/// How long to wait for a batch before checking whether the final end offset has been reached.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the log from offset 0 up to the final end offset, which is sent on `until` when the run ends. `reader` is this
/// reader's ID in the history.
pub(super) async fn run_reader(
    reader: u64,
    config: Config,
    shared: Arc<WorkloadState>,
    until: watch::Receiver<Option<Offset>>,
) -> Result<(), CliError> {
    let mut position = Offset(0);
    shared.recorder.record(&HistoryEvent::Subscribed { reader, from: position.0 });
    while until.borrow().is_none_or(|end| position < end) {
        let Ok(client) = Client::connect(&config).await else {
            sleep(RECONNECT_BACKOFF).await;
            continue;
        };

        if let Ok(mut tail) = client.tail(position).await {
            let result = follow_tail(reader, &mut tail, &shared, &until).await;
            position = tail.position();
            if let Some(source) = result.err().and_then(as_violation) {
                let text = format!(
                    "reader {reader} read the log up to offset {position}, and then received a response that \
                     violates a guarantee"
                );
                return Err(CliExitCode::Error.with_message(text).caused_by(&source));
            }
        }

        client.close_without_flush().await;
        sleep(RECONNECT_BACKOFF).await;
    }
    Ok(())
}

/// Returns the error that ended a tail if it is a violation, which no injected fault can explain.
fn as_violation(result: TailError) -> Option<SubscriptionFailure> {
    let TailError::Failed(failure) = result else { return None };
    let violates = match &failure {
        // `OffsetOutOfRange` is a violation: the reader has already received the earlier records, so they are
        // committed, and the responding broker has confirmed that it is the leader.
        SubscriptionFailure::Rejected(rejection) => matches!(rejection, Rejection::OffsetOutOfRange { .. }),
        _ => true,
    };
    violates.then_some(failure)
}

async fn follow_tail(
    reader: u64,
    tail: &mut Tail,
    shared: &WorkloadState,
    until: &watch::Receiver<Option<Offset>>,
) -> Result<(), TailError> {
    while until.borrow().is_none_or(|end| tail.position() < end) {
        if let Ok(batch) = timeout(POLL_INTERVAL, tail.next_raw_batch()).await {
            shared.recorder.record(&HistoryEvent::Read { reader, batch: batch_summary(&batch?) });
        }
    }
    Ok(())
}

fn batch_summary(read: &TailBatch) -> BatchSummary {
    let TailBatch { first_offset, producer, batch, records_to_skip, .. } = read;
    BatchSummary {
        offset: first_offset.0,
        producer: producer.to_string(),
        epoch: batch.epoch().0,
        first: batch.first_sequence().0 + u64::from(*records_to_skip),
        count: batch.record_count() - records_to_skip,
        digest: log_scan::digest(producer, batch, *records_to_skip),
    }
}

/// Reads the log's end offset repeatedly, until the rate limiter is stopped.
pub(super) async fn poll_end_offset(config: Config, shared: Arc<WorkloadState>) {
    while !shared.limiter.is_stopped() {
        let Ok(client) = Client::connect(&config).await else {
            sleep(RECONNECT_BACKOFF).await;
            continue;
        };

        while !shared.limiter.is_stopped() {
            let id = shared.recorder.next_operation_id();
            shared.recorder.record(&HistoryEvent::EndQuery { id });
            let Ok(end) = client.end().await else { break };
            shared.recorder.record(&HistoryEvent::EndResponse { id, end: end.end.0 });
            sleep(END_POLL_INTERVAL).await;
        }
        client.close_without_flush().await;
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::{BrokerId, InvalidRequestPart};

    use super::*;

    fn is_violation(failure: SubscriptionFailure) -> bool {
        as_violation(TailError::Failed(failure)).is_some()
    }

    #[test]
    fn corrupt_or_misplaced_batch_and_shrunken_log_are_violations() {
        let offset = Offset(70);
        let broker = BrokerId(2);
        let found = Rejection::BadChecksum { what: InvalidRequestPart::Batch, expected: 1, found: 2 };
        assert!(is_violation(SubscriptionFailure::Unreadable { offset, broker, found }));

        let expected = Offset(71);
        let found = Offset(73);
        assert!(is_violation(SubscriptionFailure::UnexpectedOffset { expected, broker, found }));
        let shorter = Rejection::OffsetOutOfRange {
            requested: Offset(71),
            first: Offset(0),
            end: Offset(70),
            topic: None,
        };
        assert!(is_violation(SubscriptionFailure::Rejected(shorter)));
    }

    #[test]
    fn transient_tail_errors_are_not_violations() {
        assert!(!is_violation(SubscriptionFailure::Rejected(Rejection::DeadlinePassed { log_time_ms: 0 })));
        assert!(as_violation(TailError::Closed).is_none());
    }
}
