//! A problem that `sequor check` reports, and its severity.

use serde::Serialize;

/// `check` warns when this percentage of a limit is used.
const WARN_USAGE_PERCENT: u64 = 80;

/// The severity of a finding. The discriminants are the exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Ok = 0,
    Warning = 1,
    Critical = 2,
}

impl Severity {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
        }
    }
}

/// A problem that `sequor check` found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) level: Severity,
    pub(super) message: String,
    /// How to fix the problem.
    pub(super) advice: String,
}

impl Finding {
    pub(super) fn new(level: Severity, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { level, message: what.into(), advice: advice.into() }
    }
}

/// Returns the severity of using `count` out of `limit`, or `None` below the warning threshold.
pub(super) fn usage_severity(count: u64, limit: u64) -> Option<Severity> {
    let is_near = u128::from(count) * 100 >= u128::from(limit) * u128::from(WARN_USAGE_PERCENT);
    is_near.then_some(if count >= limit { Severity::Critical } else { Severity::Warning })
}
