//! Reads the replication stream of a slot into the log.
//!
//! ```text
//!   slot ──► messages ──► records ──► writer ──► log
//!     ▲                                           │
//!     └─────── confirms the committed LSN ────────┘
//! ```
//!
//! Every few seconds, a second connection checks the slot, the publication and the tables, and the capture writes a
//! heartbeat with its lag.

use std::{collections::HashMap, io::ErrorKind, time::Duration};

use sequor_capture_state::{CdcGap, CdcProgress, CdcSchema, CdcSource, CdcTable, LastCapturedTransaction};
use sequor_cli_common::exit_codes::CliError;
use sequor_cli_common::{
    exit_codes::{CliExitCode, ErrorContext as _, HasExitCode as _},
    process_lifecycle::print_progress,
    terminal::humanize::format_timestamp,
};
use sequor_client::{Client, Record};
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::{
    StopReason,
    connection::{Connection, PostgresError},
    database_log_divergence::{self, ReplayDeduplicator},
    database_setup::{CaptureConfig, ReplicationSlot, fail_on_server_issues, find_server_setting_issues},
    log_writer::{CaptureWriter, describe_exceeded_limit},
    pgoutput::{self, Lsn, RowChange, StreamMessage},
    record_mapping::{MappingError, with_change_headers},
    table_tracker::TableTracker,
    text_encoding::{convert_names_to_utf8, convert_values_to_utf8, is_conversion_error},
    undecodable_wal::is_missing_publication,
};

/// The interval between two heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// The minimum interval between two confirmations that the server has not requested. Each one costs a query.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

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
    pub(super) tracker: TableTracker<'a>,
    pub(super) sql_connection: Connection,
    client: &'a Client,
    config: &'a CaptureConfig,
    replication_connection: Connection,
    /// Whether the stream's text is in the database's encoding: see `text_encoding.rs`.
    uses_database_encoding: bool,
    /// The base types of the domains that the stream has described.
    base_type_by_domain_oid: HashMap<u32, u32>,
    /// The table that the stream has described since the last message of another kind.
    last_relation_oid: Option<u32>,
    /// The partition that the current change affects. The stream describes it only before its first change.
    current_partition_oid: Option<u32>,
    /// The last LSN that the server reported.
    received_lsn: u64,
    confirmed_lsn: u64,
    /// Whether the stream is between a transaction's Begin and Commit.
    in_transaction: bool,
    /// Whether the server is waiting for a status update, for example during its shutdown.
    reply_requested: bool,
    next_heartbeat: Instant,
    next_lsn_confirm_at: Instant,
    linger_until: Instant,
    /// The end LSN of the WAL at an earlier heartbeat, and the time of that heartbeat. The lag is the time that the
    /// stream takes to reach this LSN.
    earlier_wal_end_sample: Option<(u64, Instant)>,
    /// The age of the last transaction when the server sent it.
    server_send_delay: Duration,
}

/// The transaction that is being read.
#[derive(Debug)]
struct OpenTransaction {
    /// The transaction's identity, and the number of its most recent change. Changes that produce no record are
    /// numbered too, because the next capture process must compute the same numbers even with a different `--key`, or
    /// after a table was replaced.
    latest_change: LastCapturedTransaction,
    /// The number of the last change of this transaction that is already in the log, or `u64::MAX` if all are.
    last_logged_change_number: u64,
    xid: u32,
    /// The most recent record and its number. Only the next message shows whether it is the transaction's last.
    held_record_and_number: Option<(Record, u64)>,
}

/// Adds a record's position: the LSN of its commit and its number within the transaction, and whether more follow.
pub(super) fn with_wal_position_headers(
    record: Record,
    at: LastCapturedTransaction,
    is_last: bool,
) -> Record {
    let record = record.with_header("at", format!("{}/{}", Lsn(at.commit), at.records));
    record.with_header("txn", if is_last { "end" } else { "more" }).with_timestamp(at.time_us / 1000)
}

fn describe_change(at: LastCapturedTransaction) -> String {
    format!("the change {}/{}, committed {}", Lsn(at.commit), at.records, format_timestamp(at.time_us / 1000))
}

impl<'a, 'lock> ReplicationReader<'a, 'lock> {
    /// Starts replication at the slot's confirmed position. If it started at any other position, the server would
    /// silently skip earlier changes, which would hide a diverged history.
    pub(super) async fn start(
        client: &'a Client,
        config: &'a CaptureConfig,
        uses_database_encoding: bool,
        (mut replication_connection, sql_connection): (Connection, Connection),
        writer: &'a mut CaptureWriter<'lock>,
    ) -> Result<Self, StopReason> {
        if uses_database_encoding {
            replication_connection.disable_text_conversion().await?;
        }
        replication_connection.query(&config.start_replication_sql(0, true)).await?;

        let mut reader = Self {
            writer,
            tracker: TableTracker::new(config),
            client,
            config,
            uses_database_encoding,
            base_type_by_domain_oid: HashMap::new(),
            last_relation_oid: None,
            current_partition_oid: None,
            replication_connection,
            sql_connection,
            received_lsn: 0,
            confirmed_lsn: 0,
            in_transaction: false,
            reply_requested: false,
            next_heartbeat: Instant::now(),
            next_lsn_confirm_at: Instant::now(),
            linger_until: Instant::now(),
            earlier_wal_end_sample: None,
            server_send_delay: Duration::ZERO,
        };

        // This connection now holds the slot, so no other client can advance it.
        reader.check_source_and_heartbeat().await?;
        Ok(reader)
    }

    /// Reads until an error occurs, or until the stream has to start again: for the backfill of an outbox, or to have
    /// the server convert text again. Sets `caught_up` once the stream has reached the LSN `end`.
    pub(super) async fn run(
        &mut self,
        mut replay: ReplayDeduplicator,
        end: u64,
        caught_up: &mut bool,
    ) -> Result<(), StopReason> {
        let latest_change = LastCapturedTransaction { commit: 0, time_us: 0, records: 0 };
        let mut txn = OpenTransaction {
            latest_change,
            last_logged_change_number: u64::MAX,
            xid: 0,
            held_record_and_number: None,
        };
        let mut has_warned = false;
        loop {
            match (self.next_message().await?, &self.config.source) {
                (StreamMessage::Begin { commit, time_us, xid, .. }, _) => {
                    let latest_change = LastCapturedTransaction { commit, time_us, records: 0 };
                    txn = OpenTransaction {
                        latest_change,
                        last_logged_change_number: replay.begin_txn_and_count_logged(commit, time_us)?,
                        xid,
                        held_record_and_number: None,
                    };
                    if replay.has_reached_last_logged_txn() {
                        self.apply_catalog_observation(commit).await?;
                    }
                }
                (StreamMessage::Keepalive { .. }, _) if self.in_transaction => {}
                (
                    StreamMessage::Commit { end: reached } | StreamMessage::Keepalive { end: reached, .. },
                    _,
                ) => {
                    self.write_held_record(&mut txn, true).await?;
                    replay.check_no_commit_missed(reached)?;
                    if replay.has_reached_last_logged_txn() {
                        self.writer.advance_read_lsn(reached);
                        self.apply_catalog_observation(reached).await?;
                        *caught_up |= reached >= end;
                        let has_backfill = !self.writer.capture.waiting_outboxes.is_empty()
                            && !self.writer.wal_position_mut().is_transaction_open;
                        if has_backfill || self.uses_database_encoding && self.confirmed_lsn >= end {
                            return Ok(());
                        }
                    }
                }
                _ if self.in_transaction && txn.last_logged_change_number == u64::MAX => {}
                (StreamMessage::Change { table, change }, _) => {
                    self.handle_change(&mut txn, table, change).await?;
                }
                (StreamMessage::Truncate { tables }, source) => {
                    for id in tables {
                        txn.latest_change.records += 1;
                        if matches!(source, CdcSource::Tables(_))
                            && self.sync_schema_if_capturing(&mut txn, id).await?
                        {
                            let table =
                                CdcTable { is_truncated: true, ..self.writer.tables_by_oid()[&id].clone() };
                            let record = Record::tombstone(table.schema.name.clone());
                            let record = with_change_headers(record, "t", &table.schema);
                            self.writer.buffer_table_state(table).await?;
                            self.hold_back_record(&mut txn, record, 0).await?;
                        }
                    }
                }
                (
                    StreamMessage::Message { is_transactional, prefix, content },
                    CdcSource::Messages(wanted_prefix),
                ) if prefix.starts_with(wanted_prefix.as_bytes()) && prefix != BACKFILL_PREFIX => {
                    if is_transactional {
                        self.handle_logical_message(&mut txn, Record::new(content).with_key(prefix)).await?;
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

    async fn apply_catalog_observation(&mut self, reached: u64) -> Result<(), StopReason> {
        if self.tracker.is_observation_due(reached) {
            Box::pin(self.tracker.apply_catalog_observation(&mut self.sql_connection, self.writer)).await?;
        }
        Ok(())
    }

    /// Returns whether the current change, which affects the table `id`, has to be appended. If so, first makes the
    /// stored schema that of the change, and announces any difference.
    async fn sync_schema_if_capturing(
        &mut self,
        txn: &mut OpenTransaction,
        id: u32,
    ) -> Result<bool, StopReason> {
        if txn.latest_change.records <= txn.last_logged_change_number
            || !self.tracker.should_capture_change(self.writer, id, txn.latest_change.commit)
        {
            return Ok(false);
        }

        if self.tracker.has_new_description(id, txn.xid) {
            for update in Box::pin(self.tracker.apply_description(
                &mut self.sql_connection,
                self.writer,
                (id, self.current_partition_oid, txn.xid),
            ))
            .await?
            {
                let has_records = !update.records.is_empty();
                if has_records {
                    self.write_held_record(txn, false).await?;
                }
                self.writer.buffer_table_update(update, "more").await?;
                if has_records {
                    self.advance_within_transaction(txn, txn.last_logged_change_number, false);
                }
            }
        }
        Ok(self.writer.tables_by_oid().contains_key(&id))
    }

    /// Assigns a row change its number within the transaction, and appends its records, if it has any.
    async fn handle_change(
        &mut self,
        txn: &mut OpenTransaction,
        id: u32,
        mut change: RowChange,
    ) -> Result<(), StopReason> {
        // An UPDATE uses two numbers. The first is for the tombstone in case the row's key changes.
        txn.latest_change.records += if matches!(change, RowChange::Update { .. }) { 2 } else { 1 };
        let is_wanted =
            matches!((&self.config.source, &change), (CdcSource::Tables(_), _) | (_, RowChange::Insert(_)));
        if !is_wanted || !self.sync_schema_if_capturing(txn, id).await? {
            return Ok(());
        }

        self.convert_to_utf8(&mut change).await?;
        let (tombstone, record) =
            self.map_to_records(&self.writer.tables_by_oid()[&id].schema, &change, txn.latest_change)?;
        if let Some(tombstone) = tombstone {
            self.hold_back_record(txn, tombstone, 1).await?;
        }
        self.hold_back_record(txn, record, 0).await
    }

    async fn handle_logical_message(
        &mut self,
        txn: &mut OpenTransaction,
        message: Record,
    ) -> Result<(), StopReason> {
        txn.latest_change.records += 1;
        if txn.latest_change.records <= txn.last_logged_change_number {
            return Ok(());
        }

        let mut record = message.with_header("op", "m");
        if let Some(reason) = describe_exceeded_limit(&record) {
            let key = record.key.filter(|key| key.len() <= 1024);
            let value = serde_json::json!({ "reason": reason, "op": "m" }).to_string();
            record = Record { key, ..Record::new(value) }.with_header("op", "unfit");
            self.check_placeholder_allowed(&record, &reason, txn.latest_change)?;
        }
        self.hold_back_record(txn, record, 0).await
    }

    /// Converts the values of a change to UTF-8, unless the server has done so.
    pub(super) async fn convert_to_utf8(&mut self, change: &mut RowChange) -> Result<(), StopReason> {
        if self.uses_database_encoding {
            convert_values_to_utf8(&mut self.sql_connection, change.values_mut()).await?;
        }
        Ok(())
    }

    /// Maps a change to a record, and to a tombstone that precedes it if its key has changed.
    pub(super) fn map_to_records(
        &self,
        table: &CdcSchema,
        change: &RowChange,
        at: LastCapturedTransaction,
    ) -> Result<(Option<Record>, Record), StopReason> {
        match self.config.mapping.map_to_records(table, change) {
            Ok(records) => Ok(records),
            Err(MappingError::Unfit(reason)) => {
                let placeholder = self.config.mapping.placeholder_record(table, change, &reason);
                self.check_placeholder_allowed(&placeholder, &reason, at).map(|()| (None, placeholder))
            }
            Err(MappingError::ExcludedKey(column)) => {
                let text = format!(
                    "starting with {}, the excluded column {column} is part of the key of {}, which every record has. \
                     Nothing is lost. To let it into the log, restart the capture with --change-columns and without \
                     its --exclude-column",
                    describe_change(at),
                    table.name
                );
                Err(CliExitCode::Precondition.with_message(text).into())
            }
            Err(MappingError::NoColumn(column)) => {
                let names: Vec<_> = table.columns.iter().map(|it| &*it.name).collect();
                let text = format!(
                    "starting with {}, {} has no column {column}, only {}. Nothing is lost. Restart the capture with \
                     --change-columns, and with --key and --value among these columns",
                    describe_change(at),
                    table.name,
                    names.join(", ")
                );
                Err(CliExitCode::Precondition.with_message(text).into())
            }
        }
    }

    /// Fails unless the user allows `placeholder` instead of a change that no record can represent.
    fn check_placeholder_allowed(
        &self,
        placeholder: &Record,
        reason: &str,
        at: LastCapturedTransaction,
    ) -> Result<(), StopReason> {
        let key = placeholder.key.as_ref().map(|key| format!(", with the key {}", key.escape_ascii()));
        let text = format!(
            "{}{}, does not fit into the log: {reason}",
            describe_change(at),
            key.unwrap_or_default()
        );
        if self.config.skips_unfit_changes {
            print_progress(&text);
            return Ok(());
        }

        let advice = "Nothing is lost. Pass --skip-unfit to write a record without the affected values, or leave their \
             column out with --exclude-column COLUMN --change-columns";
        Err(CliExitCode::Precondition.with_message(format!("{text}. {advice}")).into())
    }

    /// Makes `record` the held record, unless it is already in the log. Its number is `back` less than the current one.
    async fn hold_back_record(
        &mut self,
        txn: &mut OpenTransaction,
        record: Record,
        back: u64,
    ) -> Result<(), StopReason> {
        let number = txn.latest_change.records - back;
        if number > txn.last_logged_change_number {
            self.write_held_record(txn, false).await?;
            txn.held_record_and_number = Some((record, number));
        }
        Ok(())
    }

    /// Passes the held record to the writer, if there is one.
    async fn write_held_record(
        &mut self,
        txn: &mut OpenTransaction,
        is_last: bool,
    ) -> Result<(), StopReason> {
        if let Some((record, records)) = txn.held_record_and_number.take() {
            self.writer
                .push(&with_wal_position_headers(
                    record,
                    LastCapturedTransaction { records, ..txn.latest_change },
                    is_last,
                ))
                .await?;
            self.advance_within_transaction(txn, records, is_last);
        }
        Ok(())
    }

    /// Moves the position into the open transaction, to just after its change with the number `records`.
    fn advance_within_transaction(&mut self, txn: &mut OpenTransaction, records: u64, is_last: bool) {
        let position = self.writer.wal_position_mut();
        position.last = Some(LastCapturedTransaction { records, ..txn.latest_change });
        position.is_transaction_open = !is_last;
        txn.last_logged_change_number = records;
    }

    /// Returns the next message. While waiting, writes the buffered records, confirms the committed LSN, and sends
    /// heartbeats.
    pub(super) async fn next_message(&mut self) -> Result<StreamMessage, StopReason> {
        loop {
            match self.replication_connection.try_recv_copy_data() {
                Ok(Some(message)) => {
                    let message = StreamMessage::parse(message).ok_or_else(|| {
                        CliExitCode::Error
                            .with_message("the replication stream is not in the pgoutput format")
                    })?;
                    match self.update_stream_state(message).await? {
                        Some(message) => return Ok(message),
                        None => continue,
                    }
                }
                Ok(None) => {}
                Err(error) => return Err(self.classify_stream_error(&error)),
            }

            let writer = &mut *self.writer;
            let is_awaited = self.reply_requested && writer.durable_lsn < writer.read_lsn;
            let is_ready = writer.is_idle() && !self.in_transaction && writer.has_buffered_records();
            let should_linger =
                is_ready && self.server_send_delay > BACKLOG_THRESHOLD && self.linger_until > Instant::now();
            if is_ready && !should_linger
                || writer.is_idle()
                    && (writer.pending_heartbeat.is_some() || !self.in_transaction && is_awaited)
            {
                writer.send_buffered();
                self.linger_until = Instant::now() + BACKLOG_LINGER;
            }

            let has_progress = self.confirmed_lsn < writer.durable_lsn;
            if has_progress && self.next_lsn_confirm_at <= Instant::now()
                || self.reply_requested && !is_awaited
            {
                self.confirm_durable_lsn(false).await?;
            }

            // Yield, so that a backlog cannot starve the writer task.
            yield_now().await;
            tokio::select! {
                biased;
                written = self.writer.wait_for_commit() => written?,
                () = sleep_until(self.next_heartbeat) => self.check_source_and_heartbeat().await?,
                () = sleep_until(self.next_lsn_confirm_at), if self.confirmed_lsn < self.writer.durable_lsn => {}
                () = sleep_until(self.linger_until), if should_linger => {}
                filled = self.replication_connection.fill_receive_buffer() => {
                    filled.context(|| "the replication stream has ended".to_owned())?;
                }
            }
        }
    }

    /// Classifies the error with which the server ended the stream.
    fn classify_stream_error(&mut self, error: &PostgresError) -> StopReason {
        if is_conversion_error(error) && !self.uses_database_encoding {
            return StopReason::UnconvertibleText;
        }

        if is_missing_publication(error) {
            let description = format!(
                "the slot contains changes {} from a time when the publication {} did not exist, which PostgreSQL \
                 cannot decode. The changes of that time are missing",
                database_log_divergence::describe_position(self.writer.wal_position_mut()),
                self.config.publication_name
            );
            return CdcGap { description, is_undecodable: true }.into();
        }

        // Treat these two SQLSTATEs as transient. If the error is permanent, the checks of the next attempt report its
        // cause.
        let is_transient = error.has_sqlstate("55000") || error.has_sqlstate("22023");
        let exit = if is_transient { CliExitCode::Unreachable } else { error.exit_code() };
        exit.with_message("the replication stream has ended").caused_by(error).into()
    }

    /// Updates the stream state from a message. Returns `None` if the caller does not need the message.
    async fn update_stream_state(
        &mut self,
        message: StreamMessage,
    ) -> Result<Option<StreamMessage>, StopReason> {
        match message {
            StreamMessage::Keepalive { end, reply_requested: requested } => {
                self.received_lsn = end;
                self.reply_requested = self.reply_requested || requested;
            }
            StreamMessage::Begin { delay_us: waited_us, .. } => {
                self.in_transaction = true;
                self.server_send_delay = Duration::from_micros(waited_us.try_into().unwrap_or(0));
            }
            StreamMessage::Commit { end } => {
                self.in_transaction = false;
                self.received_lsn = end;
            }
            StreamMessage::Type { id, base_type_id } => {
                self.base_type_by_domain_oid.insert(id, base_type_id);
                return Ok(None);
            }
            StreamMessage::Relation(mut relation) => {
                if self.uses_database_encoding {
                    convert_names_to_utf8(&mut self.sql_connection, &mut relation).await?;
                }
                for column in &mut relation.columns {
                    column.base_type_id =
                        *self.base_type_by_domain_oid.get(&column.type_id).unwrap_or(&column.base_type_id);
                }
                self.last_relation_oid = Some(relation.id);
                self.tracker.store_description(relation);
                return Ok(None);
            }
            StreamMessage::Change { table, .. } => {
                self.current_partition_oid = self.last_relation_oid.take().filter(|id| *id != table);
            }
            StreamMessage::Truncate { .. } => {
                self.last_relation_oid = None;
                self.current_partition_oid = None;
            }
            _ => {}
        }
        Ok(Some(message))
    }

    /// Tells the server up to which LSN the log has its changes.
    async fn confirm_durable_lsn(&mut self, request_reply: bool) -> Result<(), StopReason> {
        // If the server counts the capture as a synchronous standby, a confirmation releases the commits that wait for
        // a real one. So check the setting each time.
        match find_server_setting_issues(&mut self.sql_connection).await {
            Ok(issues) => fail_on_server_issues(&issues)?,
            Err(PostgresError::Io(error)) if error.kind() == ErrorKind::TimedOut => {
                return Err(PostgresError::Io(error).into());
            }
            // A server that shuts down ends the SQL connection first, and then waits for the last confirmation.
            Err(_) => {}
        }

        self.next_lsn_confirm_at = Instant::now() + CONFIRM_INTERVAL;
        self.confirmed_lsn = self.writer.durable_lsn;
        self.reply_requested = false;
        let sent = self
            .replication_connection
            .send_copy_data(&pgoutput::encode_status_update(
                self.received_lsn,
                self.confirmed_lsn,
                request_reply,
            ))
            .await;
        Ok(sent.context(|| "the replication stream has ended".to_owned())?)
    }

    /// Checks the slot, the publication and the tables, and queues a heartbeat with the current lag.
    async fn check_source_and_heartbeat(&mut self) -> Result<(), StopReason> {
        let config = self.config;
        let sql = &mut self.sql_connection;
        let slot = database_log_divergence::check_slot_covers_position(
            ReplicationSlot::find(sql, &config.slot_name).await?,
            &config.slot_name,
            self.writer.wal_position_mut(),
        )?;
        let end = Box::pin(self.tracker.observe_catalog(sql, self.writer)).await?;
        let read = self.writer.read_lsn.max(slot.confirmed_lsn);
        let behind_since =
            self.earlier_wal_end_sample.filter(|(lag_marker, _)| read < *lag_marker).map(|(_, since)| since);
        let lag = behind_since.map_or(Duration::ZERO, |since| since.elapsed().max(self.server_send_delay));
        if behind_since.is_none() {
            self.earlier_wal_end_sample = Some((end, Instant::now()));
            self.server_send_delay = Duration::ZERO;
        }

        self.writer.pending_heartbeat = Some(CdcProgress {
            last_read_at_ms: self.client.time_ms().await.map_err(CliError::from)?,
            lag_s: lag.as_secs(),
            lag_bytes: end.saturating_sub(read),
            retained_wal_bytes: end.saturating_sub(slot.restart_lsn),
        });
        self.writer.capture.last_error = None;
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;

        // Request a reply. It shows how far the server has read, even through WAL that contains no changes for this
        // capture.
        self.confirm_durable_lsn(true).await
    }
}
