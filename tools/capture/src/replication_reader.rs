//! Reads the replication stream of a slot into the log.
//!
//! ```text
//!   slot ──► messages ──► records ──► writer ──► log
//!     ▲                                           │
//!     └─────── confirms the committed LSN ────────┘
//! ```
//!
//! Every few seconds, a second connection checks the slot and the publication, and the capture writes a heartbeat with
//! its lag.

use std::{collections::HashMap, time::Duration};

use sequor_cli_common::{
    exit_codes::{CliExitCode, ErrorContext as _, HasExitCode as _},
    process_lifecycle::print_progress,
    terminal::humanize::format_timestamp,
};
use sequor_client::{Client, Record, protocol::CdcProgress};
use sequor_jobs::{CdcGap, CdcSource, LastCapturedTransaction};
use sequor_postgres::quote_literal;
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::{
    StopReason,
    connection::{Connection, PostgresError},
    database_log_divergence::{self, ReplayDeduplicator},
    database_setup::{
        CaptureConfig, ReplicationSlot, TableRef, describe_table, ensure_ready, quote_identifier,
        server_issues,
    },
    log_writer::{CaptureWriter, exceeded_limit},
    now_s,
    pgoutput::{self, Lsn, RowChange, StreamMessage, Table},
    record_mapping::{MappingError, with_change_headers},
};

/// The interval between two heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// If a transaction is older than this when the server sends it, the capture is considered to have a backlog.
const BACKLOG_THRESHOLD: Duration = Duration::from_secs(1);
/// The interval between two writes during a backlog, unless a batch fills up. Fewer, larger writes are cheaper for the
/// brokers.
const BACKLOG_LINGER: Duration = Duration::from_millis(25);
/// The prefix of the logical messages that carry backfilled rows (`backfill.rs`).
pub(super) const BACKFILL_PREFIX: &str = "sequor old rows";

/// Reads a slot's replication stream, passes its changes to the writer as records, and confirms what the log has
/// committed.
pub(super) struct ReplicationReader<'a, 'lock> {
    pub(super) writer: &'a mut CaptureWriter<'lock>,
    /// The tables of this capture that the stream has described.
    pub(super) tables: HashMap<u32, Table>,
    client: &'a Client,
    config: &'a CaptureConfig,
    table_refs: Vec<TableRef>,
    stream: Connection,
    sql: Connection,
    /// The last LSN that the server reported.
    received_lsn: u64,
    confirmed_lsn: u64,
    /// Whether the stream is between a transaction's Begin and Commit.
    in_transaction: bool,
    /// Whether the server is waiting for a status update, for example during its shutdown.
    reply_requested: bool,
    next_heartbeat: Instant,
    linger_until: Instant,
    /// The end LSN of the WAL at an earlier heartbeat, and the time of that heartbeat. The lag is the time that the
    /// stream takes to reach this LSN.
    lag_marker: Option<(u64, Instant)>,
    /// The age of the last transaction when the server sent it.
    send_delay: Duration,
}

/// The transaction that is being read.
#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    /// The transaction's identity, and the number of its most recent change. Changes that produce no record are
    /// numbered too, because the next capture process must compute the same numbers even with a different `--key`, or
    /// after a table was replaced.
    last: LastCapturedTransaction,
    /// The number of the last change of this transaction that is already in the log, or `u64::MAX` if all are.
    records_in_log: u64,
}

impl<'a, 'lock> ReplicationReader<'a, 'lock> {
    /// Starts replication at the slot's confirmed position. If it started at any other position, the server would
    /// silently skip earlier changes, which would hide a diverged history.
    pub(super) async fn start(
        client: &'a Client,
        config: &'a CaptureConfig,
        table_refs: Vec<TableRef>,
        (mut stream, sql): (Connection, Connection),
        writer: &'a mut CaptureWriter<'lock>,
    ) -> Result<Self, StopReason> {
        let start = format!(
            "START_REPLICATION SLOT {} LOGICAL 0/0 (proto_version '1', messages 'true', publication_names {})",
            quote_identifier(&config.slot),
            quote_literal(&quote_identifier(&config.publication))
        );
        stream.query(&start).await?;
        let mut reader = Self {
            writer,
            tables: HashMap::new(),
            client,
            config,
            table_refs,
            stream,
            sql,
            received_lsn: 0,
            confirmed_lsn: 0,
            in_transaction: false,
            reply_requested: false,
            next_heartbeat: Instant::now(),
            linger_until: Instant::now(),
            lag_marker: None,
            send_delay: Duration::ZERO,
        };
        // This connection now holds the slot, so no other client can advance it.
        reader.heartbeat().await?;
        Ok(reader)
    }

    /// Reads until an error occurs. Sets `caught_up` once the stream has reached the LSN `end`.
    pub(super) async fn run(
        &mut self,
        mut replay: ReplayDeduplicator,
        end: u64,
        caught_up: &mut bool,
    ) -> Result<(), StopReason> {
        let mut txn = OpenTransaction {
            last: LastCapturedTransaction { commit: 0, time_us: 0, records: 0 },
            records_in_log: u64::MAX,
        };
        let mut has_warned = false;
        loop {
            match (self.next().await?, &self.config.source) {
                (StreamMessage::Begin { commit, time_us, .. }, _) => {
                    txn = OpenTransaction {
                        last: LastCapturedTransaction { commit, time_us, records: 0 },
                        records_in_log: replay.begin(commit, time_us)?,
                    };
                }
                (StreamMessage::Keepalive { .. }, _) if self.in_transaction => {}
                (
                    StreamMessage::Commit { end: reached } | StreamMessage::Keepalive { end: reached, .. },
                    _,
                ) => {
                    replay.check_reached(reached)?;
                    if replay.is_finished() {
                        self.writer.advance_to(reached);
                        *caught_up |= reached >= end;
                    }
                }
                _ if self.in_transaction && txn.records_in_log == u64::MAX => {}
                (StreamMessage::Change { table, change }, _) => {
                    self.handle_change(&mut txn, table, change).await?;
                }
                (StreamMessage::Truncate { tables }, source) => {
                    for id in tables {
                        txn.last.records += 1;
                        if let (CdcSource::Tables(_), Some(table)) = (source, self.tables.get(&id)) {
                            self.push(
                                txn,
                                Ok(with_change_headers(Record::tombstone(table.name.clone()), "t", table)),
                            )
                            .await?;
                        }
                    }
                }
                (
                    StreamMessage::Message { is_transactional, prefix, content },
                    CdcSource::Messages(wanted_prefix),
                ) if prefix.starts_with(wanted_prefix.as_bytes()) && prefix != BACKFILL_PREFIX => {
                    if is_transactional {
                        txn.last.records += 1;
                        self.push(txn, Ok(Record::new(content).with_key(prefix).with_header("op", "m")))
                            .await?;
                    } else if !std::mem::replace(&mut has_warned, true) {
                        print_progress(&format!(
                            "skipping non-transactional messages, such as one with the prefix \"{}\": pass `true` \
                             as the first argument of pg_logical_emit_message",
                            prefix.escape_ascii()
                        ));
                    }
                }
                _ => {}
            }
        }
    }

    /// Assigns a row change its number within the transaction, and appends its records, if it has any.
    async fn handle_change(
        &mut self,
        txn: &mut OpenTransaction,
        table: u32,
        change: RowChange,
    ) -> Result<(), StopReason> {
        // An UPDATE uses two numbers. The first is for the tombstone in case the row's key changes.
        txn.last.records += if matches!(change, RowChange::Update { .. }) { 2 } else { 1 };
        let is_wanted =
            matches!((&self.config.source, &change), (CdcSource::Tables(_), _) | (_, RowChange::Insert(_)));
        let Some(table) = self.tables.get(&table).filter(|_| is_wanted) else { return Ok(()) };
        let (tombstone, record) = match self.config.mapping.records(table, change) {
            Ok((tombstone, record)) => (tombstone, Ok(record)),
            Err(error) => (None, Err((error, table.name.clone()))),
        };
        if let Some(tombstone) = tombstone {
            let last = LastCapturedTransaction { records: txn.last.records - 1, ..txn.last };
            self.push(OpenTransaction { last, ..*txn }, Ok(tombstone)).await?;
        }
        self.push(*txn, record).await
    }

    /// Appends a record of the open transaction, unless it is already in the log.
    async fn push(&mut self, txn: OpenTransaction, record: MappedRecord) -> Result<(), StopReason> {
        let LastCapturedTransaction { commit, time_us, records } = txn.last;
        if records > txn.records_in_log {
            self.append(record, (commit, records), time_us).await?;
            self.writer.position().last = Some(txn.last);
        }
        Ok(())
    }

    /// Appends a record with its position in the `at` header: the LSN of its commit, and its number within the
    /// transaction.
    pub(super) async fn append(
        &mut self,
        record: MappedRecord,
        (commit, number): (u64, u64),
        time_us: i64,
    ) -> Result<(), StopReason> {
        let with_position = |record: Record| {
            record.with_header("at", format!("{}/{number}", Lsn(commit))).with_timestamp(time_us / 1000)
        };
        let describe_change =
            || format!("the change {}/{number}, committed {}", Lsn(commit), format_timestamp(time_us / 1000));
        let (reason, key) = match record.map(with_position) {
            Ok(record) => match exceeded_limit(&record) {
                None => return Ok(self.writer.push(&record).await?),
                Some(reason) => (reason, record.key.filter(|key| key.len() <= 1024)),
            },
            Err((MappingError::NoValue(column), table)) => {
                (format!("it lacks the value of {table}.{column}"), None)
            }
            Err((MappingError::NoColumn(column), table)) => {
                let text = format!(
                    "starting with {}, {table} has no column {column}. The log has all earlier changes. Restart \
                     the capture with --change-columns and a different --key or --value",
                    describe_change()
                );
                return Err(CliExitCode::Precondition.because(text).into());
            }
        };
        let of = key.as_ref().map(|key| format!(", with the key {}", key.escape_ascii())).unwrap_or_default();
        let text = format!("{}{of}, does not fit into the log: {reason}", describe_change());
        if !self.config.skips_oversized {
            let advice = "The log has all earlier changes. Pass --skip-oversized to write a placeholder record instead";
            return Err(CliExitCode::Precondition.because(format!("{text}. {advice}")).into());
        }
        print_progress(&text);
        let value = serde_json::json!({ "unfit": reason }).to_string();
        Ok(self
            .writer
            .push(&with_position(Record { key, ..Record::new(value) }.with_header("op", "unfit")))
            .await?)
    }

    /// Returns the next message. While waiting, writes the buffered records, confirms the committed LSN, and sends
    /// heartbeats.
    pub(super) async fn next(&mut self) -> Result<StreamMessage, StopReason> {
        loop {
            match self.stream.try_recv_copy_data() {
                Ok(Some(message)) => {
                    let message = StreamMessage::parse(message).ok_or_else(|| {
                        CliExitCode::Error.because("the replication stream is not in the pgoutput format")
                    })?;
                    match self.track(message).await? {
                        Some(message) => return Ok(message),
                        None => continue,
                    }
                }
                Ok(None) => {}
                Err(error) => return Err(self.classify_stream_error(&error)),
            }
            let writer = &mut *self.writer;
            let is_awaited = self.reply_requested && writer.durable_lsn < writer.read_lsn;
            let is_ready = writer.is_idle() && !self.in_transaction && writer.has_records();
            let should_linger =
                is_ready && self.send_delay > BACKLOG_THRESHOLD && self.linger_until > Instant::now();
            if is_ready && !should_linger
                || writer.is_idle() && (writer.heartbeat.is_some() || !self.in_transaction && is_awaited)
            {
                writer.send_buffered();
                self.linger_until = Instant::now() + BACKLOG_LINGER;
            }
            if self.confirmed_lsn < writer.durable_lsn || self.reply_requested && !is_awaited {
                self.confirm(false).await?;
            }
            // Yield, so that a backlog cannot starve the writer task.
            yield_now().await;
            tokio::select! {
                biased;
                written = self.writer.wait_for_commit() => written?,
                () = sleep_until(self.next_heartbeat) => self.heartbeat().await?,
                () = sleep_until(self.linger_until), if should_linger => {}
                filled = self.stream.fill() => filled.context(|| "the replication stream has ended".to_owned())?,
            }
        }
    }

    /// Classifies the error with which the server ended the stream.
    fn classify_stream_error(&mut self, error: &PostgresError) -> StopReason {
        let what = if error.has_sqlstate("42704") {
            // The publication did not exist when the change was made. PostgreSQL 18 and later skip such a change
            // instead of failing.
            format!("a change from a time when the publication {} did not exist", self.config.publication)
        } else if error.has_sqlstate("22021") || error.has_sqlstate("22P05") {
            format!("text that is invalid in the database's encoding ({error})")
        } else {
            // Treat these two SQLSTATEs as transient. If the error is permanent, the checks of the next attempt report
            // its cause.
            let exit = if error.has_sqlstate("55000") || error.has_sqlstate("22023") {
                CliExitCode::Unreachable
            } else {
                error.exit_code()
            };
            return exit.because("the replication stream has ended").caused_by(error).into();
        };
        let since = database_log_divergence::describe_position(self.writer.position());
        let what =
            format!("the slot contains {what}, and cannot be read past it. All changes {since} are missing");
        CdcGap { description: what, needs_new_slot: true }.into()
    }

    /// Updates the stream state from a message. Returns `None` if the caller does not need the message.
    async fn track(&mut self, message: StreamMessage) -> Result<Option<StreamMessage>, StopReason> {
        match message {
            StreamMessage::Keepalive { end, reply_requested: requested } => {
                (self.received_lsn, self.reply_requested) = (end, self.reply_requested || requested);
            }
            StreamMessage::Begin { delay_us: waited_us, .. } => {
                (self.in_transaction, self.send_delay) =
                    (true, Duration::from_micros(waited_us.try_into().unwrap_or(0)));
            }
            StreamMessage::Commit { end } => (self.in_transaction, self.received_lsn) = (false, end),
            StreamMessage::Table { mut table, has_key } => {
                // Also match by name: the captured table may have been replaced, and an operator accepted the gap.
                if self.table_refs.iter().any(|named| named.id == table.id || named.name == table.name) {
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
        Ok(Some(message))
    }

    /// Reads the key columns from the catalog. A column that has since been renamed is matched by its position.
    async fn find_key(&mut self, table: &mut Table) -> Result<(), StopReason> {
        let now = describe_table(&mut self.sql, table.id, &table.name).await?;
        for (index, key) in now.columns.iter().enumerate().filter(|(_, column)| column.is_key) {
            let index = table.columns.iter().position(|column| column.name == key.name).unwrap_or(index);
            table.columns.get_mut(index).into_iter().for_each(|column| column.is_key = true);
        }
        Ok(())
    }

    async fn confirm(&mut self, request_reply: bool) -> Result<(), StopReason> {
        (self.confirmed_lsn, self.reply_requested) = (self.writer.durable_lsn, false);
        let sent = self
            .stream
            .send_copy_data(&pgoutput::status_update(self.received_lsn, self.confirmed_lsn, request_reply))
            .await;
        Ok(sent.context(|| "the replication stream has ended".to_owned())?)
    }

    /// Checks the slot and the publication, and queues a heartbeat with the current lag.
    async fn heartbeat(&mut self) -> Result<(), StopReason> {
        let (config, sql) = (self.config, &mut self.sql);
        ensure_ready(&server_issues(sql).await?)?;
        let slot = database_log_divergence::check_slot(
            ReplicationSlot::find(sql, &config.slot).await?,
            &config.slot,
            self.writer.position(),
        )?;
        let tables = config.tables(sql).await?;
        database_log_divergence::check_publication(
            &config.publication_fingerprint(sql, &tables).await?,
            &config.publication,
            self.writer.position(),
        )?;
        let [end] = sql.query_one("SELECT pg_current_wal_flush_lsn() - '0/0'").await?;
        let (end, read) = (end.parse::<u64>().unwrap_or(0), self.writer.read_lsn.max(slot.confirmed_lsn));
        let behind_since =
            self.lag_marker.filter(|(lag_marker, _)| read < *lag_marker).map(|(_, since)| since);
        let lag = behind_since.map_or(Duration::ZERO, |since| since.elapsed().max(self.send_delay));
        if behind_since.is_none() {
            (self.lag_marker, self.send_delay) = (Some((end, Instant::now())), Duration::ZERO);
        }
        let saturate = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        self.writer.heartbeat = Some(CdcProgress {
            at_s: now_s(self.client).await?,
            lag_s: saturate(lag.as_secs()),
            lag_kib: saturate(end.saturating_sub(read) >> 10),
            retained_kib: saturate(end.saturating_sub(slot.restart_lsn) >> 10),
        });
        self.writer.capture.last_error = None;
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        // Request a reply. It shows how far the server has read, even through WAL that contains no changes for this
        // capture.
        self.confirm(true).await
    }
}

/// A record, or the reason why a change could not be mapped, with the table's name.
pub(super) type MappedRecord = Result<Record, (MappingError, String)>;
