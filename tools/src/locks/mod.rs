//! The mutual exclusion commands: `lock`, `elect`, `lease`, `fence` and `reboot-lock`.

pub(crate) mod fence;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod reboot_lock;
