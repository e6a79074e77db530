//! The rotation periods and their names.

use sequor_jobs::{CronExpr, CronExprError};

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum RotationPeriod {
    Hour,
    Day,
    Week,
    Month,
}

impl RotationPeriod {
    /// Returns the cron expression for the start of the period.
    fn cron_expression(self) -> &'static str {
        match self {
            Self::Hour => "0 * * * *",
            Self::Day => "0 0 * * *",
            Self::Week => "0 0 * * 1",
            Self::Month => "0 0 1 * *",
        }
    }

    /// Returns the name of the current period: the date of its first day, plus the hour for hourly periods.
    pub(super) fn current_period_name(self, zone: &str, now_ms: i64) -> Result<String, CronExprError> {
        let calendar = CronExpr::new(self.cron_expression(), zone)?;
        let never = || CronExprError::NeverFires(self.cron_expression().to_owned());
        let begin = calendar
            .last_fire_time(now_ms)
            .and_then(|begin| calendar.format_local(begin))
            .ok_or_else(never)?;
        let digits = begin.chars().filter(char::is_ascii_digit);
        Ok(digits.take(if matches!(self, Self::Hour) { 10 } else { 8 }).collect())
    }
}

/// Returns the period part of a run id.
pub(super) fn period_of_run_id(id: &str) -> &str {
    id.rsplit('/').next().unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_is_named_after_its_first_day() {
        // 22:30 UTC on Sunday, 20 December 2026: Monday in Moscow.
        let now_ms = 1_797_805_800_000;
        let name = |period: RotationPeriod, zone| period.current_period_name(zone, now_ms).unwrap();
        assert_eq!(name(RotationPeriod::Hour, "UTC"), "2026122022");
        assert_eq!(name(RotationPeriod::Day, "UTC"), "20261220");
        assert_eq!(name(RotationPeriod::Week, "UTC"), "20261214");
        assert_eq!(name(RotationPeriod::Month, "UTC"), "20261201");
        assert_eq!(name(RotationPeriod::Week, "Europe/Moscow"), "20261221");
        assert!(RotationPeriod::Day.current_period_name("Europe/Atlantis", now_ms).is_err());
    }
}
