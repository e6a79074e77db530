//! Local clusters that `dev`, `quickstart` and `bench` start, and the load generator that measures them.

pub(crate) mod bench;
pub mod cluster;
pub mod dev;
pub mod load_generator;
pub(crate) mod quickstart;
pub mod work_dir;
