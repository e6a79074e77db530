//! Deliberate bugs that sequor's checkers must find. This crate is internal to sequor, and has no stable API.
//!
//! The bugs exist only in a build with `--cfg sequor_bugs`, which `tools/scripts/with-bugs.sh` sets and no Cargo
//! feature does. In such a build, the environment variable `SEQUOR_BUG` names the active variant of `Bug` (`bug.rs`).

#![cfg_attr(not(sequor_bugs), no_std)]

#[cfg(sequor_bugs)]
mod bug;

#[cfg(sequor_bugs)]
pub use bug::Bug;

/// Injects a bug with one statement. A normal build omits that statement, so the code around it is the correct code.
///
/// The first argument is a variant of `Bug`, with an optional condition. The second is the effect of the active bug:
/// an expression to run, or a `let` that replaces the value of an existing variable.
///
/// ```
/// # use sequor_injected_bugs::inject_bug;
/// fn next_epoch(epoch: u64) -> u64 {
///     inject_bug!(EpochReused, return epoch);
///     epoch + 1
/// }
/// assert_eq!(next_epoch(1), 2);
///
/// let position = 8;
/// inject_bug!(ValueMisplaced if position > 0, let position = position - 1);
/// assert_eq!(position, 8);
/// ```
#[macro_export]
macro_rules! inject_bug {
    ($bug:ident $(if $condition:expr)?, let $variable:ident = $value:expr) => {
        #[cfg(sequor_bugs)]
        let $variable = if $crate::Bug::$bug.is_active() $(&& $condition)? { $value } else { $variable };
    };
    ($bug:ident $(if $condition:expr)?, $effect:expr) => {
        #[cfg(sequor_bugs)]
        if $crate::Bug::$bug.is_active() $(&& $condition)? {
            $effect;
        }
    };
}
