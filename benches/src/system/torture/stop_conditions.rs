//! The stop conditions of a chaos test run.

use std::time::Duration;

/// The stop conditions of a chaos test. The run ends when all given targets are reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StopCondition {
    pub(super) duration: Option<Duration>,
    /// Number of leader kills.
    pub(super) leader_kills: Option<u64>,
    /// Number of acknowledged records.
    pub(super) acked_records: Option<u64>,
}

/// The progress of a chaos test toward its stop conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RunProgress {
    pub(super) elapsed: Duration,
    pub(super) leader_kills: u64,
    pub(super) acked_records: u64,
}

impl StopCondition {
    /// Returns whether all targets are reached.
    pub(super) fn is_reached(&self, progress: &RunProgress) -> bool {
        self.duration.is_none_or(|time| progress.elapsed >= time)
            && self.leader_kills.is_none_or(|kills| progress.leader_kills >= kills)
            && self.acked_records.is_none_or(|records| progress.acked_records >= records)
    }

    /// Returns whether more leader kills are needed.
    pub(super) fn needs_more_leader_kills(&self, progress: &RunProgress) -> bool {
        self.leader_kills.is_some_and(|kills| progress.leader_kills < kills)
    }

    /// Returns the number of records to write per round, so that the record and kill targets are reached together.
    /// `rounds_per_kill` is the average number of rounds per leader kill.
    pub(super) fn records_per_round(&self, rounds_per_kill: f64) -> Option<u64> {
        Some((self.acked_records? as f64 / (self.leader_kills? as f64 * rounds_per_kill)) as u64 + 1)
    }

    /// Returns the progress toward the target that is furthest from being reached, in parts per thousand.
    pub(super) fn progress_per_mille(&self, progress: &RunProgress) -> u64 {
        let fraction = |progress: f64, wanted: f64| if wanted > 0.0 { progress / wanted } else { 1.0 };
        let time = self.duration.map(|time| fraction(progress.elapsed.as_secs_f64(), time.as_secs_f64()));
        let kills = self.leader_kills.map(|kills| fraction(progress.leader_kills as f64, kills as f64));
        let records =
            self.acked_records.map(|records| fraction(progress.acked_records as f64, records as f64));
        let min = [time, kills, records].into_iter().flatten().fold(1.0, f64::min);
        (min * 1000.0) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goal_is_reached_only_when_all_targets_are() {
        let goal = StopCondition { duration: None, leader_kills: Some(4), acked_records: Some(100) };
        let at = |kills, acked_records| RunProgress {
            elapsed: Duration::ZERO,
            leader_kills: kills,
            acked_records,
        };
        assert!(
            !goal.is_reached(&at(4, 99)) && !goal.is_reached(&at(3, 100)) && goal.is_reached(&at(4, 100))
        );
        assert!(goal.needs_more_leader_kills(&at(3, 100)) && !goal.needs_more_leader_kills(&at(4, 0)));
        assert_eq!(
            (
                goal.records_per_round(1.0),
                goal.progress_per_mille(&at(1, 90)),
                goal.progress_per_mille(&at(9, 900))
            ),
            (Some(26), 250, 1000)
        );
        assert_eq!(goal.records_per_round(5.0), Some(6));
        assert_eq!(StopCondition { leader_kills: None, ..goal }.records_per_round(1.0), None);
    }
}
