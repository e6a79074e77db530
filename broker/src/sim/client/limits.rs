//! A client's requests at the documented limits, in the profile `limits`.
//!
//! These requests are not in the history of the other keys. `answers.rs` compares each response with the log, and each
//! response has to fit its frame.

use std::collections::BTreeSet;

use rand_chacha::rand_core::Rng;
use sequor_client::core::{Call, Event as News};
use sequor_protocol::{Context, IdempotencyKey, RequestId, frame};

use super::super::chance::within;
use super::{Client, DEADLINE_US, NEVER};
use crate::boundary::{Generator, Input, Source};
use crate::core::time::Time;

/// Pause between two draws, in microseconds. One large request costs as much to simulate as a second of other traffic.
const PAUSE_US: (u64, u64) = (0, 2_000_000);
/// Most requests in one burst.
const BURST_MAX: usize = 16;
/// Random bytes for one draw.
const DRAW_BYTES: usize = 96;

/// The state of a client that sends requests at the limits.
#[derive(Debug)]
pub(super) struct LimitProbe {
    generator: Generator,
    /// The calls without an outcome.
    calls: BTreeSet<Call>,
    due: Time,
}

impl LimitProbe {
    /// Handles the outcome of one of its calls. Returns false for all other events.
    pub(super) fn take(&mut self, news: &News) -> bool {
        match news {
            News::Answered { call, response } if self.calls.remove(call) => {
                self.generator.observe(response);
                true
            }
            News::CallFailed { call, .. } | News::CallUnknown { call, .. } => self.calls.remove(call),
            _ => false,
        }
    }

    /// Forgets the calls, because the client restarts and numbers its calls again.
    pub(super) fn forget_calls(&mut self) {
        self.calls.clear();
    }
}

impl Client {
    /// Lets this client send requests at the limits.
    pub(in super::super) fn probe_limits(&mut self) {
        self.limits =
            Some(LimitProbe { generator: Generator::new(BURST_MAX), calls: BTreeSet::new(), due: Time(0) });
    }

    /// Sends the next requests if they are due. Returns the time of the next draw.
    pub(super) fn send_at_limits(&mut self, now: Time) -> Time {
        let Some(mut probe) = self.limits.take_if(|_| !self.stopping) else { return NEVER };
        if probe.due <= now {
            probe.due = now + within(&mut self.random, PAUSE_US);
            let mut bytes = [0; DRAW_BYTES];
            self.random.fill_bytes(&mut bytes);
            for input in probe.generator.draw(&mut Source::new(&bytes)).into_iter().filter(is_sendable) {
                let (time, deadline) = (self.time(now), self.deadline(now, DEADLINE_US));
                probe.calls.insert(match input {
                    Input::Transaction(transaction) => {
                        self.session.transact_once(time, transaction, deadline)
                    }
                    Input::Request(request) => self.session.call(time, request, deadline),
                });
            }
        }
        self.limits.insert(probe).due
    }
}

/// Whether the library sends this input. It rejects some oversized requests itself.
fn is_sendable(input: &Input) -> bool {
    let request = input.clone().into_request(IdempotencyKey { id: [0; 16], until_ms: 0 });
    frame::encode_request(RequestId::NONE, &Context::default(), &request).is_ok()
}
