//! Leases, and the primitives built on them: locks, elections and fences.
//!
//! | file | contents |
//! |---|---|
//! | `lease.rs`, `keep_alive.rs`, `suspend_aware_clock.rs` | leases and their keep-alive task |
//! | `lock.rs`, `key_watch.rs` | locks and elections |
//! | `shared_lease.rs` | short-lived locks without log entries of their own |
//! | `holder_watcher.rs`, `lock_watcher.rs` | watching the holder of one lock, and all locks |
//! | `fence.rs`, `stale_holder_reports.rs`, `token_validator.rs` | fences, rejected writes, and fencing outside the cluster |

pub(crate) mod fence;
pub(crate) mod holder_watcher;
pub(crate) mod keep_alive;
mod key_watch;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod lock_admin;
pub(crate) mod lock_watcher;
pub(crate) mod shared_lease;
pub(crate) mod stale_holder_reports;
pub(crate) mod suspend_aware_clock;
pub(crate) mod token_validator;
