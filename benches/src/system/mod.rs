//! The system tests, which check guarantees instead of measuring performance. `benches/system` has those that are
//! scripts.

pub(crate) mod simulate;
pub(crate) mod torture;
