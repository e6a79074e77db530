//! Warnings about mistakes that no return value can report.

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
