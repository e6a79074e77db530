//! Integration with the operating system: signals, and notifications to a service manager.

pub mod signals;
pub(super) mod systemd_notify;
