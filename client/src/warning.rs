//! Warnings about mistakes that no return value can report.

use std::{error::Error, iter};

/// The default `tracing` target of these warnings.
pub(crate) const TARGET: &str = "sequor_client::usage";

/// Logs a warning with `tracing`, or prints it to stderr if the program has no subscriber. Otherwise a first program
/// would lose records or wait forever without any output.
macro_rules! warn_visibly {
    (target: $target:expr, $($format:tt)*) => {
        if tracing::level_filters::LevelFilter::current() == tracing::level_filters::LevelFilter::OFF {
            eprintln!("sequor: warning: {}", format_args!($($format)*));
        } else {
            tracing::warn!(target: $target, $($format)*);
        }
    };
    ($($format:tt)*) => {
        warn_visibly!(target: crate::warning::TARGET, $($format)*)
    };
}
pub(crate) use warn_visibly;

/// Formats an error and all its sources on one line. Most `tracing` subscribers would print only the first message.
#[must_use]
pub fn format_error_chain(error: &dyn Error) -> String {
    let chain = iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppendError, ConsumerError, Rejection};

    #[test]
    fn error_chain_ends_with_the_root_cause() {
        let error = ConsumerError::Write(AppendError::Rejected(Rejection::SessionExpired));
        let expected = format!("{error}: the data was not written: {}", Rejection::SessionExpired);
        assert_eq!(format_error_chain(&error), expected);
    }
}
