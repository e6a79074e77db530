//! The leader's request path: queueing, evaluation, proposal and response.

pub(super) mod admission;
mod commit_window;
mod fair_queue;
mod leader_initiated_operations;
pub(super) mod leader_state;
pub(super) mod membership;
mod next_entry_builder;
pub(super) mod pending_responses;
pub(super) mod request_queue;
mod retry_after_panic;
pub(super) mod send_responses;
mod tracked_deadlines;
