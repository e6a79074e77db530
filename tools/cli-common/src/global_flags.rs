//! The global flags, and value parsers that several commands share.

use std::{path::PathBuf, time::Duration};

use clap::ValueEnum;
use sequor_client::{
    Config,
    protocol::limits::{LEASE_TTL_MS_MAX, NAME_BYTES_MAX, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN},
};
use tracing_subscriber::filter::{LevelFilter, Targets};

use crate::flag_or_env::{FlagOrEnvParser, FlagOrEnvValue, env_unless_empty};

/// Flags that every command accepts.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Context file of the cluster to use, as written by `certs init`.
    ///
    /// Default: sequor-dev/context.toml in this directory or a parent, otherwise sequor/context.toml in your
    /// configuration directory. `SEQUOR_CONNECT=HOST:PORT,...` replaces its addresses, for example with that of a
    /// port-forward.
    #[arg(long, global = true, env = env_unless_empty("SEQUOR_CONTEXT"), value_name = "FILE")]
    pub context: Option<PathBuf>,

    /// Timeout for each request, including leader failovers: 500ms, 30s, 2min. A bare number means seconds.
    #[arg(long, global = true, env = env_unless_empty("SEQUOR_REQUEST_TIMEOUT"), value_name = "TIME", default_value = "60s",
          value_parser = FlagOrEnvParser(parse_request_timeout))]
    pub request_timeout: FlagOrEnvValue<Duration>,

    /// Fencing token of a lock that you hold. Brokers reject writes to a fenced scope without its current token. Can be
    /// repeated. `sequor lock` passes its token to the command that it runs.
    #[arg(long = "fencing-token", global = true, env = env_unless_empty("SEQUOR_FENCING_TOKEN"), value_name = "N", value_delimiter = ',')]
    pub tokens: Vec<u64>,

    /// Log level on stderr: error, warn, info, debug, trace, or a filter such as `warn,sequor_broker=debug`.
    ///
    /// Default: info for `serve`, warn for other commands.
    #[arg(long, global = true, env = env_unless_empty("SEQUOR_LOG"), value_name = "LEVEL")]
    #[arg(value_parser = FlagOrEnvParser(parse_log_filter))]
    pub log: Option<FlagOrEnvValue<Targets>>,

    /// Log format: text or json. Default: text on a terminal, otherwise json.
    #[arg(long, global = true, env = env_unless_empty("SEQUOR_LOG_FORMAT"), value_name = "FORMAT",
          value_parser = FlagOrEnvParser(parse_log_format))]
    pub log_format: Option<FlagOrEnvValue<LogFormat>>,
}

/// Output format for results that are not streamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text.
    Table,
    /// JSON, for scripts.
    Json,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses a duration with a unit, or a bare number of seconds.
///
/// # Errors
/// Returns a message for the user if `text` is neither.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().map(Duration::from_secs);
    let time = seconds.or_else(|_| humantime::parse_duration(text));
    time.map_err(|_| "expected a duration such as 30s, 500ms or 2min".to_owned())
}

const TTL_MIN: Duration = Duration::from_millis(SESSION_TTL_MS_MIN);

/// Parses a session TTL, in the format of [`parse_duration`]. The TTL is how long other clients wait after a process
/// dies.
///
/// # Errors
/// Returns a message for the user if `text` is not a duration, or is outside the range allowed for sessions.
pub fn parse_session_ttl(text: &str) -> Result<Duration, String> {
    check_duration_range(&(TTL_MIN..=Duration::from_millis(SESSION_TTL_MS_MAX)), parse_duration(text)?)
}

/// Parses the TTL of a lease or a key, in the format of [`parse_duration`].
///
/// # Errors
/// Returns a message for the user if `text` is not a duration, or is outside the range allowed for leases.
pub fn parse_lease_ttl(text: &str) -> Result<Duration, String> {
    check_duration_range(&(TTL_MIN..=Duration::from_millis(LEASE_TTL_MS_MAX)), parse_duration(text)?)
}

fn parse_request_timeout(text: &str) -> Result<Duration, String> {
    check_duration_range(&Config::REQUEST_TIMEOUT_RANGE, parse_duration(text)?)
}

fn check_duration_range(
    bounds: &std::ops::RangeInclusive<Duration>,
    time: Duration,
) -> Result<Duration, String> {
    if bounds.contains(&time) {
        return Ok(time);
    }

    let least = bounds.start();
    let most = bounds.end();
    Err(format!(
        "must be between {} and {}",
        humantime::format_duration(*least),
        humantime::format_duration(*most)
    ))
}

/// Parses a name argument, and checks its length.
///
/// # Errors
/// Returns a message for the user if the name is too long or empty. An empty name usually comes from an unset shell
/// variable.
pub fn parse_name(text: &str) -> Result<String, String> {
    match text.len() {
        1..=NAME_BYTES_MAX => Ok(text.to_owned()),
        found => Err(format!("must be 1 to {NAME_BYTES_MAX} bytes long, but is {found}")),
    }
}

/// Parses a [`parse_name`] that users compare visually, so that it must not contain invisible characters.
///
/// # Errors
/// Fails like [`parse_name`], and also if `text` contains a control character, such as the CR of a Windows line ending.
pub fn parse_printable_name(text: &str) -> Result<String, String> {
    if text.contains(char::is_control) {
        Err("contains a control character, such as a Windows line ending".to_owned())
    } else {
        parse_name(text)
    }
}

/// Parses an unsigned integer.
///
/// # Errors
/// Returns a message for the user if `text` is not an integer in the range of `u64`.
pub fn parse_number(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("expected an integer from 0 to {}", u64::MAX))
}

/// Parses the value of `--log-format`.
///
/// # Errors
/// Returns a message for the user if `text` is neither `text` nor `json`.
fn parse_log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected text or json".to_owned()),
    }
}

/// Parses a comma-separated list of log directives, each a level or `TARGET=LEVEL`. The parser of `tracing_subscriber`
/// treats an unknown word as a target, so a misspelled level would silently disable logging.
///
/// # Errors
/// Returns a message for the user if a directive has an invalid level or target.
fn parse_log_filter(text: &str) -> Result<Targets, String> {
    text.split(',').try_fold(Targets::new(), |targets, word| {
        let invalid = || {
            format!(
                "{word:?} is not a log level: expected error, warn, info, debug, trace, or a filter such as \
                 sequor_broker=debug"
            )
        };
        let level = |of: &str| of.parse::<LevelFilter>().ok().filter(|_| !of.is_empty()).ok_or_else(invalid);
        match word.split_once('=') {
            None => Ok(targets.with_default(level(word)?)),
            Some((target, of)) if is_module_path(target) => Ok(targets.with_target(target, level(of)?)),
            Some(_) => Err(invalid()),
        }
    })
}

/// Returns whether the text can be a Rust module path.
fn is_module_path(target: &str) -> bool {
    !target.is_empty() && target.chars().all(|letter| letter.is_alphanumeric() || "_:".contains(letter))
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn log_filter_accepts_default_and_per_target_levels() {
        let some = parse_log_filter("warn,sequor_broker=debug").unwrap();
        assert!(some.would_enable("sequor_broker::io", &Level::DEBUG));
        assert!(some.would_enable("quinn", &Level::WARN) && !some.would_enable("quinn", &Level::INFO));
        assert!(!parse_log_filter("off").unwrap().would_enable("sequor_broker", &Level::ERROR));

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
            assert!(parse_log_filter(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn request_timeout_parses_units_and_enforces_its_range() {
        assert_eq!(parse_request_timeout("1500ms"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_request_timeout("2min"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_request_timeout("30"), Ok(Duration::from_secs(30)));
        for wrong in ["", "0", "0s", "1h", "3600", "-1", "soon"] {
            assert!(parse_request_timeout(wrong).is_err(), "{wrong}");
        }
    }
}
