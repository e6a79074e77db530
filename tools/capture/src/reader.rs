//! The stream of a slot, read into the log.
//!
//! ```text
//!   the slot ──► pieces ──► records ──► the writer ──► the log
//!       ▲                                                 │
//!       └─────────── confirms what the log has ───────────┘
//! ```
//!
//! A second connection looks every few seconds at slot and publication, and the capture notes its lag.

use std::{collections::HashMap, time::Duration};

use sequor_cli_common::{exit::{Context as _, Exit, Verdict as _}, terminal::words::moment};
use sequor_client::{Client, Record, protocol::Captured};
use sequor_jobs::{Gap, LastTransaction, Source};
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::{
    Stop,
    connection::{Connection, PostgresError},
    history::{self, Replay},
    now_s,
    pgoutput::{self, Change, Lsn, Piece, Table},
    setup::{Named, Slot, Wanted, describe, general_lacks, identifier, ready},
    shape::{Unfit, told},
    writer::{Writer, too_large},
};
use sequor_postgres::quoted;
use sequor_cli_common::program::print_progress;

/// Time between two notes.
const NOTE: Duration = Duration::from_secs(3);

/// Transactions that are older than this when they come are a backlog.
const BACKLOG: Duration = Duration::from_secs(1);
/// Time between two writes of a backlog, unless one is full. Few large ones cost the brokers less.
const GATHERING: Duration = Duration::from_millis(25);
/// The prefix of the messages that carry old rows (`old_rows.rs`).
pub(super) const OLD_ROWS: &str = "sequor old rows";

/// See the file's header.
pub(super) struct Reader<'a, 'lock> {
    pub(super) writer: &'a mut Writer<'lock>,
    /// The tables of this capture that the stream has described.
    pub(super) tables: HashMap<u32, Table>,
    client: &'a Client,
    wanted: &'a Wanted,
    named: Vec<Named>,
    stream: Connection,
    sql: Connection,
    /// The last LSN that the server has named, and the last one that it was told.
    received: u64,
    confirmed: u64,
    /// The stream is between the beginning and the end of a transaction.
    is_open: bool,
    /// The server waits for a confirmation, as when it stops.
    is_asked: bool,
    next_note: Instant,
    gathers_until: Instant,
    /// The end of the WAL at some note, and since when the stream has not reached it.
    goal: Option<(u64, Instant)>,
    /// How old the last transaction was when the server sent it.
    waited: Duration,
}

/// The transaction that is being read.
#[derive(Clone, Copy, Debug)]
struct Open {
    /// With the number of its newest change. Changes that have no record count, too: the next process has to find the
    /// same numbers, also if it has another `--key`, or if a table was replaced.
    last: LastTransaction,
    /// Up to which number the log has had it before.
    known: u64,
}

impl<'a, 'lock> Reader<'a, 'lock> {
    /// Begins the stream at the slot's own position. At any other, the server would skip in silence what a new history
    /// has written before it.
    pub(super) async fn start(
        client: &'a Client,
        wanted: &'a Wanted,
        named: Vec<Named>,
        (mut stream, sql): (Connection, Connection),
        writer: &'a mut Writer<'lock>,
    ) -> Result<Self, Stop> {
        let start = format!(
            "START_REPLICATION SLOT {} LOGICAL 0/0 (proto_version '1', messages 'true', publication_names {})",
            identifier(&wanted.slot),
            quoted(&identifier(&wanted.publication))
        );
        stream.ask(&start).await?;
        let mut reader = Self {
            writer,
            tables: HashMap::new(),
            client,
            wanted,
            named,
            stream,
            sql,
            received: 0,
            confirmed: 0,
            is_open: false,
            is_asked: false,
            next_note: Instant::now(),
            gathers_until: Instant::now(),
            goal: None,
            waited: Duration::ZERO,
        };
        // From now on nobody else can move the slot.
        reader.note().await?;
        Ok(reader)
    }

    /// Reads until something goes wrong. `caught_up` is called when the log has all that the server had at `end`.
    pub(super) async fn run(
        &mut self,
        mut replay: Replay,
        end: u64,
        caught_up: &mut bool,
    ) -> Result<(), Stop> {
        let mut open = Open { last: LastTransaction { commit: 0, time_us: 0, records: 0 }, known: u64::MAX };
        let mut has_warned = false;
        loop {
            match (self.next().await?, &self.wanted.source) {
                (Piece::Begin { commit, time_us, .. }, _) => {
                    open = Open {
                        last: LastTransaction { commit, time_us, records: 0 },
                        known: replay.begin(commit, time_us)?,
                    };
                }
                (Piece::Keepalive { .. }, _) if self.is_open => {}
                (Piece::Commit { end: reached } | Piece::Keepalive { end: reached, .. }, _) => {
                    replay.reach(reached)?;
                    if replay.is_over() {
                        self.writer.reach(reached);
                        *caught_up |= reached >= end;
                    }
                }
                _ if self.is_open && open.known == u64::MAX => {}
                (Piece::Change { table, change }, _) => self.change(&mut open, table, change).await?,
                (Piece::Truncate { tables }, source) => {
                    for id in tables {
                        open.last.records += 1;
                        if let (Source::Tables(_), Some(table)) = (source, self.tables.get(&id)) {
                            self.push(open, Ok(told(Record::tombstone(table.name.clone()), "t", table)))
                                .await?;
                        }
                    }
                }
                (Piece::Message { is_transactional, prefix, content }, Source::Messages(wanted))
                    if prefix.starts_with(wanted.as_bytes()) && prefix != OLD_ROWS =>
                {
                    if is_transactional {
                        open.last.records += 1;
                        self.push(open, Ok(Record::new(content).with_key(prefix).with_header("op", "m")))
                            .await?;
                    } else if !std::mem::replace(&mut has_warned, true) {
                        print_progress(&format!(
                            "leaves out messages that are no part of a transaction, such as one for \"{}\": call \
                             pg_logical_emit_message with `true` first",
                            prefix.escape_ascii()
                        ));
                    }
                }
                _ => {}
            }
        }
    }

    /// Counts the change of a row, and takes its records if it has any.
    async fn change(&mut self, open: &mut Open, table: u32, change: Change) -> Result<(), Stop> {
        // An UPDATE has two numbers: the first one is for the tombstone, if its row gets another key.
        open.last.records += if matches!(change, Change::Update { .. }) { 2 } else { 1 };
        let is_wanted =
            matches!((&self.wanted.source, &change), (Source::Tables(_), _) | (_, Change::Insert(_)));
        let Some(table) = self.tables.get(&table).filter(|_| is_wanted) else { return Ok(()) };
        let (gone, record) = match self.wanted.shape.records(table, change) {
            Ok((gone, record)) => (gone, Ok(record)),
            Err(unfit) => (None, Err((unfit, table.name.clone()))),
        };
        if let Some(gone) = gone {
            let last = LastTransaction { records: open.last.records - 1, ..open.last };
            self.push(Open { last, ..*open }, Ok(gone)).await?;
        }
        self.push(*open, record).await
    }

    /// Takes a record of a transaction, unless the log has it.
    async fn push(&mut self, open: Open, record: Made) -> Result<(), Stop> {
        let LastTransaction { commit, time_us, records } = open.last;
        if records > open.known {
            self.append(record, (commit, records), time_us).await?;
            self.writer.position().last = Some(open.last);
        }
        Ok(())
    }

    /// Appends a record with its place: the LSN of its commit, and its number there.
    pub(super) async fn append(
        &mut self,
        record: Made,
        (commit, number): (u64, u64),
        time_us: i64,
    ) -> Result<(), Stop> {
        let placed = |record: Record| {
            record.with_header("at", format!("{}/{number}", Lsn(commit))).with_timestamp(time_us / 1000)
        };
        let which = || format!("the change {}/{number}, of {}", Lsn(commit), moment(time_us / 1000));
        let (why, key) = match record.map(placed) {
            Ok(record) => match too_large(&record) {
                None => return Ok(self.writer.push(&record).await?),
                Some(why) => (why, record.key.filter(|key| key.len() <= 1024)),
            },
            Err((Unfit::NoValue(column), table)) => (format!("it lacks the value of {table}.{column}"), None),
            Err((Unfit::NoColumn(column), table)) => {
                let text = format!(
                    "from {} on, {table} has no column {column}. The log has all changes before it. Start the capture \
                     with --change-columns, and another --key or --value",
                    which()
                );
                return Err(Exit::Precondition.because(text).into());
            }
        };
        let of = key.as_ref().map(|key| format!(", with the key {}", key.escape_ascii())).unwrap_or_default();
        let text = format!("{}{of}, does not fit into the log: {why}", which());
        if !self.wanted.skips_unfit {
            let advice =
                "The log has all changes before it. With --skip-unfit, a record says so in its place";
            return Err(Exit::Precondition.because(format!("{text}. {advice}")).into());
        }
        print_progress(&text);
        let value = serde_json::json!({ "unfit": why }).to_string();
        Ok(self.writer.push(&placed(Record { key, ..Record::new(value) }.with_header("op", "unfit"))).await?)
    }

    /// The next piece. While there is none, it writes what has gathered, confirms what is written, and notes the lag.
    pub(super) async fn next(&mut self) -> Result<Piece, Stop> {
        loop {
            match self.stream.piece() {
                Ok(Some(piece)) => {
                    let piece = Piece::read(piece)
                        .ok_or_else(|| Exit::Error.because("the stream is not in the format pgoutput"))?;
                    match self.take(piece).await? {
                        Some(piece) => return Ok(piece),
                        None => continue,
                    }
                }
                Ok(None) => {}
                Err(error) => return Err(self.ended(&error)),
            }
            let writer = &mut *self.writer;
            let is_awaited = self.is_asked && writer.durable < writer.read;
            let is_ready = writer.is_idle() && !self.is_open && writer.has_records();
            let gathers = is_ready && self.waited > BACKLOG && self.gathers_until > Instant::now();
            if is_ready && !gathers
                || writer.is_idle() && (writer.note.is_some() || !self.is_open && is_awaited)
            {
                writer.begin();
                self.gathers_until = Instant::now() + GATHERING;
            }
            if self.confirmed < writer.durable || self.is_asked && !is_awaited {
                self.confirm(false).await?;
            }
            // Else a backlog would keep the writer from its turn.
            yield_now().await;
            tokio::select! {
                biased;
                written = self.writer.written() => written?,
                () = sleep_until(self.next_note) => self.note().await?,
                () = sleep_until(self.gathers_until), if gathers => {}
                filled = self.stream.fill() => filled.context(|| "the stream of changes has ended".to_owned())?,
            }
        }
    }

    /// What it means that the server has ended the stream.
    fn ended(&mut self, error: &PostgresError) -> Stop {
        let what = if error.is("42704") {
            // From 18 on, it skips such a change.
            format!("a change from a time without the publication {}", self.wanted.publication)
        } else if error.is("22021") || error.is("22P05") {
            format!("a text that is no valid one of the database's encoding ({error})")
        } else {
            // If it is for good, the next attempt says why.
            let exit = if error.is("55000") || error.is("22023") { Exit::Unreachable } else { error.exit() };
            return exit.because("the stream of changes has ended").caused_by(error).into();
        };
        let since = history::since(self.writer.position());
        let what =
            format!("the slot has {what}, and cannot be read beyond it. All changes {since} are missing");
        Gap { what, needs_new_slot: true }.into()
    }

    /// Follows what a piece says of the stream. None if that is all that it says.
    async fn take(&mut self, piece: Piece) -> Result<Option<Piece>, Stop> {
        match piece {
            Piece::Keepalive { end, wants_answer } => {
                (self.received, self.is_asked) = (end, self.is_asked || wants_answer);
            }
            Piece::Begin { waited_us, .. } => {
                (self.is_open, self.waited) =
                    (true, Duration::from_micros(waited_us.try_into().unwrap_or(0)));
            }
            Piece::Commit { end } => (self.is_open, self.received) = (false, end),
            Piece::Table { mut table, has_key } => {
                // A table of the same name was ours before somebody accepted that another one has taken its place.
                if self.named.iter().any(|named| named.id == table.id || named.name == table.name) {
                    if !has_key {
                        self.find_key(&mut table).await?;
                    }
                    self.tables.insert(table.id, table);
                } else {
                    self.tables.remove(&table.id);
                }
                return Ok(None);
            }
            _ => {}
        }
        Ok(Some(piece))
    }

    /// Takes the key from the catalog. If a column of it was renamed since, it is still in the same place.
    async fn find_key(&mut self, table: &mut Table) -> Result<(), Stop> {
        let now = describe(&mut self.sql, table.id, &table.name).await?;
        for (place, key) in now.columns.iter().enumerate().filter(|(_, column)| column.is_key) {
            let place = table.columns.iter().position(|column| column.name == key.name).unwrap_or(place);
            table.columns.get_mut(place).into_iter().for_each(|column| column.is_key = true);
        }
        Ok(())
    }

    async fn confirm(&mut self, wants_answer: bool) -> Result<(), Stop> {
        (self.confirmed, self.is_asked) = (self.writer.durable, false);
        let sent = self.stream.answer(&pgoutput::status(self.received, self.confirmed, wants_answer)).await;
        Ok(sent.context(|| "the stream of changes has ended".to_owned())?)
    }

    /// Looks at slot and publication, and has the lag written.
    async fn note(&mut self) -> Result<(), Stop> {
        let (wanted, sql) = (self.wanted, &mut self.sql);
        ready(&general_lacks(sql).await?)?;
        let slot =
            history::whole(Slot::find(sql, &wanted.slot).await?, &wanted.slot, self.writer.position())?;
        let tables = wanted.tables(sql).await?;
        history::same_publication(
            &wanted.published(sql, &tables).await?,
            &wanted.publication,
            self.writer.position(),
        )?;
        let [end] = sql.row("SELECT pg_current_wal_flush_lsn() - '0/0'").await?;
        let (end, read) = (end.parse::<u64>().unwrap_or(0), self.writer.read.max(slot.confirmed));
        let behind_since = self.goal.filter(|(goal, _)| read < *goal).map(|(_, since)| since);
        let lag = behind_since.map_or(Duration::ZERO, |since| since.elapsed().max(self.waited));
        if behind_since.is_none() {
            (self.goal, self.waited) = (Some((end, Instant::now())), Duration::ZERO);
        }
        let figure = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        self.writer.note = Some(Captured {
            at_s: now_s(self.client).await?,
            lag_s: figure(lag.as_secs()),
            lag_kib: figure(end.saturating_sub(read) >> 10),
            held_kib: figure(end.saturating_sub(slot.restart) >> 10),
        });
        self.writer.capture.fault = None;
        self.next_note = Instant::now() + NOTE;
        // The answer says how far the server is in WAL that has nothing for us.
        self.confirm(true).await
    }
}

/// A record, or why the change of this table has none.
pub(super) type Made = Result<Record, (Unfit, String)>;
