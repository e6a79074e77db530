//! The leader's request path: queueing, evaluation, proposal and response.
//!
//! [`Leader`] owns the state of one term, and borrows the rest of the core through a [`LeaderContext`]. The core owns
//! the request queue and the pending responses, because a follower uses them for reads.

mod admission;
mod commit_window;
mod context;
mod evaluation;
mod failed_transactions;
mod fair_queue;
mod leader_initiated_operations;
mod membership;
mod next_entry_builder;
pub(super) mod pending_responses;
mod proposer;
pub(super) mod request_queue;
mod retry_after_panic;
mod space_shares;
mod tracked_deadlines;

pub(super) use self::{admission::Leader, context::LeaderContext, space_shares::CheckpointSize};
