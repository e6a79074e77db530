//! Leases, and what is made of them: locks, elections and fences.
//!
//! | file | noun |
//! |---|---|
//! | `lease.rs`, `keeper.rs`, `stopwatch.rs` | a lease, and who keeps it alive |
//! | `lock.rs`, `reboot_lock.rs` | a lock of a process, and one of a machine |
//! | `observer.rs`, `lock_watcher.rs` | who holds one lock, and all of them |
//! | `guard.rs`, `superseded.rs`, `token_guard.rs` | fences: in the cluster, who has met them, and outside |

pub(crate) mod guard;
pub(crate) mod keeper;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod lock_watcher;
pub(crate) mod observer;
pub(crate) mod reboot_lock;
pub(crate) mod stopwatch;
pub(crate) mod superseded;
pub(crate) mod token_guard;
