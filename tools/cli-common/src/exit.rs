//! Exit codes, and the failures that lead to them.
//!
//! A script must be able to tell "somebody else was first" from "nobody answered" without reading prose. So every
//! [`Failure`] has an exit code. What a command says itself begins with the code:
//!
//! ```text
//!   Err(Exit::Usage.because("nothing was done: say --yes to do it"))
//!   fs::read(path).context(|| format!("cannot read {}", path.display()))?
//! ```
//!
//! Errors of libraries get their code by [`Verdict`]. A type of its own is for an error on which some caller decides.

use std::{error::Error, fmt, io, process::ExitCode};

/// What the program says with its exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// It did what was asked.
    Ok = 0,
    /// It failed, in a way that has no code of its own.
    Error = 1,
    /// It was asked in a way that makes no sense (clap uses the same code).
    Usage = 2,
    /// A condition did not hold: a compare, a fence, a directory in use, an input other than the one before.
    Precondition = 3,
    /// Nobody answered, or not in time: the outcome may be unknown, and the message says so.
    Unreachable = 4,
    /// The cluster answered, and it is not well.
    Unhealthy = 5,
    /// The caller may not do this.
    NotAllowed = 6,
    /// SIGHUP ended a command that cleans up behind itself: 128 + 1, as a shell says it.
    HungUp = 129,
    /// SIGINT did: 128 + 2.
    Interrupted = 130,
    /// SIGTERM did: 128 + 15.
    Terminated = 143,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

impl Exit {
    /// The failure of a command that ends with this code, and what to tell the user.
    pub fn because(self, text: impl Into<String>) -> Failure {
        Failure::Told { exit: self, text: text.into(), causes: Vec::new() }
    }
}

/// An error that knows its exit code.
pub trait Verdict: Error + Send + Sync + 'static {
    /// The code that the program ends with.
    fn exit(&self) -> Exit;
}

impl Verdict for io::Error {
    fn exit(&self) -> Exit {
        Exit::Error
    }
}

/// Why a command did not do what was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The reader of stdout has gone, as in `tail | head`: that is its good right, and no error.
    ReaderGone,
    /// The command that was to be run has ended with this code, and has said why itself.
    Code(u8),
    /// An error for the user to read.
    Told {
        /// The code that the program ends with.
        exit: Exit,
        /// What happened, and what to do.
        text: String,
        /// Why it came to that, down to the first cause.
        causes: Vec<String>,
    },
}

impl<E: Verdict> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Told { exit: error.exit(), text: error.to_string(), causes: causes(&error) }
    }
}

impl Error for Failure {}

impl From<Box<dyn Error + Send + Sync>> for Failure {
    fn from(error: Box<dyn Error + Send + Sync>) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => *failure,
            Err(error) => Self::Told { exit: Exit::Error, text: error.to_string(), causes: causes(&*error) },
        }
    }
}

/// All on one line.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReaderGone => f.write_str("nobody reads the output any more"),
            Self::Code(code) => write!(f, "it has ended with code {code}"),
            Self::Told { text, causes, .. } => {
                f.write_str(text)?;
                causes.iter().try_for_each(|cause| write!(f, ": {cause}"))
            }
        }
    }
}

/// Says what could not be done because of an error.
pub trait Context<T> {
    /// The exit code stays, and the error becomes the cause.
    ///
    /// # Errors
    /// If there was one before.
    fn context(self, text: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn context(self, text: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| error.into().context(text()))
    }
}

/// For `map_err`: says what could not be done because of an error that has no exit code of its own.
pub fn cannot<E: Into<Box<dyn Error + Send + Sync>>>(what: impl fmt::Display) -> impl FnOnce(E) -> Failure {
    move |error| Exit::Error.because(format!("cannot {what}")).caused_by(&*error.into())
}

/// Why it came to an error, from its own cause to the first one.
pub fn causes(error: &(dyn Error + 'static)) -> Vec<String> {
    let (mut causes, mut said) = (Vec::new(), error.to_string());
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        // Some libraries repeat their cause in their own message.
        if !said.contains(&message) {
            causes.push(message.clone());
        }
        said = message;
        cause = error.source();
    }
    causes
}

impl Failure {
    /// Says what happened. What was said before becomes the cause, and the exit code stays.
    #[must_use]
    pub fn context(self, text: impl Into<String>) -> Self {
        match self {
            Self::Told { exit, text: cause, mut causes } => {
                causes.insert(0, cause);
                Self::Told { exit, text: text.into(), causes }
            }
            other => other,
        }
    }

    /// Adds an error as the cause.
    #[must_use]
    pub fn caused_by(mut self, error: &(dyn Error + 'static)) -> Self {
        if let Self::Told { causes: all, .. } = &mut self {
            all.push(error.to_string());
            all.extend(causes(error));
        }
        self
    }

    /// Adds how it stands with the cluster, if nobody there has answered.
    pub fn with_state(mut self, state: impl FnOnce() -> Option<String>) -> Self {
        if let Self::Told { exit: Exit::Unreachable, causes, .. } = &mut self {
            causes.extend(state());
        }
        self
    }
}
