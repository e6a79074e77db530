//! The operations on ports, pipes and signals that differ between operating systems.
//!
//! `linux` and `portable` have the same interface. `--cfg sequor_portable` selects `portable` on Linux, to test it.

#[cfg(all(target_os = "linux", not(sequor_portable)))]
mod linux;
#[cfg(any(not(target_os = "linux"), sequor_portable))]
mod portable;

#[cfg(all(target_os = "linux", not(sequor_portable)))]
pub(crate) use self::linux::*;
#[cfg(any(not(target_os = "linux"), sequor_portable))]
pub(crate) use self::portable::*;
