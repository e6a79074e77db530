//! Clusters that a command makes for itself, and what is shown and measured on them.

pub(crate) mod bench;
pub mod cluster;
pub mod dev;
pub mod load;
pub mod place;
pub(crate) mod quickstart;
