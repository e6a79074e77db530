//! How a stream is stored in the keys of the cluster.

pub(crate) mod key_layout;
pub(crate) mod message_chunk;
pub(crate) mod metadata;
pub(crate) mod multipart_chunks;
pub(crate) mod producer_state;
