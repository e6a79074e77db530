//! The commands for one at a time: `lock`, `elect`, `lease`, `guard` and `reboot-lock`.

pub(crate) mod guard;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod reboot_lock;
