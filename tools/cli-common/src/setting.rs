//! A value from a flag or from an environment variable.
//!
//! A wrong flag is refused when the command line is read, because the user has just typed it. A wrong variable may have
//! been set long ago, for another command. So only a command that uses its value refuses it. A flag overrides the
//! variable. A variable is often filled from a file, and so white space around its value does not count.

use std::{env, ffi::OsStr};

use clap::{
    Arg, Command,
    builder::{self, Resettable, TypedValueParser},
    parser::ValueSource,
};

use crate::exit::{Exit, Failure};

/// A value from a flag or a variable: see the file's header.
#[derive(Clone, Debug)]
pub struct Setting<T> {
    value: Result<T, Failure>,
    is_default: bool,
}

/// The environment variable of a flag, for `#[arg(env = …)]`. An empty variable counts as not set.
#[must_use]
pub fn unless_empty(name: &'static str) -> Resettable<builder::OsStr> {
    match env::var_os(name) {
        Some(value) if value.is_empty() => Resettable::Reset,
        _ => Resettable::Value(name.into()),
    }
}

/// A variable has a value that cannot be used.
pub fn wrong_variable(variable: &str, value: &str, reason: &str) -> Failure {
    Exit::Usage.because(format!("{variable}={value} in the environment: {reason}"))
}

impl<T: Clone> Setting<T> {
    /// The value.
    ///
    /// # Errors
    /// If it comes from a variable and is wrong.
    pub fn get(&self) -> Result<T, Failure> {
        self.value.clone()
    }

    /// Whether somebody has said it.
    pub fn is_given(&self) -> bool {
        !self.is_default
    }
}

/// How the text of a flag or a variable is read. Its error says in words what the text has to be.
#[derive(Clone, Copy, Debug)]
pub struct Read<T>(pub fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for Read<T> {
    type Value = Setting<T>;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: &OsStr,
    ) -> Result<Setting<T>, clap::Error> {
        self.parse_ref_(command, arg, text, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: &OsStr,
        source: ValueSource,
    ) -> Result<Setting<T>, clap::Error> {
        let is_default = source == ValueSource::DefaultValue;
        let Some(variable) = arg.and_then(Arg::get_env).filter(|_| source == ValueSource::EnvVariable) else {
            return self
                .0
                .parse_ref(command, arg, text)
                .map(|value| Setting { value: Ok(value), is_default });
        };
        let read = text.to_str().ok_or_else(|| "it is not UTF-8".to_owned());
        let read = read.map(str::trim_ascii).and_then(self.0);
        let value = read
            .map_err(|reason| wrong_variable(&variable.to_string_lossy(), &text.to_string_lossy(), &reason));
        Ok(Setting { value, is_default })
    }
}
