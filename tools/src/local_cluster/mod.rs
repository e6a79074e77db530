//! Local clusters that `dev`, `quickstart` and `bench` start, the emulated network between their brokers, and the load
//! generator that measures them.

pub(crate) mod bench;
pub mod bench_cluster;
pub mod cluster;
pub mod dev;
pub mod load_generator;
pub mod network_emulator;
pub mod network_latency;
pub mod open_loop;
pub mod process_stats;
pub(crate) mod quickstart;
pub mod work_dir;
