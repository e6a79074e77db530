//! Turns a panic into an error, for code that works on a copy of the state or only reads it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use thiserror::Error;

/// The message of a panic that was caught. The panic hook has already printed it, with its place in the code.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("a bug in sequor caused a panic: {0}")]
pub struct Panic(String);

/// Runs `work`. After an error, the caller must discard everything that `work` may have changed.
///
/// # Errors
/// Returns [`Panic`] if `work` panics.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        Panic(text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned())
    })
}
