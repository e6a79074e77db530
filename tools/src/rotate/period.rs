//! How often logs are taken away, and what each period is called.

use sequor_jobs::{Calendar, CalendarError};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Period {
    Hour,
    Day,
    Week,
    Month,
}

impl Period {
    /// When it begins.
    fn calendar(self) -> &'static str {
        match self {
            Self::Hour => "0 * * * *",
            Self::Day => "0 0 * * *",
            Self::Week => "0 0 * * 1",
            Self::Month => "0 0 1 * *",
        }
    }

    /// What the period that runs now is called: the date of its first day, or the hour too.
    pub(super) fn name(self, zone: &str, now_ms: i64) -> Result<String, CalendarError> {
        let calendar = Calendar::new(self.calendar(), zone)?;
        let never = || CalendarError::Never(self.calendar().to_owned());
        let begin = calendar.last(now_ms).and_then(|begin| calendar.local(begin)).ok_or_else(never)?;
        let digits = begin.chars().filter(char::is_ascii_digit);
        Ok(digits.take(if matches!(self, Self::Hour) { 10 } else { 8 }).collect())
    }
}

/// The period of a run.
pub(super) fn period_of(id: &str) -> &str {
    id.rsplit('/').next().unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_called_by_its_first_day() {
        // 22:30 UTC on Sunday, 20 December 2026: Monday in Moscow.
        let now_ms = 1_797_805_800_000;
        let name = |period: Period, zone| period.name(zone, now_ms).unwrap();
        assert_eq!(name(Period::Hour, "UTC"), "2026122022");
        assert_eq!(name(Period::Day, "UTC"), "20261220");
        assert_eq!(name(Period::Week, "UTC"), "20261214");
        assert_eq!(name(Period::Month, "UTC"), "20261201");
        assert_eq!(name(Period::Week, "Europe/Moscow"), "20261221");
        assert!(Period::Day.name("Europe/Atlantis", now_ms).is_err());
    }
}
