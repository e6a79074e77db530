//! What a broker does with a request that it has to decide: from the queue to the answer.

pub(super) mod admission;
mod backoff;
mod draft;
pub(super) mod head;
mod internal;
pub(super) mod membership;
pub(super) mod queue;
pub(super) mod replies;
pub(super) mod waiting;
