//! Something that `check` finds wrong, and how bad it is.

use serde::Serialize;

/// From this part of a limit on, `check` warns. Percent.
const USED_PERCENT: u64 = 80;

/// How bad it is. The numbers are the exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok = 0,
    Warning = 1,
    Critical = 2,
}

impl Level {
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
        }
    }
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    pub(super) what: String,
    /// What to do about it.
    pub(super) advice: String,
}

impl Finding {
    pub(super) fn new(level: Level, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { level, what: what.into(), advice: advice.into() }
    }
}

/// How bad it is that so much of a limit is used up.
pub(super) fn level_of_use(count: u64, limit: u64) -> Option<Level> {
    let is_near = u128::from(count) * 100 >= u128::from(limit) * u128::from(USED_PERCENT);
    is_near.then_some(if count >= limit { Level::Critical } else { Level::Warning })
}
