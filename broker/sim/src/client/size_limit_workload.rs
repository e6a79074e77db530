//! Requests at the documented size limits, in the profile `limits`.
//!
//! Requests at the size limits are not recorded in the key-value history. `response_checker.rs` checks each response
//! against the log, and each response must fit into its frame.

use std::collections::BTreeSet;

use rand_chacha::rand_core::Rng;
use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{CallId, ClientCoreEvent};
use sequor_protocol::{IdempotencyKey, RequestId, RequestMetadata, frame};

use super::{super::random::random_in_range, NEVER, SimClient, TIMEOUT_US};
use crate::boundary_values::{GeneratedRequest, RandomChoices, RequestGenerator};

/// Pause between two bursts, in microseconds. One large request costs as much to simulate as a second of other traffic.
const PAUSE_US: (u64, u64) = (0, 2_000_000);
/// Maximum number of requests in one burst.
const BURST_MAX: usize = 16;
/// Number of random bytes that generate one burst.
const DRAW_BYTES: usize = 96;

/// The state of a client that sends requests at the limits.
#[derive(Debug)]
pub(super) struct LimitProbe {
    generator: RequestGenerator,
    /// The calls that are still in flight.
    pending_calls: BTreeSet<CallId>,
    next_burst_at: MonotonicTime,
}

impl LimitProbe {
    /// Handles the outcome of one of the probe's calls. Returns `false` for all other events.
    pub(super) fn try_handle_event(&mut self, event: &ClientCoreEvent) -> bool {
        match event {
            ClientCoreEvent::CallSucceeded { call, response } if self.pending_calls.remove(call) => {
                self.generator.record_response(response);
                true
            }
            ClientCoreEvent::CallFailed { call, .. } | ClientCoreEvent::CallUnknown { call, .. } => {
                self.pending_calls.remove(call)
            }
            _ => false,
        }
    }

    /// Drops the pending calls, because a restarted client reuses call ids.
    pub(super) fn clear_pending_calls(&mut self) {
        self.pending_calls.clear();
    }
}

impl SimClient {
    /// Enables requests at the size limits for this client.
    pub(in super::super) fn enable_size_limit_probe(&mut self) {
        self.size_limit_probe = Some(LimitProbe {
            generator: RequestGenerator::new(BURST_MAX),
            pending_calls: BTreeSet::new(),
            next_burst_at: MonotonicTime(0),
        });
    }

    /// Sends the next burst if it is due. Returns the time of the following burst.
    pub(super) fn send_requests_at_limits(&mut self, now: MonotonicTime) -> MonotonicTime {
        let Some(mut probe) = self.size_limit_probe.take_if(|_| !self.has_fault_phase_ended) else {
            return NEVER;
        };
        if probe.next_burst_at <= now {
            probe.next_burst_at = now + random_in_range(&mut self.random, PAUSE_US);
            let mut bytes = [0; DRAW_BYTES];
            self.random.fill_bytes(&mut bytes);

            for input in probe
                .generator
                .generate_burst(&mut RandomChoices::new(&bytes))
                .into_iter()
                .filter(is_sendable)
            {
                let time = self.local_time(now);
                let deadline = self.random_deadline(now, TIMEOUT_US);
                probe.pending_calls.insert(match input {
                    GeneratedRequest::Transaction(transaction) => {
                        self.core.transact_idempotent(time, transaction, deadline)
                    }
                    GeneratedRequest::Request(request) => self.core.call(time, request, deadline),
                });
            }
        }
        self.size_limit_probe.insert(probe).next_burst_at
    }
}

/// Returns whether the client library sends this input. It rejects some oversized requests itself.
fn is_sendable(input: &GeneratedRequest) -> bool {
    let request = input.clone().into_request(IdempotencyKey { id: [0; 16], until_ms: 0 });
    frame::encode_request(RequestId::NONE, &RequestMetadata::default(), &request).is_ok()
}
