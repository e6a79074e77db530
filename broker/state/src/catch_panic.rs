//! Converts a panic into an error, for code that only reads the state or modifies a copy of it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use thiserror::Error;

/// The message of a caught panic. The panic hook has already printed it with its source location.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("a bug in sequor caused a panic: {0}")]
pub struct CaughtPanic(String);

/// Runs the closure `work` and catches its panic. After an error, the caller must discard everything that the closure
/// may have changed.
///
/// # Errors
/// Returns [`CaughtPanic`] if `work` panics.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, CaughtPanic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        CaughtPanic(
            text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned(),
        )
    })
}
