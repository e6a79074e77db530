//! Values that come from a flag or an environment variable, with deferred validation of the variable.

use std::{env, ffi::OsStr};

use clap::{
    Arg, Command,
    builder::{self, Resettable, TypedValueParser},
    parser::ValueSource,
};

use crate::exit_codes::{CliError, CliExitCode};

/// A value from a flag or an environment variable. The flag overrides the variable.
///
/// An invalid flag is rejected during parsing, because the user has just typed it. An invalid variable may have been
/// set long ago for another command, so only commands that use the value reject it. Whitespace around a variable's
/// value is ignored, because variables are often filled from files.
#[derive(Clone, Debug)]
pub struct FlagOrEnvValue<T> {
    value: Result<T, CliError>,
    is_default: bool,
}

/// The environment variable of a flag, for `#[arg(env = …)]`. An empty variable counts as not set.
#[must_use]
pub fn env_unless_empty(name: &'static str) -> Resettable<builder::OsStr> {
    match env::var_os(name) {
        Some(value) if value.is_empty() => Resettable::Reset,
        _ => Resettable::Value(name.into()),
    }
}

/// Returns the usage error for an environment variable with an invalid value.
pub fn invalid_env_var_error(variable: &str, value: &str, reason: &str) -> CliError {
    CliExitCode::Usage.with_message(format!("{variable}={value} in the environment: {reason}"))
}

impl<T: Clone> FlagOrEnvValue<T> {
    /// Returns the value.
    ///
    /// # Errors
    /// Fails with a usage error if the value comes from an environment variable and is invalid.
    pub fn get(&self) -> Result<T, CliError> {
        self.value.clone()
    }

    /// Returns whether the value was set by a flag or a variable, as opposed to being the default.
    pub fn is_explicit(&self) -> bool {
        !self.is_default
    }
}

/// A clap value parser for a [`FlagOrEnvValue`]. It wraps a parse function whose error describes the expected format.
#[derive(Clone, Copy, Debug)]
pub struct FlagOrEnvParser<T>(pub fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for FlagOrEnvParser<T> {
    type Value = FlagOrEnvValue<T>;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: &OsStr,
    ) -> Result<FlagOrEnvValue<T>, clap::Error> {
        self.parse_ref_(command, arg, text, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: &OsStr,
        source: ValueSource,
    ) -> Result<FlagOrEnvValue<T>, clap::Error> {
        let is_default = source == ValueSource::DefaultValue;
        let Some(variable) = arg.and_then(Arg::get_env).filter(|_| source == ValueSource::EnvVariable) else {
            return self
                .0
                .parse_ref(command, arg, text)
                .map(|value| FlagOrEnvValue { value: Ok(value), is_default });
        };

        let read = text.to_str().ok_or_else(|| "not valid UTF-8".to_owned());
        let read = read.map(str::trim_ascii).and_then(self.0);
        let value = read.map_err(|reason| {
            invalid_env_var_error(&variable.to_string_lossy(), &text.to_string_lossy(), &reason)
        });
        Ok(FlagOrEnvValue { value, is_default })
    }
}
