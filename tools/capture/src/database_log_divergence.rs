//! Checks that the histories of the database and the log have not diverged.
//!
//! A crash loses no changes, but a diverged history does: after a restore, or a failover to a lagging standby, new
//! transactions reuse the LSNs of old ones. So a capture makes these checks before and while it reads the replication
//! stream:
//!
//! | observation | conclusion |
//! |---|---|
//! | the slot is missing, invalidated, or ahead of the position | changes are missing |
//! | the publication changed, or no longer covers all of a table | changes may be missing |
//! | the WAL ends, or the timeline forks, before the log's last transaction | the database has lost that transaction |
//! | the stream passes that transaction's LSN, and has a different transaction or none there | the same |
//!
//! None of the checks depends on a clock. A failed check is reported as a [`CdcGap`], and the capture stops until
//! an operator accepts the gap.

use std::{cmp::Ordering, collections::HashMap};

use sequor_capture_state::{CdcGap, CdcState, CdcTable, LastCapturedTransaction, SourceWalPosition};
use sequor_cli_common::{
    exit_codes::{CliError, ErrorContext as _},
    terminal::humanize::format_timestamp,
};
use sequor_client::{Client, TailRecord, protocol::RecordFilter};

use super::{
    catalog::Catalog, connection::Connection, database_setup::ReplicationSlot, log_writer::CaptureWriter,
    pgoutput::Lsn, table_tracker::removal_reason,
};

/// A server's system identifier, timeline and WAL position.
#[derive(Clone, Debug)]
pub(super) struct ServerTimelineHistory {
    pub(super) system_identifier: String,
    pub(super) timeline: u32,
    /// The LSN at which the server's WAL ends.
    pub(super) wal_end_lsn: u64,
    /// The previous timelines, each with the LSN at which the server switched away from it.
    timeline_switch_lsns: Vec<(u32, u64)>,
}

impl ServerTimelineHistory {
    /// Queries the server over a replication connection.
    pub(super) async fn query(stream: &mut Connection) -> Result<Self, CliError> {
        let [system_identifier, timeline, end, _database] = stream.query_one("IDENTIFY_SYSTEM").await?;
        let timeline = timeline.parse().unwrap_or(1);
        let Lsn(end) = end.parse().unwrap_or_default();
        let mut earlier = Vec::new();
        if timeline > 1 {
            let [_file, lines] = match stream.query_one(&format!("TIMELINE_HISTORY {timeline}")).await {
                // The timeline history file was deleted.
                Err(error) if error.has_sqlstate("58P01") => Default::default(),
                history => history?,
            };
            let read = |line: &str| {
                let mut words = line.split_whitespace();
                Some((words.next()?.parse().ok()?, words.next()?.parse::<Lsn>().ok()?.0))
            };
            earlier.extend(lines.lines().filter_map(read));
        }
        Ok(Self { system_identifier, timeline, wal_end_lsn: end, timeline_switch_lsns: earlier })
    }

    /// Maps `position` to this server's timeline. Returns a gap if the server lacks changes that the log contains.
    pub(super) fn map_to_current_timeline(
        &self,
        position: &SourceWalPosition,
    ) -> Result<SourceWalPosition, CdcGap> {
        let was = position.timeline;
        let (shared, how) = match self.timeline_switch_lsns.iter().find(|(timeline, _)| *timeline == was) {
            _ if was == self.timeline => (self.wal_end_lsn, "its WAL ends".to_owned()),
            Some((_, left)) => (*left, format!("it switched away from timeline {was}")),
            None => {
                return Err(new_gap(format!(
                    "the database is on timeline {}, which does not descend from timeline {was} that the capture \
                     has read. It is a former primary or a copy. The log may contain changes that the database \
                     lacks",
                    self.timeline
                )));
            }
        };

        match position.last {
            Some(last) if shared <= last.commit => {
                Err(divergence_gap(&format!("{how} at {}", Lsn(shared)), last))
            }
            _ => Ok(SourceWalPosition {
                timeline: self.timeline,
                end: position.end.min(shared),
                ..position.clone()
            }),
        }
    }
}

pub(super) fn new_gap(description: String) -> CdcGap {
    CdcGap { description, is_undecodable: false }
}

fn divergence_gap(how: &str, last: LastCapturedTransaction) -> CdcGap {
    new_gap(format!(
        "the database's history has diverged: {how}, but the log has a transaction at {}, committed {}. The \
         database was restored, or a lagging standby was promoted. The log keeps changes that the database has lost",
        Lsn(last.commit),
        format_timestamp(last.time_us / 1000)
    ))
}

/// Describes the point after which changes are missing, for error messages.
pub(super) fn describe_position(position: &SourceWalPosition) -> String {
    let last = position.last.map(|last| {
        format!(" (the last change in the log was committed {})", format_timestamp(last.time_us / 1000))
    });
    format!("after {}{}", Lsn(position.end), last.unwrap_or_default())
}

/// Returns the slot if it still holds all changes after `position`, and a gap otherwise.
pub(super) fn check_slot_covers_position(
    slot: Option<ReplicationSlot>,
    name: &str,
    position: &SourceWalPosition,
) -> Result<ReplicationSlot, CdcGap> {
    let since = describe_position(position);
    match slot {
        None => Err(new_gap(format!(
            "the slot {name} no longer exists: it was dropped, or it was not carried over to this server. All \
             changes {since} are missing"
        ))),
        Some(slot) if slot.is_invalidated => Err(new_gap(format!(
            "PostgreSQL invalidated the slot {name}, for example because it exceeded max_slot_wal_keep_size. All \
             changes {since} are missing"
        ))),
        Some(slot) if slot.confirmed_lsn > position.end => Err(new_gap(format!(
            "the slot {name} is ahead of the log: the cluster was restored from a backup, or another client read \
             or recreated the slot. The changes {since} up to {} are missing",
            Lsn(slot.confirmed_lsn)
        ))),
        Some(slot) => Ok(slot),
    }
}

/// Returns a gap if the publication, or the way in which it includes a table, differs from what is stored.
pub(super) fn check_publication_unchanged(
    catalog: &Catalog,
    name: &str,
    writer: &CaptureWriter<'_>,
) -> Result<(), CdcGap> {
    let stored = writer.capture.position.as_ref().map(|position| &*position.publication_fingerprint);
    let has_changed = |table: &&CdcTable| {
        let now = catalog.table(table.schema.id).filter(|_| removal_reason(catalog, table).is_none());
        now.zip(table.publication_fingerprint.as_ref())
            .is_some_and(|(now, it)| now.publication_fingerprint() != *it)
    };

    let how = match (catalog.publication_fingerprint(), writer.tables_by_oid().values().find(has_changed)) {
        ("", _) => "no longer exists".to_owned(),
        (now, _) if Some(now) != stored => "was altered or recreated".to_owned(),
        (_, Some(table)) => format!(
            "was altered for {}, or that table gained an unlogged partition or an inheriting table",
            table.schema.name
        ),
        (_, None) => return Ok(()),
    };
    Err(new_gap(format!("the publication {name} {how}. Changes since then may be missing")))
}

/// Deduplicates the start of a stream, which replays transactions that are already in the log. A slot often lags by a
/// few transactions.
#[derive(Debug, Default)]
pub(super) struct ReplayDeduplicator {
    /// The last transaction that is already in the log. `None` once the replication stream has reached it.
    last_txn_in_log: Option<LastCapturedTransaction>,
    /// Used when resuming after a gap: the number of records already in the log for each commit, keyed by the commit's
    /// LSN and its time in milliseconds.
    record_counts_by_commit: HashMap<(u64, i64), u64>,
}

impl ReplayDeduplicator {
    pub(super) async fn new(
        client: &Client,
        capture: &CdcState,
        position: &SourceWalPosition,
        slot: &ReplicationSlot,
    ) -> Result<Self, CliError> {
        let awaited = position.last.filter(|last| slot.confirmed_lsn <= last.commit);
        let mut replay = Self { last_txn_in_log: awaited, record_counts_by_commit: HashMap::new() };
        if slot.confirmed_lsn < position.uncertain_until {
            let read = replay.load_logged_changes(client, capture, slot.confirmed_lsn).await;
            read.context(|| "cannot scan the log for changes from the database's new history".to_owned())?;
        }
        Ok(replay)
    }

    /// Finds the capture's changes that commit at or after the LSN `from`.
    async fn load_logged_changes(
        &mut self,
        client: &Client,
        capture: &CdcState,
        from: u64,
    ) -> Result<(), CliError> {
        let log = client.end().await?;
        let producer = Some(CdcState::producer_name(&capture.name));
        let filter = RecordFilter { producer, ..RecordFilter::default() };
        let mut tail = client.tail_from_earliest(log.first..log.end, filter.clone()).await?;
        let log_start = tail.position();
        while let Some(found) = tail.next_before(log.end).await? {
            self.track_logged_record(&found, from);
        }

        // A topic can keep records that were trimmed from the log, and its readers must not get them again.
        let Some(prefix) = &capture.topic_prefix else { return Ok(()) };
        for topic in client.topics().list(&format!("{prefix}.")).await? {
            let filter = RecordFilter { topic: Some(topic.name), omits_subtopics: true, ..filter.clone() };
            let mut tail = client.tail_from_earliest(topic.first..topic.end, filter).await?;
            while let Some(found) = tail.next_before(topic.end).await?
                && found.log_offset() < log_start
            {
                self.track_logged_record(&found, from);
            }
        }
        Ok(())
    }

    /// Notes that the log has a record and all earlier ones of its transaction, unless that commits before `from`.
    fn track_logged_record(&mut self, found: &TailRecord, from: u64) {
        let position = found.header("at").and_then(|at| {
            let (commit, number) = str::from_utf8(at).ok()?.rsplit_once('/')?;
            Some((commit.parse::<Lsn>().ok()?.0, number.parse().ok()?))
        });
        if let Some((commit, number)) = position.filter(|(commit, _)| *commit >= from) {
            let in_log = self.record_counts_by_commit.entry((commit, found.timestamp)).or_default();
            *in_log = (*in_log).max(number);
        }
    }

    /// Returns whether the stream has reached the log's last transaction. Until then, no LSN may be confirmed.
    pub(super) fn has_reached_last_logged_txn(&self) -> bool {
        self.last_txn_in_log.is_none()
    }

    /// Handles the start of a transaction. Returns how many of its records are already in the log (`u64::MAX` for all).
    pub(super) fn begin_txn_and_count_logged(&mut self, commit: u64, time_us: i64) -> Result<u64, CdcGap> {
        let in_log = self.record_counts_by_commit.get(&(commit, time_us / 1000)).copied().unwrap_or(0);
        let Some(last) = self.last_txn_in_log else { return Ok(in_log) };
        match commit.cmp(&last.commit) {
            Ordering::Less => Ok(u64::MAX),
            Ordering::Equal if time_us == last.time_us => {
                self.last_txn_in_log = None;
                Ok(last.records)
            }
            _ => self.check_no_commit_missed(u64::MAX).map(|()| 0),
        }
    }

    /// Called when the replication stream has delivered all transactions that commit before `end`. Returns a gap if the
    /// log's last transaction was not among them.
    pub(super) fn check_no_commit_missed(&self, end: u64) -> Result<(), CdcGap> {
        match self.last_txn_in_log {
            Some(last) if last.commit < end => {
                Err(divergence_gap("its WAL has different content at that position", last))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: LastCapturedTransaction = LastCapturedTransaction { commit: 100, time_us: 5000, records: 3 };

    #[test]
    fn replay_must_reach_the_last_logged_transaction_regardless_of_clocks() {
        let replay = || ReplayDeduplicator { last_txn_in_log: Some(LAST), ..ReplayDeduplicator::default() };
        let mut same = replay();
        assert_eq!(
            same.begin_txn_and_count_logged(90, 9_000_000),
            Ok(u64::MAX),
            "commit times do not determine the order"
        );
        assert_eq!((same.check_no_commit_missed(100), same.has_reached_last_logged_txn()), (Ok(()), false));
        assert_eq!(
            (same.begin_txn_and_count_logged(100, 5000), same.begin_txn_and_count_logged(101, 0)),
            (Ok(3), Ok(0))
        );
        assert!(
            replay().begin_txn_and_count_logged(100, 5001).is_err()
                && replay().begin_txn_and_count_logged(101, 5000).is_err()
                && replay().check_no_commit_missed(101).is_err()
        );
    }

    #[test]
    fn failover_is_a_gap_only_if_it_loses_a_logged_transaction() {
        let position =
            SourceWalPosition { timeline: 1, end: 300, last: Some(LAST), ..SourceWalPosition::default() };
        let promoted = |left| ServerTimelineHistory {
            system_identifier: String::new(),
            timeline: 2,
            wal_end_lsn: 900,
            timeline_switch_lsns: vec![(1, left)],
        };
        assert_eq!(
            promoted(200).map_to_current_timeline(&position),
            Ok(SourceWalPosition { timeline: 2, end: 200, ..position.clone() })
        );
        assert!(
            promoted(100)
                .map_to_current_timeline(&position)
                .unwrap_err()
                .description
                .contains("switched away from timeline 1 at 0/64")
        );
        assert!(
            promoted(200).map_to_current_timeline(&SourceWalPosition { timeline: 3, ..position }).is_err()
        );
    }
}
