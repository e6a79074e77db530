//! Exit codes, and the failures that lead to them.
//!
//! A script must be able to distinguish "another client won the race" from "the cluster did not respond" without
//! parsing text, so every [`CliError`] has an exit code. A command creates its own errors like this:
//!
//! ```text
//!   Err(CliExitCode::Usage.with_message("nothing was done: pass --yes to confirm"))
//!   fs::read(path).context(|| format!("cannot read {}", path.display()))?
//! ```
//!
//! Library errors get their exit code from [`HasExitCode`]. Define a dedicated error type only if a caller matches on
//! it.

use std::{error::Error, fmt, io, process::ExitCode, sync::Arc};

/// The exit codes of the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CliExitCode {
    /// The command succeeded.
    Ok = 0,
    /// The command failed for a reason that has no specific code.
    Error = 1,
    /// The command line is invalid. clap uses the same code.
    Usage = 2,
    /// A precondition failed: a compare was false, a write was fenced, a directory is in use, or the input differs from
    /// that of the previous run.
    Precondition = 3,
    /// The cluster did not respond in time. The outcome may be unknown, in which case the message says so.
    Unreachable = 4,
    /// The cluster responded, but is unhealthy.
    Unhealthy = 5,
    /// The caller lacks the permission.
    NotAllowed = 6,
    /// The task of `sequor once` is done, but its output is not stored.
    ResultUnavailable = 7,
    /// `sequor migrate up --check` found pending scripts.
    Pending = 8,
    /// The command was terminated by SIGHUP after cleaning up: 128 + 1, as a shell reports it.
    HungUp = 129,
    /// The command was terminated by SIGINT after cleaning up: 128 + 2.
    Interrupted = 130,
    /// The command was terminated by SIGTERM after cleaning up: 128 + 15.
    Terminated = 143,
}

impl From<CliExitCode> for ExitCode {
    fn from(exit: CliExitCode) -> Self {
        Self::from(exit as u8)
    }
}

impl CliExitCode {
    /// Creates a failure with this exit code and the message `text`.
    pub fn with_message(self, text: impl Into<String>) -> CliError {
        CliError::Message { exit: self, text: text.into(), causes: Vec::new(), source: None }
    }
}

/// An error that maps to an exit code.
pub trait HasExitCode: Error + Send + Sync + 'static {
    /// Returns the exit code for this error.
    fn exit_code(&self) -> CliExitCode;
}

impl HasExitCode for io::Error {
    fn exit_code(&self) -> CliExitCode {
        CliExitCode::Error
    }
}

/// The reason why a command did not succeed. It has no `PartialEq`, so that no code depends on the text of a message:
/// use [`CliError::downcast_ref`].
#[derive(Clone, Debug)]
pub enum CliError {
    /// The reader of stdout has closed the pipe, as in `tail | head`. This is not reported as an error.
    BrokenPipe,
    /// Exit with this code and no message, for example because a child process has already printed its own error.
    Code(u8),
    /// An error with a message for the user.
    Message {
        /// The exit code of the program.
        exit: CliExitCode,
        /// The error message: what happened, and what the user can do about it.
        text: String,
        /// The messages of the error's sources, down to the root cause.
        causes: Vec<String>,
        /// The error that this one was converted from. `text` and `causes` already have its messages.
        source: Option<Arc<dyn Error + Send + Sync>>,
    },
}

impl<E: HasExitCode> From<E> for CliError {
    fn from(error: E) -> Self {
        Self::from_source(error.exit_code(), Arc::new(error))
    }
}

impl Error for CliError {}

impl From<Box<dyn Error + Send + Sync>> for CliError {
    fn from(error: Box<dyn Error + Send + Sync>) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => *failure,
            Err(error) => Self::from_source(CliExitCode::Error, error.into()),
        }
    }
}

/// Formats the message and all causes on one line.
impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BrokenPipe => f.write_str("the reader has closed the output"),
            Self::Code(code) => write!(f, "the command exited with code {code}"),
            Self::Message { text, causes, .. } => {
                f.write_str(text)?;
                causes.iter().try_for_each(|cause| write!(f, ": {cause}"))
            }
        }
    }
}

/// Adds a description of the failed action to an error.
pub trait ErrorContext<T> {
    /// Wraps the error in a failure with the message `text()`. The exit code stays, and the error becomes the cause.
    ///
    /// # Errors
    /// Returns the wrapped error if `self` is an error.
    fn context(self, text: impl FnOnce() -> String) -> Result<T, CliError>;
}

impl<T, E: Into<CliError>> ErrorContext<T> for Result<T, E> {
    fn context(self, text: impl FnOnce() -> String) -> Result<T, CliError> {
        self.map_err(|error| error.into().context(text()))
    }
}

/// Returns a function for `map_err` that wraps an error without an exit code in the message "cannot `what`".
pub fn wrap_action_error<E: Into<Box<dyn Error + Send + Sync>>>(
    what: impl fmt::Display,
) -> impl FnOnce(E) -> CliError {
    move |error| CliExitCode::Error.with_message(format!("cannot {what}")).caused_by(&*error.into())
}

/// Returns the messages of an error's sources, from its direct cause to the root cause.
pub fn cause_messages(error: &(dyn Error + 'static)) -> Vec<String> {
    let mut causes = Vec::new();
    let mut previous = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        // Some libraries repeat their cause in their own message.
        if !previous.contains(&message) {
            causes.push(message.clone());
        }
        previous = message;
        cause = error.source();
    }
    causes
}

impl CliError {
    fn from_source(exit: CliExitCode, source: Arc<dyn Error + Send + Sync>) -> Self {
        Self::Message {
            exit,
            text: source.to_string(),
            causes: cause_messages(&*source),
            source: Some(source),
        }
    }

    /// Returns the error that this one was converted from, if it has the type `E`. Added context does not hide it.
    #[must_use]
    pub fn downcast_ref<E: Error + 'static>(&self) -> Option<&E> {
        let Self::Message { source: Some(source), .. } = self else { return None };
        source.downcast_ref()
    }

    /// Returns whether this error was converted from one of the type `E`.
    #[must_use]
    pub fn is<E: Error + 'static>(&self) -> bool {
        self.downcast_ref::<E>().is_some()
    }

    /// Sets a new message. The previous message becomes the first cause, and the exit code stays.
    #[must_use]
    pub fn context(self, text: impl Into<String>) -> Self {
        match self {
            Self::Message { exit, text: cause, mut causes, source } => {
                causes.insert(0, cause);
                Self::Message { exit, text: text.into(), causes, source }
            }
            other => other,
        }
    }

    /// Appends an error and its sources to the causes.
    #[must_use]
    pub fn caused_by(mut self, error: &(dyn Error + 'static)) -> Self {
        if let Self::Message { causes: all, .. } = &mut self {
            all.push(error.to_string());
            all.extend(cause_messages(error));
        }
        self
    }

    /// Appends a description of the cluster's state to the causes, if the cluster was unreachable.
    pub fn with_cluster_state(mut self, state: impl FnOnce() -> Option<String>) -> Self {
        if let Self::Message { exit: CliExitCode::Unreachable, causes, .. } = &mut self {
            causes.extend(state());
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::LockError;

    use super::*;

    #[test]
    fn typed_error_is_found_under_context_but_not_by_its_text() {
        let failure = CliError::from(LockError::Lost).context("cannot run the step");
        assert!(matches!(failure.downcast_ref::<LockError>(), Some(LockError::Lost)));
        assert!(!failure.is::<io::Error>());

        let same_text = CliExitCode::Precondition.with_message(LockError::Lost.to_string());
        assert!(!same_text.is::<LockError>());
    }
}
