//! How a stream is stored in the keys of the cluster.

pub(crate) mod about;
pub(crate) mod chunk;
pub(crate) mod keys;
pub(crate) mod parts;
pub(crate) mod producer;
