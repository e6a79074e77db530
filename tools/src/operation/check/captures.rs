//! What `check` says of captures. The database keeps its WAL for each one that does not read: so its disk fills.

use sequor_client::Client;
use sequor_jobs::{Capture, CaptureStanding};

use super::finding::{Finding, Level};
use sequor_cli_common::{exit::Failure, terminal::words::{bytes, moment}};

/// A capture that runs notes its lag far more often. Seconds.
const SILENT_S: u64 = 60;
/// A capture is behind if changes have waited so long. Seconds.
const BEHIND_S: u32 = 300;
/// More WAL than PostgreSQL keeps by itself, with its defaults. KiB.
const HELD_KIB: u32 = 4 << 20;

/// What is wrong with the captures of a cluster.
pub(super) async fn look(client: &Client) -> Result<Vec<Finding>, Failure> {
    Ok(Capture::standings(client).await?.iter().filter_map(judge).collect())
}

fn judge(CaptureStanding { capture, noted, silent_s, runner }: &CaptureStanding) -> Option<Finding> {
    let Capture { name, database, .. } = capture;
    let (since, held) = (moment(i64::from(noted.at_s) * 1000), bytes(u64::from(noted.held_kib) << 10));
    let fills = format!("The disk of the database {database} is filling: it keeps all its WAL since then");
    let why = capture.fault.as_ref().map(|fault| format!(" ({fault})")).unwrap_or_default();
    let (level, what, advice) = if let Some(gap) = &capture.gap {
        (
            Level::Critical,
            format!("the capture {name} has stopped, and has read nothing since {since}: {}", gap.what),
            format!(
                "`sequor capture run {name} --accept-new-history` goes on, with its other options. Until then a slot \
                 that is there fills the disk of the database {database}"
            ),
        )
    } else if runner.is_none() {
        (
            Level::Warning,
            format!("nobody has run the capture {name} since {since}{why}. {fills}"),
            format!("start `sequor capture run {name} --database URL {}`, or delete it", capture.words()),
        )
    } else if *silent_s >= SILENT_S {
        (
            Level::Warning,
            format!("the capture {name} has read nothing since {since}{why}. {fills}"),
            format!("see what {} prints", runner.as_ref()?),
        )
    } else if noted.lag_s >= BEHIND_S {
        (
            Level::Warning,
            format!(
                "the capture {name} is {} s behind, and the database keeps {held} of WAL for it",
                noted.lag_s
            ),
            "`sequor capture list` shows whether it catches up".to_owned(),
        )
    } else if noted.held_kib >= HELD_KIB {
        (
            Level::Warning,
            format!("the database {database} keeps {held} of WAL for the capture {name}"),
            "look in pg_stat_activity for a transaction that has been open for long".to_owned(),
        )
    } else {
        return None;
    };
    Some(Finding::new(level, what, advice))
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::Captured;
    use sequor_jobs::Gap;

    use super::*;

    #[test]
    fn a_capture_that_does_not_get_on_is_told_with_what_that_costs() {
        let capture =
            Capture { name: "orders".to_owned(), database: "db/shop".to_owned(), ..Capture::default() };
        let well = CaptureStanding {
            capture,
            noted: Captured::default(),
            silent_s: 5,
            runner: Some("a".to_owned()),
        };
        let said = |change: fn(&mut CaptureStanding)| {
            let mut standing = well.clone();
            change(&mut standing);
            judge(&standing).map(|finding| finding.what).unwrap_or_default()
        };
        assert_eq!(said(|_| {}), "");
        assert_eq!(
            said(|it| it.runner = None),
            "nobody has run the capture orders since 1970-01-01T00:00:00Z. The disk of the database db/shop is \
             filling: it keeps all its WAL since then"
        );
        assert!(
            said(|it| (it.silent_s, it.capture.fault) = (60, Some("no route".to_owned())))
                .contains("(no route)")
        );
        assert!(said(|it| it.noted.lag_s = 300).contains("is 300 s behind"));
        assert!(said(|it| it.noted.held_kib = 5 << 20).contains("of WAL for the capture orders"));
        let stopped =
            said(|it| it.capture.gap = Some(Gap { what: "gone".to_owned(), needs_new_slot: false }));
        assert!(stopped.contains("has stopped") && stopped.ends_with("gone"), "{stopped}");
    }
}
