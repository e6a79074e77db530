//! The capture (CDC) checks of `sequor check`. The database retains WAL for a capture that is not reading, so its disk
//! fills up.

use sequor_capture_state::{CdcState, CdcStatus};
use sequor_cli_common::{
    exit_codes::CliError,
    terminal::humanize::{bytes, format_timestamp},
};
use sequor_client::Client;

use super::finding::{Finding, Severity};

/// A capture counts as stalled after this many seconds without a heartbeat. A running capture records its lag far more
/// often.
const HEARTBEAT_AGE_MAX_S: u64 = 60;
/// A capture counts as behind if its lag reaches this many seconds.
const LAG_MAX_S: u32 = 300;
/// `check` warns if the database retains this many KiB of WAL for a capture. It is more than PostgreSQL keeps with its
/// default settings.
const RETAINED_WAL_MAX_KIB: u32 = 4 << 20;

/// Checks all captures of the cluster.
pub(super) async fn check(client: &Client) -> Result<Vec<Finding>, CliError> {
    Ok(CdcState::statuses(client).await?.iter().filter_map(check_capture).collect())
}

fn check_capture(CdcStatus { capture, heartbeat, heartbeat_age_s, runner }: &CdcStatus) -> Option<Finding> {
    let CdcState { name, database, .. } = capture;
    let (since, retained) =
        (format_timestamp(i64::from(heartbeat.at_s) * 1000), bytes(u64::from(heartbeat.retained_kib) << 10));
    let disk_warning =
        format!("The disk of the database {database} is filling up: it has retained all WAL since then");
    let cause = capture.last_error.as_ref().map(|fault| format!(" ({fault})")).unwrap_or_default();
    let (level, message, advice) = if let Some(gap) = &capture.gap {
        (
            Severity::Critical,
            format!(
                "the capture {name} has stopped, and has read nothing since {since}: {}",
                gap.description
            ),
            format!(
                "`sequor capture run {name} --accept-new-history`, with its other options, resumes it. Until then, \
                 an existing replication slot fills the disk of the database {database}"
            ),
        )
    } else if runner.is_none() {
        (
            Severity::Warning,
            format!("the capture {name} has not been running since {since}{cause}. {disk_warning}"),
            format!("start `sequor capture run {name} --database URL {}`, or delete it", capture.to_flags()),
        )
    } else if *heartbeat_age_s >= HEARTBEAT_AGE_MAX_S {
        (
            Severity::Warning,
            format!("the capture {name} has read nothing since {since}{cause}. {disk_warning}"),
            format!("check the output of {}", runner.as_ref()?),
        )
    } else if let Some(warning) = capture.warnings.first() {
        (
            Severity::Warning,
            format!("a prerequisite of the capture {name} is no longer met: {warning}"),
            "`sequor capture list` shows all unmet prerequisites".to_owned(),
        )
    } else if heartbeat.lag_s >= LAG_MAX_S {
        (
            Severity::Warning,
            format!(
                "the capture {name} is {} s behind, and the database retains {retained} of WAL for it",
                heartbeat.lag_s
            ),
            "`sequor capture list` shows whether it is catching up".to_owned(),
        )
    } else if heartbeat.retained_kib >= RETAINED_WAL_MAX_KIB {
        (
            Severity::Warning,
            format!("the database {database} retains {retained} of WAL for the capture {name}"),
            "check pg_stat_activity for a long-running transaction".to_owned(),
        )
    } else {
        return None;
    };
    Some(Finding::new(level, message, advice))
}

#[cfg(test)]
mod tests {
    use sequor_capture_state::CdcGap;
    use sequor_client::protocol::CdcProgress;

    use super::*;

    #[test]
    fn stalled_capture_is_reported_with_its_retained_wal() {
        let capture =
            CdcState { name: "orders".to_owned(), database: "db/shop".to_owned(), ..CdcState::default() };
        let healthy = CdcStatus {
            capture,
            heartbeat: CdcProgress::default(),
            heartbeat_age_s: 5,
            runner: Some("a".to_owned()),
        };
        let message_for = |change: fn(&mut CdcStatus)| {
            let mut status = healthy.clone();
            change(&mut status);
            check_capture(&status).map(|finding| finding.message).unwrap_or_default()
        };
        assert_eq!(message_for(|_| {}), "");
        assert_eq!(
            message_for(|it| it.runner = None),
            "the capture orders has not been running since 1970-01-01T00:00:00Z. The disk of the database db/shop is \
             filling up: it has retained all WAL since then"
        );
        assert!(
            message_for(|it| (it.heartbeat_age_s, it.capture.last_error) = (60, Some("no route".to_owned())))
                .contains("(no route)")
        );
        assert!(message_for(|it| it.capture.warnings = vec!["no key".to_owned()]).ends_with("met: no key"));
        assert!(message_for(|it| it.heartbeat.lag_s = 300).contains("is 300 s behind"));
        assert!(
            message_for(|it| it.heartbeat.retained_kib = 5 << 20).contains("of WAL for the capture orders")
        );
        let stopped = message_for(|it| {
            it.capture.gap = Some(CdcGap { description: "gone".to_owned(), is_undecodable: false });
        });
        assert!(stopped.contains("has stopped") && stopped.ends_with("gone"), "{stopped}");
    }
}
