//! Whether database and log have one history.
//!
//! A crash loses no change. Another history does: a disk that was put back, or a standby that was behind, gives new
//! transactions the LSNs of old ones. So a capture compares, before it reads and while it does:
//!
//! | it sees | so |
//! |---|---|
//! | no slot, a lost one, or one beyond the position | changes are missing |
//! | another publication, or another table of the same name | changes may be missing |
//! | the WAL ends before the last transaction of the log, or the timeline was left before it | the database has lost it |
//! | the stream passes the place of that transaction, and has another one there, or none | the same |
//!
//! No clock takes part. Each of these is a [`Gap`]: the capture stops until somebody accepts it.

use std::{cmp::Ordering, collections::HashMap};

use sequor_cli_common::{exit::{Context as _, Failure}, terminal::words::moment};
use sequor_client::{Client, protocol::Filter};
use sequor_jobs::{Capture, Gap, LastTransaction, Position};

use super::{connection::Connection, pgoutput::Lsn, setup::Slot};

/// What a server says of its own history.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) system: String,
    pub(super) timeline: u32,
    /// The end of its WAL.
    pub(super) end: u64,
    /// The timelines before, each with the LSN at which it was left.
    earlier: Vec<(u32, u64)>,
}

impl Server {
    /// Asks on a connection that replicates.
    pub(super) async fn ask(stream: &mut Connection) -> Result<Self, Failure> {
        let [system, timeline, end, _database] = stream.row("IDENTIFY_SYSTEM").await?;
        let (timeline, Lsn(end)) = (timeline.parse().unwrap_or(1), end.parse().unwrap_or_default());
        let mut earlier = Vec::new();
        if timeline > 1 {
            let [_file, lines] = match stream.row(&format!("TIMELINE_HISTORY {timeline}")).await {
                // Somebody has removed the file.
                Err(error) if error.is("58P01") => Default::default(),
                history => history?,
            };
            let read = |line: &str| {
                let mut words = line.split_whitespace();
                Some((words.next()?.parse().ok()?, words.next()?.parse::<Lsn>().ok()?.0))
            };
            earlier.extend(lines.lines().filter_map(read));
        }
        Ok(Self { system, timeline, end, earlier })
    }

    /// The position on this server's timeline, if the server has all that the log has.
    pub(super) fn continued(&self, position: &Position) -> Result<Position, Gap> {
        let was = position.timeline;
        let (shared, how) = match self.earlier.iter().find(|(timeline, _)| *timeline == was) {
            _ if was == self.timeline => (self.end, "its WAL ends".to_owned()),
            Some((_, left)) => (*left, format!("it has left the timeline {was}")),
            None => {
                return Err(gap(format!(
                    "the database is on the timeline {}, which does not come from the timeline {was} that the log has \
                     read. It is a former primary, or a copy. The log may have changes that it lacks",
                    self.timeline
                )));
            }
        };
        match position.last {
            Some(last) if shared <= last.commit => {
                Err(lost_there(&format!("{how} at {}", Lsn(shared)), last))
            }
            _ => Ok(Position { timeline: self.timeline, end: position.end.min(shared), ..position.clone() }),
        }
    }
}

pub(super) fn gap(what: String) -> Gap {
    Gap { what, needs_new_slot: false }
}

fn lost_there(how: &str, last: LastTransaction) -> Gap {
    gap(format!(
        "the database has another history: {how}, and the log has a transaction at {}, of {}. The database was \
         restored, or a standby that was behind has taken over. The log keeps changes that the database has lost",
        Lsn(last.commit),
        moment(last.time_us / 1000)
    ))
}

/// Since when changes are missing, for people.
pub(super) fn since(position: &Position) -> String {
    let last =
        position.last.map(|last| format!(" (the last one in the log is of {})", moment(last.time_us / 1000)));
    format!("after {}{}", Lsn(position.end), last.unwrap_or_default())
}

/// The slot, if it still has all that the log lacks.
pub(super) fn whole(slot: Option<Slot>, name: &str, position: &Position) -> Result<Slot, Gap> {
    let since = since(position);
    match slot {
        None => Err(gap(format!(
            "the slot {name} is gone: it was dropped, or it has not come along to this server. All changes {since} \
             are missing"
        ))),
        Some(slot) if slot.is_lost => Err(gap(format!(
            "PostgreSQL has given the slot {name} up, as when it needs more than max_slot_wal_keep_size. All changes \
             {since} are missing"
        ))),
        Some(slot) if slot.confirmed > position.end => Err(gap(format!(
            "the slot {name} is ahead of the log: the cluster was restored from a backup, or somebody has read the \
             slot or made it anew. The changes {since} up to {} are missing",
            Lsn(slot.confirmed)
        ))),
        Some(slot) => Ok(slot),
    }
}

/// Whether the publication is as it was.
pub(super) fn same_publication(now: &str, name: &str, position: &Position) -> Result<(), Gap> {
    let how = match now {
        _ if now == position.published => return Ok(()),
        "" => "is gone",
        _ => {
            "was altered or made anew, or another table has taken the name of one of its tables, or one of them has got a \
             part that is unlogged or inherits"
        }
    };
    Err(gap(format!("the publication {name} {how}. Changes since then may be missing")))
}

/// The beginning of a stream, which repeats what the log has. A slot is often some transactions behind.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// The last transaction of the log, while it is still to come.
    awaited: Option<LastTransaction>,
    /// After a gap: for the LSN and the millisecond of a commit, how many of its records the log has.
    known: HashMap<(u64, i64), u64>,
}

impl Replay {
    pub(super) async fn new(
        client: &Client,
        name: &str,
        position: &Position,
        slot: &Slot,
    ) -> Result<Self, Failure> {
        let awaited = position.last.filter(|last| slot.confirmed <= last.commit);
        let mut replay = Self { awaited, known: HashMap::new() };
        if slot.confirmed < position.unsure_until {
            let read = replay.read_log(client, name, slot.confirmed).await;
            read.context(|| "cannot look in the log for what it has of the new history".to_owned())?;
        }
        Ok(replay)
    }

    async fn read_log(&mut self, client: &Client, name: &str, from: u64) -> Result<(), Failure> {
        let log = client.end().await?;
        let filter = Filter { producer: Some(Capture::own(name)), ..Filter::default() };
        let mut tail = client.tail_filtered(log.first, filter).await?;
        while let Some(found) = tail.next_before(log.end).await? {
            let at = found.record.headers.iter().find(|header| header.name == "at");
            let place = at.and_then(|at| {
                let (commit, number) = str::from_utf8(&at.value).ok()?.rsplit_once('/')?;
                Some((commit.parse::<Lsn>().ok()?.0, number.parse().ok()?))
            });
            if let Some((commit, number)) = place.filter(|(commit, _)| *commit >= from) {
                self.known.insert((commit, found.record.timestamp), number);
            }
        }
        Ok(())
    }

    /// Whether the stream has shown the last transaction of the log. Until then nothing may be confirmed.
    pub(super) fn is_over(&self) -> bool {
        self.awaited.is_none()
    }

    /// A transaction begins. How many of its records has the log?
    pub(super) fn begin(&mut self, commit: u64, time_us: i64) -> Result<u64, Gap> {
        let known = self.known.get(&(commit, time_us / 1000)).copied().unwrap_or(0);
        let Some(last) = self.awaited else { return Ok(known) };
        match commit.cmp(&last.commit) {
            Ordering::Less => Ok(u64::MAX),
            Ordering::Equal if time_us == last.time_us => {
                self.awaited = None;
                Ok(last.records)
            }
            _ => self.reach(u64::MAX).map(|()| 0),
        }
    }

    /// The stream has had all transactions that commit before this LSN.
    pub(super) fn reach(&self, end: u64) -> Result<(), Gap> {
        match self.awaited {
            Some(last) if last.commit < end => {
                Err(lost_there("its WAL has something else in that place", last))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: LastTransaction = LastTransaction { commit: 100, time_us: 5000, records: 3 };

    #[test]
    fn a_replay_has_to_pass_the_last_transaction_of_the_log_whatever_the_clock_shows() {
        let replay = || Replay { awaited: Some(LAST), ..Replay::default() };
        let mut same = replay();
        assert_eq!(same.begin(90, 9_000_000), Ok(u64::MAX), "a clock that was set back means nothing");
        assert_eq!((same.reach(100), same.is_over()), (Ok(()), false));
        assert_eq!((same.begin(100, 5000), same.begin(101, 0)), (Ok(3), Ok(0)));
        assert!(
            replay().begin(100, 5001).is_err()
                && replay().begin(101, 5000).is_err()
                && replay().reach(101).is_err()
        );
    }

    #[test]
    fn a_fail_over_is_a_gap_only_if_it_has_lost_a_transaction_of_the_log() {
        let position = Position { timeline: 1, end: 300, last: Some(LAST), ..Position::default() };
        let promoted =
            |left| Server { system: String::new(), timeline: 2, end: 900, earlier: vec![(1, left)] };
        assert_eq!(
            promoted(200).continued(&position),
            Ok(Position { timeline: 2, end: 200, ..position.clone() })
        );
        assert!(
            promoted(100).continued(&position).unwrap_err().what.contains("has left the timeline 1 at 0/64")
        );
        assert!(promoted(200).continued(&Position { timeline: 3, ..position }).is_err());
    }
}
