//! The flags that every command has, and how the values of flags are read.

use std::{path::PathBuf, time::Duration};

use clap::ValueEnum;
use sequor_client::protocol::limits::{
    LEASE_TTL_MS_MAX, NAME_BYTES_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN,
};
use tracing_subscriber::filter::{LevelFilter, Targets};

use crate::setting::{Read, Setting, unless_empty};

/// Flags that every command has.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Options of every command")]
pub struct Global {
    /// The cluster to use: path of a context file, which `certs init` writes.
    ///
    /// Default: ./sequor-dev/context.toml; if there is none, sequor/context.toml in your configuration directory.
    #[arg(long, global = true, env = unless_empty("SEQUOR_CONTEXT"), value_name = "FILE")]
    pub context: Option<PathBuf>,

    /// Longest wait for one answer, such as 500ms, 30s or 2min. A number alone is in seconds. Changes of leader are
    /// part of the wait.
    #[arg(long, global = true, env = unless_empty("SEQUOR_DEADLINE"), value_name = "TIME", default_value = "60s",
          value_parser = Read(deadline))]
    pub deadline: Setting<Duration>,

    /// Token of a lock that you hold: brokers refuse writes to a guarded scope without its newest token. Can be
    /// repeated. `sequor lock` passes its token to the command that it runs.
    #[arg(long = "token", global = true, env = unless_empty("SEQUOR_TOKEN"), value_name = "N", value_delimiter = ',')]
    pub tokens: Vec<u64>,

    /// What to log on stderr: error, warn, info, debug, trace, or a filter such as `warn,sequor_broker=debug`.
    ///
    /// Default: info for `serve`, warn for other commands.
    #[arg(long, global = true, env = unless_empty("SEQUOR_LOG"), value_name = "LEVEL", value_parser = Read(log_filter))]
    pub log: Option<Setting<Targets>>,

    /// How to write the log: text or json. Default: text on a terminal, and json elsewhere.
    #[arg(long, global = true, env = unless_empty("SEQUOR_LOG_FORMAT"), value_name = "FORMAT",
          value_parser = Read(log_format))]
    pub log_format: Option<Setting<LogFormat>>,
}

/// How to print a result that is not a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shape {
    /// For people.
    Table,
    /// JSON, for programs.
    Json,
}

/// How a line of the log looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One object on each line.
    Json,
}

/// Shortest and longest deadline that a request can carry.
const DEADLINE_BOUNDS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(600);

/// Reads a time with its unit, or a number of seconds.
///
/// # Errors
/// If `text` is neither.
pub fn duration(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().map(Duration::from_secs);
    let time = seconds.or_else(|_| humantime::parse_duration(text));
    time.map_err(|_| "it has to be a time, such as 30s, 500ms or 2min".to_owned())
}

const TTL_MIN: Duration = Duration::from_millis(SESSION_TTL_MS_MIN);

/// Parses how long others wait when a process dies, as [`duration`] does.
///
/// # Errors
/// If it is no time, or if nobody may have others wait for so long.
pub fn lifetime(text: &str) -> Result<Duration, String> {
    within(&(TTL_MIN..=Duration::from_millis(SESSION_TTL_MS_MAX)), duration(text)?)
}

/// Parses how long a lease or a key lives, as [`duration`] does.
///
/// # Errors
/// If it is no time, or if no lease can live so long.
pub fn lease_lifetime(text: &str) -> Result<Duration, String> {
    within(&(TTL_MIN..=Duration::from_millis(LEASE_TTL_MS_MAX)), duration(text)?)
}

fn deadline(text: &str) -> Result<Duration, String> {
    within(&DEADLINE_BOUNDS, duration(text)?)
}

fn within(bounds: &std::ops::RangeInclusive<Duration>, time: Duration) -> Result<Duration, String> {
    if bounds.contains(&time) {
        return Ok(time);
    }
    let (least, most) = (bounds.start(), bounds.end());
    Err(format!(
        "it has to be between {} and {}",
        humantime::format_duration(*least),
        humantime::format_duration(*most)
    ))
}

/// Reads the name of something.
///
/// # Errors
/// If nothing can be called so. An empty name comes from a variable that is not set.
pub fn name(text: &str) -> Result<String, String> {
    match text.len() {
        1..=NAME_BYTES_MAX => Ok(text.to_owned()),
        found => Err(format!("it has {found} bytes, and must have 1 to {NAME_BYTES_MAX}")),
    }
}

/// As [`name`], for what people compare by eye.
///
/// # Errors
/// As [`name`], and if it has control characters, as from a file with Windows line ends.
pub fn plain_name(text: &str) -> Result<String, String> {
    match text.contains(char::is_control) {
        true => Err("it has a control character, such as the line end of a Windows file".to_owned()),
        false => name(text),
    }
}

/// Reads a whole number.
///
/// # Errors
/// If `text` is not a whole number, or is too large.
pub fn number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("it has to be a whole number, from 0 to {}", u64::MAX))
}

/// Reads the format of the log.
///
/// # Errors
/// In words, if it is none.
fn log_format(text: &str) -> Result<LogFormat, String> {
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
fn log_filter(text: &str) -> Result<Targets, String> {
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
        let some = log_filter("warn,sequor_broker=debug").unwrap();
        assert!(some.would_enable("sequor_broker::io", &Level::DEBUG));
        assert!(some.would_enable("quinn", &Level::WARN) && !some.would_enable("quinn", &Level::INFO));
        assert!(!log_filter("off").unwrap().would_enable("sequor_broker", &Level::ERROR));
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
            assert!(log_filter(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_deadline_is_in_seconds_or_has_a_unit_and_has_bounds() {
        assert_eq!(deadline("1500ms"), Ok(Duration::from_millis(1500)));
        assert_eq!(deadline("2min"), Ok(Duration::from_secs(120)));
        assert_eq!(deadline("30"), Ok(Duration::from_secs(30)));
        for wrong in ["", "0", "0s", "1h", "3600", "-1", "soon"] {
            assert!(deadline(wrong).is_err(), "{wrong}");
        }
    }
}
