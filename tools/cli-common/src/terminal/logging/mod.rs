//! Logging to stderr, as text or as JSON. Logs never contain a client's keys or values.

mod warning_dedup;

use std::{
    io::{self, IsTerminal as _},
    sync::atomic::Ordering,
};

use tracing_subscriber::{
    Layer as _,
    filter::{LevelFilter, Targets},
    fmt,
    layer::SubscriberExt as _,
    registry,
    util::SubscriberInitExt as _,
};

use self::warning_dedup::DedupLayer;
pub use self::warning_dedup::LogDedupOverrides;
pub(crate) use self::warning_dedup::flush_repeat_counts;
use crate::{
    exit_codes::CliError,
    global_flags::{GlobalArgs, LogFormat},
    terminal::{output_queue, stderr},
};

/// Initializes logging to stderr for the whole process, with the filter of `--log`, or else the level `default_level`.
///
/// # Errors
/// Fails if SEQUOR_LOG or SEQUOR_LOG_FORMAT has an invalid value.
pub fn init(global: &GlobalArgs, default_level: LevelFilter) -> Result<(), CliError> {
    let filter = match &global.log {
        Some(filter) => filter.get()?,
        // By default, hide the client library's warnings about outages and usage, because the commands have their own.
        None => Targets::new().with_default(default_level).with_targets(
            ["sequor_client::outage", "sequor_client::usage"].map(|target| (target, LevelFilter::OFF)),
        ),
    };

    let is_terminal = io::stderr().is_terminal();
    let format = match &global.log_format {
        Some(format) => format.get()?,
        None if is_terminal => LogFormat::Text,
        None => LogFormat::Json,
    };
    output_queue::IS_LOG_JSON.store(format == LogFormat::Json, Ordering::Relaxed);

    // `log_internal_errors` would bypass the output queue.
    let log = fmt::layer().with_writer(|| stderr::LogWriter).log_internal_errors(false);
    let log = match format {
        LogFormat::Text if is_terminal => log.with_target(false).boxed(),
        LogFormat::Text => log.with_target(false).with_ansi(false).boxed(),
        LogFormat::Json => log.json().flatten_event(true).boxed(),
    };

    // Only events that pass the filter are counted as repeats.
    registry()
        .with(log)
        .with(DedupLayer)
        .with(filter.with_target(warning_dedup::TARGET, LevelFilter::WARN))
        .init();
    Ok(())
}

/// Returns the environment variables that pass the logging flags on to an external subcommand.
///
/// # Errors
/// Fails in the same cases as [`init`].
pub fn subcommand_env_vars(global: &GlobalArgs) -> Result<Vec<(&'static str, String)>, CliError> {
    let mut variables = Vec::new();
    if let Some(filter) = &global.log {
        variables.push(("SEQUOR_LOG", filter.get()?.to_string()));
    }
    if let Some(format) = &global.log_format {
        let word = if format.get()? == LogFormat::Text { "text" } else { "json" };
        variables.push(("SEQUOR_LOG_FORMAT", word.to_owned()));
    }
    Ok(variables)
}
