//! The retry options of a command: the flags of `sequor once` and `sequor cron add`, and the keys of a job step.

use std::{num::NonZeroU8, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::RetryPolicy;

/// When a command may run again after a failure or an interruption. By default, only an operator can permit that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RetryOptions {
    /// A command that exits with 0 if the work took effect, and with 1 and nothing on stderr if it did not. Empty if
    /// there is no check.
    pub check: Vec<String>,
    /// See [`RetryPolicy::grace_period`].
    pub grace: Duration,
    /// The failures that are safe to retry.
    pub retry_on: Option<RetryOn>,
    /// See [`RetryPolicy::retries_max`].
    pub retries: u32,
    /// See [`RetryPolicy::initial_backoff`].
    pub backoff: Duration,
}

impl Default for RetryOptions {
    fn default() -> Self {
        let RetryPolicy { grace_period: grace, retries_max: retries, initial_backoff: backoff, .. } =
            RetryPolicy::default();
        Self { check: Vec::new(), grace, retry_on: None, retries, backoff }
    }
}

impl RetryOptions {
    /// Returns the policy for the attempts of the command.
    #[must_use]
    pub fn policy(&self) -> RetryPolicy {
        RetryPolicy {
            has_check: !self.check.is_empty(),
            retries_any_failure: self.retry_on == Some(RetryOn::Any),
            grace_period: self.grace,
            retries_max: self.retries,
            initial_backoff: self.backoff,
        }
    }

    /// Returns whether [`RetryOptions::retry_on`] lists this exit code explicitly.
    #[must_use]
    pub fn is_retryable_exit_code(&self, code: u8) -> bool {
        matches!(&self.retry_on, Some(RetryOn::Codes(codes)) if codes.iter().any(|safe| safe.get() == code))
    }

    /// Checks that the options are consistent.
    ///
    /// # Errors
    ///
    /// Returns [`UnsafeRetries`] if there are retries, but neither a check nor a safe failure.
    pub fn validate(&self) -> Result<(), UnsafeRetries> {
        if self.retries > 0 && self.check.is_empty() && self.retry_on.is_none() {
            return Err(UnsafeRetries);
        }
        Ok(())
    }
}

/// The error for retries that nothing could ever permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("a command may take effect although it fails, so `retries` needs `check` or `retry_on`")]
pub struct UnsafeRetries;

/// The failures of a command that are safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryOn {
    /// Every failure, including a signal, a timeout and a crash.
    Any,
    /// These exit codes.
    Codes(Vec<NonZeroU8>),
}

impl FromStr for RetryOn {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "any" {
            return Ok(Self::Any);
        }
        let codes = text.split(',').map(|code| code.trim().parse()).collect::<Result<_, _>>();
        codes.map(Self::Codes).map_err(|_| "expected `any`, or exit codes from 1 to 255, such as 75 or 6,7")
    }
}
