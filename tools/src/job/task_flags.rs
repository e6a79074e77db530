//! The flags that `once`, `run` and `cron` share: when a command may run again, and how an operator resolves it.

use std::{fs, path::Path, time::Duration};

use clap::ValueEnum;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::parse_duration,
};
use sequor_jobs::{RetryOn, RetryOptions, TaskResolution};

// When a command may run again. A step of a job file has keys with the same names.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RetryArgs {
    /// Command that checks whether the task took effect: exit code 0 means yes, and 1 with nothing on stderr means no.
    /// It runs after a failure and before each further attempt. Its stdout stands in for the command's. It runs
    /// without a shell; quotes group words.
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    pub(super) check: Option<CommandArgv>,

    /// How long after a failed attempt its effect can still arrive. The command runs again only if --check reports not
    /// done after this time. Default: 30s.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) grace: Option<Duration>,

    /// Exit codes that mean that the command had no effect, such as 75 or 6,7. `any` declares the command safe to
    /// repeat after every failure, including a crash.
    #[arg(long, value_name = "CODES")]
    pub(super) retry_on: Option<RetryOn>,

    /// Number of retries after a failure. A retry needs the permission of --check or --retry-on.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(super) retries: u32,

    /// Delay before the first retry. It doubles with each retry, up to 1h. Default: 1s.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) backoff: Option<Duration>,
}

impl RetryArgs {
    /// Returns the options with their defaults. Fails if one of them could have no effect.
    pub(crate) fn to_retry_options(&self) -> Result<RetryOptions, CliError> {
        if self.grace.is_some() && self.check.is_none() {
            return Err(CliExitCode::Usage.with_message("`grace` has no effect without `check`"));
        }
        if self.backoff.is_some() && self.retries == 0 {
            return Err(CliExitCode::Usage.with_message("`backoff` has no effect without `retries`"));
        }

        let mut options = RetryOptions::default();
        options.check = self.check.clone().map(|CommandArgv(words)| words).unwrap_or_default();
        options.grace = self.grace.unwrap_or(options.grace);
        options.retry_on = self.retry_on.clone();
        options.retries = self.retries;
        options.backoff = self.backoff.unwrap_or(options.backoff);

        options.validate().map_err(|error| CliExitCode::Usage.with_message(error.to_string()))?;
        Ok(options)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ResolutionArg {
    Done,
    Again,
}

impl ResolutionArg {
    /// Returns the resolution, with the contents of the `--result` file.
    pub(crate) fn into_task_resolution(self, result: Option<&Path>) -> Result<TaskResolution, CliError> {
        let read = |path: &Path| fs::read(path).context(|| format!("cannot read {}", path.display()));
        match self {
            Self::Done => Ok(TaskResolution::Done(result.map(read).transpose()?.map(Into::into))),
            Self::Again if result.is_some() => {
                Err(CliExitCode::Usage.with_message("--result requires the outcome `done`"))
            }
            Self::Again => Ok(TaskResolution::Again),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct CommandArgv(pub(super) Vec<String>);

/// Returns the first unquoted shell metacharacter.
fn find_shell_metacharacter(text: &str) -> Option<char> {
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None | Some('"'), '\\') => _ = characters.next(),
            (None, '\'' | '"') => quote = Some(character),
            (None, '|' | '&' | ';' | '<' | '>' | '$' | '`' | '*' | '\n') => return Some(character),
            _ => _ = quote.take_if(|quote| *quote == character),
        }
    }
    None
}

fn parse_command(text: &str) -> Result<CommandArgv, String> {
    // Reject shell metacharacters, because the command runs without a shell. As a literal argument, one would make the
    // check fail, which could be mistaken for "not done".
    if let Some(character) = find_shell_metacharacter(text) {
        return Err(format!(
            "the command runs without a shell, so {character:?} would be an argument. Use \"sh -c '…'\" or a script"
        ));
    }
    let words = shlex::split(text).filter(|words| !words.is_empty());
    words.map(CommandArgv).ok_or_else(|| "expected a command with balanced quotes".to_owned())
}
