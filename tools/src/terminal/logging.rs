//! Logs: on stderr, as text or as JSON, never with a client's keys or values.

mod repeats;

use std::{
    io::{self, IsTerminal as _},
    sync::OnceLock,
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
use crate::{
    command_line::global::Global,
    exit::Failure,
    terminal::{stderr, words::plain_count},
};

/// How a line of the log looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One object on each line.
    Json,
}

/// The format of this process, if it has a log.
static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// Sends the log of the whole process to stderr: what was asked for, else from the usual level on.
///
/// # Errors
/// If SEQUOR_LOG names a level that is none, or SEQUOR_LOG_FORMAT a format.
pub(crate) fn start(global: &Global, usual: LevelFilter) -> Result<(), Failure> {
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
    // `log_internal_errors` would print past the queue.
    let log = fmt::layer().with_writer(|| stderr::Log).log_internal_errors(false);
    let log = match FORMAT.get_or_init(|| format) {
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
pub(crate) fn variables(global: &Global) -> Result<Vec<(&'static str, String)>, Failure> {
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

/// The line that stands in the place of what was dropped.
pub(crate) fn dropped(lines: usize, bytes: usize, output: &str) -> String {
    let (some, size) = (plain_count(lines as u64, "line"), plain_count(bytes as u64, "byte"));
    let message = format!("dropped {some} ({size}) here: {output} was not read in time");
    match FORMAT.get() {
        Some(LogFormat::Json) => {
            let timestamp = jiff::Timestamp::now().to_string();
            let line = serde_json::json!({
                "timestamp": timestamp, "level": "WARN", "message": message, "lines": lines, "bytes": bytes,
            });
            line.to_string()
        }
        _ => format!("sequor: {message}"),
    }
}

/// Reads a format.
///
/// # Errors
/// In words, if it is none.
pub(crate) fn format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("it is text or json".to_owned()),
    }
}

/// Reads levels by commas: for all, or for one part of the program. To the library's own reader a word that is no level
/// is somebody of whom all is meant: a level with a wrong letter would be silence.
///
/// # Errors
/// In words, if one of them is no level, or does not say of whom one is meant.
pub(crate) fn filter(text: &str) -> Result<Targets, String> {
    text.split(',').try_fold(Targets::new(), |targets, word| {
        let unlike = || {
            format!(
                "{word:?} is not a log level: it is error, warn, info, debug, trace, or a filter such as \
                 sequor_broker=debug"
            )
        };
        let level = |of: &str| of.parse::<LevelFilter>().ok().filter(|_| !of.is_empty()).ok_or_else(unlike);
        match word.split_once('=') {
            None => Ok(targets.with_default(level(word)?)),
            Some((part, of)) if is_path(part) => Ok(targets.with_target(part, level(of)?)),
            Some(_) => Err(unlike()),
        }
    })
}

/// Whether it can be the name of a module.
fn is_path(part: &str) -> bool {
    !part.is_empty() && part.chars().all(|letter| letter.is_alphanumeric() || "_:".contains(letter))
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_filter_is_levels_for_all_or_for_some() {
        let some = filter("warn,sequor_broker=debug").unwrap();
        assert!(some.would_enable("sequor_broker::io", &Level::DEBUG));
        assert!(some.would_enable("quinn", &Level::WARN) && !some.would_enable("quinn", &Level::INFO));
        assert!(!filter("off").unwrap().would_enable("sequor_broker", &Level::ERROR));
        for wrong in [
            "",
            "wran",
            "warn,sequor_broker",
            "warn,",
            "=x",
            "sequor_broker=loud",
            "sequor_broker=",
            "warn, quinn=info",
        ] {
            assert!(filter(wrong).is_err(), "{wrong:?}");
        }
    }
}
