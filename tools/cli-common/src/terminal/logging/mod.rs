//! Logs: on stderr, as text or as JSON, never with a client's keys or values.

mod repeats;

pub use self::repeats::SpecialTargets;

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

use self::repeats::Repeats;
pub(crate) use self::repeats::tell_the_rest;
use crate::{global::{Global, LogFormat}, exit::Failure, terminal::{outlet, stderr}};

/// Sends the log of the whole process to stderr: what was asked for, else from the usual level on.
///
/// # Errors
/// If SEQUOR_LOG names a level that is none, or SEQUOR_LOG_FORMAT a format.
pub fn start(global: &Global, usual: LevelFilter) -> Result<(), Failure> {
    let filter = match &global.log {
        Some(filter) => filter.get()?,
        // The commands say it in their own words.
        None => Targets::new().with_default(usual).with_target("sequor_client::outage", LevelFilter::OFF),
    };
    let is_terminal = io::stderr().is_terminal();
    let format = match &global.log_format {
        Some(format) => format.get()?,
        None if is_terminal => LogFormat::Text,
        None => LogFormat::Json,
    };
    outlet::IS_LOG_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
    // `log_internal_errors` would print past the queue.
    let log = fmt::layer().with_writer(|| stderr::Log).log_internal_errors(false);
    let log = match format {
        LogFormat::Text if is_terminal => log.with_target(false).boxed(),
        LogFormat::Text => log.with_target(false).with_ansi(false).boxed(),
        LogFormat::Json => log.json().flatten_event(true).boxed(),
    };
    // Only what has passed the filter is counted.
    registry().with(log).with(Repeats).with(filter.with_target(repeats::TARGET, LevelFilter::WARN)).init();
    Ok(())
}

/// The variables by which a program beside this one logs as this one was asked to.
///
/// # Errors
/// As [`start`].
pub fn variables(global: &Global) -> Result<Vec<(&'static str, String)>, Failure> {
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
