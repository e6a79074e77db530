//! What a capture reports to `sequor check` and the metrics. The database retains WAL for a capture that is not
//! reading, so its disk fills up.

use bytesize::ByteSize;
use sequor_client::{
    Op,
    stored::health::{HealthKeys, HealthReport, Liveness, ObjectHealth, Problem},
};

use crate::CdcState;

/// A capture counts as stalled after this many seconds without a heartbeat.
const HEARTBEAT_TIMEOUT_S: u64 = 60;
/// A capture counts as behind if its lag reaches this many seconds.
const LAG_MAX_S: u64 = 300;
/// The retained WAL that causes a warning. It is more than PostgreSQL keeps with its default settings.
const RETAINED_WAL_BYTES_MAX: u64 = 4 << 30;
/// Maximum length of an error or a list of flags in a report, which shares a transaction with records.
const DETAIL_BYTES_MAX: usize = 1024;

const GAUGES: [&str; 3] = ["lag_seconds", "lag_bytes", "retained_wal_bytes"];

/// The progress that a capture reports with a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CdcProgress {
    /// When the capture last read from its database, in milliseconds since the Unix epoch (cluster time).
    pub last_read_at_ms: i64,
    /// How long the changes had been waiting at that read.
    pub lag_s: u64,
    /// The database WAL that the capture had not read yet.
    pub lag_bytes: u64,
    /// The WAL that the database retained for the capture.
    pub retained_wal_bytes: u64,
}

impl CdcProgress {
    /// Returns the ops that store the heartbeat and the gauges.
    pub fn heartbeat_put_ops(self, keys: &HealthKeys) -> impl Iterator<Item = Op> {
        let gauges = GAUGES.into_iter().zip([self.lag_s, self.lag_bytes, self.retained_wal_bytes]);
        gauges
            .map(|(gauge, value)| keys.put_gauge_op(gauge, value))
            .chain([keys.put_heartbeat_op(self.last_read_at_ms)])
    }

    pub(crate) fn from_health(health: &ObjectHealth) -> Self {
        let [lag_s, lag_bytes, retained_wal_bytes] =
            GAUGES.map(|gauge| health.gauges.get(gauge).copied().unwrap_or(0));
        Self { last_read_at_ms: health.last_heartbeat_unix_ms, lag_s, lag_bytes, retained_wal_bytes }
    }

    /// Returns the health report of a capture with this progress.
    #[must_use]
    pub fn health_report(self, capture: &CdcState) -> HealthReport {
        let CdcState { name, database, .. } = capture;
        if let Some(gap) = &capture.gap {
            let message = format!("the capture {name} has stopped: {}", truncate_detail(&gap.description));
            let advice = format!(
                "`sequor capture run {name} --accept-new-history`, with its other options, resumes it. Until then, \
                 an existing replication slot fills the disk of the database {database}"
            );
            return HealthReport { problem: Some(Problem::critical(message, advice)), liveness: None };
        }

        let cause =
            capture.last_error.as_ref().map(|error| format!(" (last error: {})", truncate_detail(error)));
        let flags = Some(capture.to_cli_flags()).filter(|flags| flags.len() <= DETAIL_BYTES_MAX);
        let liveness = Liveness {
            timeout_s: HEARTBEAT_TIMEOUT_S,
            impact: format!(
                "The disk of the database {database} is filling up: it has retained all WAL since then{}",
                cause.unwrap_or_default()
            ),
            start_advice: format!(
                "start `sequor capture run {name} --database URL {}`, or delete it",
                flags.as_deref().unwrap_or("OPTIONS")
            ),
        };
        HealthReport { problem: self.health_warning(capture), liveness: Some(liveness) }
    }

    fn health_warning(self, CdcState { name, database, warnings, .. }: &CdcState) -> Option<Problem> {
        let retained = ByteSize(self.retained_wal_bytes);
        if let Some(warning) = warnings.first() {
            Some(Problem::warning(
                format!(
                    "a prerequisite of the capture {name} is no longer met: {}",
                    truncate_detail(warning)
                ),
                "`sequor capture list` shows all unmet prerequisites",
            ))
        } else if self.lag_s >= LAG_MAX_S {
            Some(Problem::warning(
                format!(
                    "the capture {name} is {} s behind, and the database retains {retained} of WAL",
                    self.lag_s
                ),
                "`sequor capture list` shows whether it is catching up",
            ))
        } else if self.retained_wal_bytes >= RETAINED_WAL_BYTES_MAX {
            Some(Problem::warning(
                format!("the database {database} retains {retained} of WAL for the capture {name}"),
                "check pg_stat_activity for a long-running transaction",
            ))
        } else {
            None
        }
    }
}

fn truncate_detail(detail: &str) -> &str {
    &detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CdcGap;

    fn health_report_with(change: fn(&mut CdcState, &mut CdcProgress)) -> HealthReport {
        let mut capture =
            CdcState { name: "orders".into(), database: "db/shop".into(), ..CdcState::default() };
        let mut progress = CdcProgress::default();
        change(&mut capture, &mut progress);
        progress.health_report(&capture)
    }

    #[test]
    fn lag_retained_wal_and_unmet_prerequisites_are_warnings() {
        let message = |change| {
            health_report_with(change).problem.filter(|problem| !problem.is_critical).unwrap().message
        };
        assert_eq!(health_report_with(|_, _| {}).problem, None);
        assert!(message(|capture, _| capture.warnings = vec!["no key".into()]).ends_with("met: no key"));
        assert!(message(|_, progress| progress.lag_s = 300).contains("is 300 s behind"));
        assert!(
            message(|_, progress| progress.retained_wal_bytes = 5 << 30).contains("retains 5.0 GiB of WAL")
        );
    }

    #[test]
    fn stalled_capture_is_reported_with_its_last_error() {
        let liveness =
            health_report_with(|capture, _| capture.last_error = Some("no route".into())).liveness.unwrap();
        assert!(liveness.impact.ends_with("(last error: no route)"), "{liveness:?}");
    }

    #[test]
    fn gap_is_critical_whether_or_not_the_capture_runs() {
        let HealthReport { problem, liveness } = health_report_with(|capture, _| {
            capture.gap = Some(CdcGap { description: "gone".into(), is_undecodable: false });
        });
        assert!(
            problem.is_some_and(|problem| problem.is_critical && problem.message.ends_with("stopped: gone"))
        );
        assert_eq!(liveness, None);
    }
}
