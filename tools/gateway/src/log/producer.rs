//! Appends a request with a `Producer-Id` as one batch of the producer with that name. The brokers deduplicate it, and
//! the gateway stores nothing.
//!
//! `Producer-Seq` counts requests, but the brokers' sequence numbers count records. A gateway derives the mapping from
//! the producer's state. The instance ID holds the `Producer-Epoch` and the `Producer-Seq` at which the producer was
//! opened, and each batch of the current epoch is one request since then. The brokers report only the newest 16
//! batches, so a gateway opens the producer again after every 16 requests.
//!
//! A gateway that acts on an outdated state sends a used sequence number or an old epoch. The brokers then report a
//! duplicate, or reject the batch, and the gateway reads the state again.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use sequor_client::{
    CallError, Client,
    protocol::{
        AppendRequest, AppendResponse, Epoch, Instance, OpenProducerRequest, ProducerInfo, Rejection, Token,
        batch::BatchBuilder, limits::REPORTED_BATCHES_MAX,
    },
};
use tokio::{sync::watch, time::timeout};

use crate::server::error_response::HttpError;

/// Number of bits of an epoch or sequence number over HTTP.
const NUMBER_BITS: u32 = 53;
/// The remaining bits of an instance ID that a gateway has chosen.
const INSTANCE_TAG: u128 = 0x2b_17c5;
/// Maximum number of times that one request reads the producer's state.
const ATTEMPTS_MAX: usize = 8;
/// How long a request waits for the earlier requests of its producer.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

/// The `Producer-Id`, `Producer-Epoch` and `Producer-Seq` of a request.
#[derive(Debug)]
pub(super) struct ProducerSeq {
    pub(super) producer: String,
    pub(super) epoch: u64,
    pub(super) sequence: u64,
}

fn encode_as_instance(request: &ProducerSeq) -> Instance {
    let high = INSTANCE_TAG << NUMBER_BITS | u128::from(request.epoch);
    Instance((high << NUMBER_BITS | u128::from(request.sequence)).to_le_bytes())
}

/// Returns the number of batches of the producer's current epoch.
fn count_batches_in_epoch(producer: &ProducerInfo) -> usize {
    producer.batches.iter().filter(|batch| batch.epoch == producer.epoch).count()
}

/// Returns the `Producer-Epoch` and the next `Producer-Seq`, or `None` if no gateway opened the current epoch.
fn epoch_and_next_sequence(producer: &ProducerInfo) -> Option<(u64, u64)> {
    let bits = u128::from_le_bytes(producer.instance.0);
    let number = |shift: u32| (bits >> shift) as u64 & ((1 << NUMBER_BITS) - 1);
    (bits >> (2 * NUMBER_BITS) == INSTANCE_TAG)
        .then(|| (number(NUMBER_BITS), number(0) + count_batches_in_epoch(producer) as u64))
}

fn fenced_error(epoch: u64, advice: &str) -> HttpError {
    HttpError::new(403, format!("another program has opened this producer: {advice}"))
        .with_header("producer-epoch", epoch)
}

/// Returns 403, because the official clients would treat a duplicate as success, and lose the new records.
fn sequence_reused_error(ProducerSeq { epoch, sequence, .. }: &ProducerSeq) -> HttpError {
    let text = format!(
        "Producer-Seq {sequence} of this epoch was already used for a different message. If this is a retry of the \
         same work, it is already stored: do nothing. A restarted program with new work, or a second program, must \
         use the next Producer-Epoch"
    );
    HttpError::new(403, text).with_header("producer-epoch", epoch)
}

fn sequence_conflict_error(text: String, expected: u64, received: u64) -> HttpError {
    HttpError::conflict(text)
        .with_header("producer-expected-seq", expected)
        .with_header("producer-received-seq", received)
}

/// Checks the request's epoch and sequence number. Returns the next `Producer-Seq` of its epoch.
fn check_epoch_and_sequence(
    producer: Option<&ProducerInfo>,
    request: &ProducerSeq,
) -> Result<u64, HttpError> {
    let ProducerSeq { epoch, sequence, .. } = *request;
    let next = match producer.map(|producer| (producer, epoch_and_next_sequence(producer))) {
        Some((producer, _)) if producer.retired => {
            return Err(HttpError::from_call_error(CallError::Rejected(Rejection::Retired)));
        }
        Some((_, Some((current, _)))) if epoch < current => {
            return Err(fenced_error(
                current,
                &format!("to take it back, use a Producer-Epoch above {current}"),
            ));
        }
        Some((_, Some((current, next)))) if epoch == current => next,
        // A native client has replaced the instance ID, so a retry can no longer be told from a new epoch.
        Some((_, None)) => {
            return Err(fenced_error(epoch, "it does not use HTTP, so continue with another Producer-Id"));
        }
        Some(_) if sequence > 0 => {
            return Err(HttpError::malformed("a new Producer-Epoch must start with Producer-Seq 0"));
        }
        _ => 0,
    };

    if sequence > next {
        let text = format!("Producer-Seq {next} is missing before {sequence}");
        return Err(sequence_conflict_error(text, next, sequence));
    }
    Ok(next)
}

/// Appends a request, unless it is stored already. Returns the brokers' response and the last `Producer-Seq`.
///
/// # Errors
/// 403 if the producer is fenced or the sequence number was used for other records, and 409 if the sequence number is
/// too far ahead or too old to compare. Also fails if the brokers reject the batch, or if the outcome is unknown.
pub(super) async fn append_idempotent(
    client: &Client,
    request: &ProducerSeq,
    batch: &BatchBuilder,
    tokens: &[Token],
) -> Result<(AppendResponse, u64), HttpError> {
    let ProducerSeq { epoch, sequence, .. } = *request;
    for _ in 0..ATTEMPTS_MAX {
        let producer =
            client.producers().get(&*request.producer).await.map_err(HttpError::from_read_error)?;
        let next = check_epoch_and_sequence(producer.as_ref(), request)?;
        let is_retry = sequence < next;
        let has_room = |producer: &ProducerInfo| {
            epoch_and_next_sequence(producer).is_some_and(|(current, _)| current == epoch)
                && count_batches_in_epoch(producer) < REPORTED_BATCHES_MAX
        };
        let producer = match producer {
            Some(producer) if is_retry || has_room(&producer) => producer,
            other => {
                let expected_epoch = other.map_or(Epoch(0), |producer| producer.epoch);
                let open = OpenProducerRequest {
                    name: request.producer.clone(),
                    instance: encode_as_instance(request),
                    expected_epoch,
                };
                match client.call_with_tokens(open, tokens.to_vec()).await {
                    Ok(_) | Err(CallError::Rejected(Rejection::Fenced { .. })) => continue,
                    Err(error) => return Err(HttpError::from_call_error(error)),
                }
            }
        };

        let first = match (sequence + 1..=next).rev().zip(producer.batches.iter().rev()).last() {
            _ if !is_retry => producer.next,
            Some((after, stored))
                if after == sequence + 1 && stored.count as usize == batch.record_count() =>
            {
                stored.first
            }
            Some((after, _)) if after == sequence + 1 => return Err(sequence_reused_error(request)),
            _ => {
                let text = format!(
                    "Producer-Seq {sequence} is already stored, and too old to compare with this request: continue \
                     with {next}, or use the next Producer-Epoch for new work"
                );
                return Err(sequence_conflict_error(text, next, sequence));
            }
        };

        let first_unacked = producer.batches.first().map_or(first, |oldest| oldest.first);
        let append =
            AppendRequest::new(batch.clone().seal(producer.id, producer.epoch, first), first_unacked);

        match client.call_with_tokens(append, tokens.to_vec()).await {
            Ok(written) => return Ok((written, sequence.max(next.saturating_sub(1)))),
            Err(CallError::Rejected(Rejection::SequenceReused { .. })) => {
                return Err(sequence_reused_error(request));
            }
            Err(CallError::Rejected(
                Rejection::Fenced { .. }
                | Rejection::PartlyCommitted { .. }
                | Rejection::AlreadyCommitted { .. }
                | Rejection::UnknownProducer,
            )) => {}
            Err(error) => return Err(HttpError::from_call_error(error)),
        }
    }

    Err(HttpError::unavailable(
        "other requests keep changing this producer: retry with the same Producer-Seq",
    ))
}

/// A producer, an epoch, a sequence number, and a random number that distinguishes retries.
type RequestId = (String, u64, u64, u64);

/// The requests of one user that are in progress. Clients pipeline their requests, so each one waits for those of its
/// producer with lower sequence numbers. That only avoids rejections: the brokers enforce the order.
#[derive(Debug, Default)]
pub(super) struct RequestOrder(Mutex<BTreeMap<RequestId, watch::Sender<()>>>);

/// Makes later requests of the producer wait until it is dropped.
pub(super) struct Turn<'a>(&'a RequestOrder, RequestId);

impl RequestOrder {
    /// Waits until no earlier request of the producer is in progress, or until the timeout.
    pub(super) async fn wait_for_turn(&self, request: &ProducerSeq) -> Turn<'_> {
        let requests = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let turn = Turn(self, (request.producer.clone(), request.epoch, request.sequence, rand::random()));
        requests().insert(turn.1.clone(), watch::Sender::new(()));
        let oldest = (request.producer.clone(), 0, 0, 0);
        let previous = || requests().range(&oldest..&turn.1).next_back().map(|(_, done)| done.subscribe());
        let wait = async {
            while let Some(mut previous) = previous() {
                let _closed = previous.changed().await;
            }
        };
        let _elapsed = timeout(TURN_TIMEOUT, wait).await;
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}
