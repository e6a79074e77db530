//! Records: written exactly once, and read without a gap.

pub(crate) mod callers;
pub(crate) mod once;
pub(crate) mod pipeline;
pub(crate) mod producer;
pub(crate) mod receipt;
pub(crate) mod tail;
