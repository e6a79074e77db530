//! `sequor capture run`: one process holds the capture's lock and reads, while the others wait as standbys.
//!
//! Each attempt starts from the state in the cluster, so it does not matter how the previous attempt ended:
//!
//! 1. Open the producer. This fences a previous capture process that is paused but still alive.
//! 2. Read the stored position. The slot's position is only a hint: it can be older after a server crash.
//! 3. Connect, and compare the histories (`database_log_divergence.rs`).
//! 4. Read (`replication_reader.rs`) and write (`log_writer.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use sequor_capture_state::{
    BackfillProgress, CdcGap, CdcProgress, CdcSource, CdcState, CdcTable, NAMESPACE, SourceWalPosition,
};
use sequor_cli_common::{
    connection::{self, with_client},
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    global_flags::{GlobalArgs, parse_session_ttl},
    process_lifecycle::print_progress,
    signals::ShutdownSignalListener,
};
use sequor_client::{
    Client, Lock, OpenProducerError, OpenProducerFailure, Producer, Record,
    protocol::{Rejection, Revision},
};
use sequor_postgres::quote_literal;
use tokio::time::{sleep, timeout};

use super::{
    DatabaseArgs, SourceArgs, StopReason, backfill,
    catalog::{Catalog, CatalogTable},
    check_prerequisites,
    connection::{Connection, PostgresError, SourceDatabase},
    database_log_divergence::{self, ReplayDeduplicator, ServerTimelineHistory},
    database_setup::{
        CaptureConfig, ReplicationSlot, auto_fix_setup_issues, ensure_issues_auto_fixable,
        ensure_tables_exist, fail_on_server_issues, find_server_setting_issues,
    },
    log_writer::{CaptureWriter, takeover_error},
    parse_capture_name,
    pgoutput::Lsn,
    postgres_application_name,
    record_mapping::RecordMapping,
    replication_reader::ReplicationReader,
    table_topics::{broadcast_to_table_topics, ensure_topics_are_unused},
    table_tracker::{removal_reason, store_new_tables},
    terminate_stale_slot_reader, undecodable_wal,
};

/// How long to wait for the capture's lock before reporting its holder, and the delay before retrying after an outage.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum backoff after a failure.
const BACKOFF_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Creates a publication and a replication slot if they do not exist. From then on, the database retains its WAL \
until the capture has read it, so keep the capture running, or delete it. Retries through outages of the database \
and the cluster. Exits with code 3 if changes are missing, or if the database's history has diverged from the log.

To add a table, restart the capture with one more --table or --outbox. A table that is altered, renamed or dropped \
does not stop the capture: it appends a record about the change.

Examples:
  sequor capture run orders --database postgres://shop@db/shop --outbox events
  sequor capture run orders --database postgres://shop@db/shop --outbox events --key customer --value payload
  sequor capture run orders --database postgres://shop@db/shop --messages
  sequor capture run shop --database postgres://shop@db/shop --table orders --table customers
  sequor capture run shop --database postgres://shop@db/shop --table orders --table customers --topic-prefix shop")]
#[command(mut_group("source", |group| group.required(true)))]
pub(super) struct RunArgs {
    /// The name of the capture. Its records are written by the producer capture/NAME.
    #[arg(value_parser = parse_capture_name)]
    name: String,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    config: SourceArgs,

    /// Resume after the capture stopped because of a diverged history or missing changes, and append a record that
    /// marks the gap. Applies to one gap that occurred before this start. Do not leave this flag in a service
    /// definition.
    #[arg(long)]
    accept_new_history: bool,

    /// Allow leaving out a table that the capture had before. A table that was dropped needs no flag.
    #[arg(long)]
    remove_tables: bool,

    /// Allow a different --key, --value or --exclude-column than before. Existing records are not changed.
    #[arg(long)]
    change_columns: bool,

    /// If a change is too large for a record or has invalid text, write an `unfit` record with its other values, and
    /// continue.
    #[arg(long)]
    skip_unfit: bool,

    /// How long standbys wait if this machine or its connection dies: 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    ttl: Duration,
}

pub(super) async fn run(args: RunArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let mut stop = ShutdownSignalListener::listen()?;
    let database = args.database.database();
    let config = args.config.into_config(&args.name, args.skip_unfit).expect("clap requires a source");
    with_client(global, async |client| {
        let accepts_next_history_gap = args.accept_new_history;
        let mut runner = CaptureRunner {
            client,
            name: &args.name,
            database,
            config,
            accepts_next_history_gap,
            allows_column_changes: args.change_columns,
            allows_table_removal: args.remove_tables,
            has_connected: false,
            uses_database_encoding: false,
            last_progress_message: String::new(),
            backoff: Duration::ZERO,
        };
        tokio::select! {
            _ = stop.next() => Ok(()),
            failure = Box::pin(runner.run_with_retries(args.ttl)) => failure,
        }
    })
    .await
}

fn is_transient(failure: &CliError) -> bool {
    matches!(failure, CliError::Message { exit: CliExitCode::Unreachable, .. })
}

/// Returns a gap for a new capture whose replication slot has already been read, because the changes read earlier are
/// missing.
async fn gap_if_slot_was_read(sql: &mut Connection, slot: &str) -> Result<Option<CdcGap>, PostgresError> {
    let find = format!(
        "SELECT 1 FROM pg_stat_replication_slots WHERE slot_name = {} AND total_txns > 0",
        quote_literal(slot)
    );
    Ok(sql.query_opt::<1>(&find).await?.map(|_| {
        database_log_divergence::new_gap(format!(
            "the slot {slot} has been read before, by another cluster or by this one before it was restored from \
             a backup. The log lacks the changes that were read then"
        ))
    }))
}

struct CaptureRunner<'a> {
    client: &'a Client,
    name: &'a str,
    database: SourceDatabase,
    config: CaptureConfig,
    /// Whether to accept the next gap (`--accept-new-history`).
    accepts_next_history_gap: bool,
    allows_column_changes: bool,
    allows_table_removal: bool,
    /// Whether the database has accepted this process's address and credentials once. From then on, a rejection is
    /// probably temporary, as during a rotation of passwords.
    has_connected: bool,
    /// Whether the next attempt reads text in the database's encoding: see `text_encoding.rs`.
    uses_database_encoding: bool,
    /// The last progress message, to suppress repeats.
    last_progress_message: String,
    backoff: Duration,
}

impl CaptureRunner<'_> {
    fn report_progress_if_changed(&mut self, message: String) {
        if self.last_progress_message != message {
            print_progress(&message);
            self.last_progress_message = message;
        }
    }

    /// Runs the capture until an error occurs that a retry cannot fix.
    async fn run_with_retries(&mut self, ttl: Duration) -> Result<(), CliError> {
        loop {
            let lock = self.acquire_lock(ttl).await?;
            let work = async {
                loop {
                    if let Some(failure) = self.run_attempt(&lock).await? {
                        self.report_progress_if_changed(format!("retrying: {failure}"));
                        self.backoff = (self.backoff * 2).clamp(Duration::from_millis(50), BACKOFF_MAX);
                        sleep(self.backoff).await;
                    }
                }
            };
            tokio::select! {
                () = lock.lost() => self.report_progress_if_changed("lost the lock; waiting for it again".to_owned()),
                failure = work => return failure,
            }
        }
    }

    async fn acquire_lock(&mut self, ttl: Duration) -> Result<Lock, CliError> {
        let client = self.client;
        let lock_name = NAMESPACE.lock_name(self.name);
        loop {
            let mut acquire = Box::pin(
                client
                    .lock(&lock_name)
                    .allow_reserved_name()
                    .ttl(ttl)
                    .value(connection::default_process_name())
                    .acquire(),
            );

            let result = match timeout(POLL_INTERVAL, &mut acquire).await {
                Ok(result) => result,
                Err(_) => {
                    let report_holder = async {
                        if let Some(holder) =
                            client.locks().holders(&lock_name).await.unwrap_or_default().first()
                        {
                            self.report_progress_if_changed(format!(
                                "waiting to take over from {}. If that process is dead, its lock expires within \
                                 its --ttl",
                                holder.value.escape_ascii()
                            ));
                        }
                        std::future::pending().await
                    };
                    tokio::select! { result = acquire => result, never = report_holder => never }
                }
            };

            match result {
                Err(error) if error.is_outage() => {
                    self.report_progress_if_changed(format!("waiting for the cluster: {error}"));
                }
                result => return Ok(result?),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn open_producer(&self) -> Result<Producer, CliError> {
        match self.client.producer(CdcState::producer_name(self.name)).open().await {
            Err(OpenProducerError::Failed(OpenProducerFailure::Rejected(Rejection::Fenced { .. }))) => {
                Err(takeover_error())
            }
            opened => Ok(opened?),
        }
    }

    /// Makes one attempt. Returns `Ok(Some(failure))` after a transient failure, for which the caller should back off.
    async fn run_attempt(&mut self, lock: &Lock) -> Result<Option<CliError>, CliError> {
        let retry_if_transient =
            |failure| if is_transient(&failure) { Ok(Some(failure)) } else { Err(failure) };
        let opened = async {
            let producer = self.open_producer().await?;
            let tables = CdcTable::read_all(self.client, self.name).await?;
            Ok::<_, CliError>((producer, CdcState::read(self.client, self.name).await?, tables))
        };

        let mut writer = match opened.await {
            Err(failure) => return retry_if_transient(failure),
            Ok((producer, Some(stored), tables)) => CaptureWriter::new(lock, producer, stored, tables),
            Ok((producer, None, tables)) => {
                // Do not retry failures when creating a new capture, because the user who starts it can read the error
                // right away.
                let capture = self.prepare_new_capture_state(producer.initial_state().next.0 > 0).await?;
                let mut writer = CaptureWriter::new(lock, producer, (capture, Revision(0)), tables);
                // Store the capture before creating its slot, so that the slot can never be orphaned.
                writer.pending_heartbeat = Some(CdcProgress {
                    last_read_at_ms: self.client.time_ms().await?,
                    ..CdcProgress::default()
                });
                writer
            }
        };

        let stopped = match Box::pin(self.connect_and_replicate(lock, &mut writer)).await {
            Ok(()) => None,
            Err(StopReason::Gap(gap)) => {
                writer.capture.gap = Some(gap.clone());
                (!self.accepts_next_history_gap).then(|| self.history_gap_error(&gap))
            }
            Err(StopReason::ConfigMismatch(reason)) => {
                return Err(
                    CliExitCode::Precondition.with_message(format!("the capture was not started: {reason}"))
                );
            }
            Err(StopReason::UnconvertibleText) => {
                self.uses_database_encoding = true;
                None
            }
            Err(StopReason::Failure(failure)) => {
                writer.capture.last_error = Some(failure.to_string().chars().take(1000).collect());
                Some(failure)
            }
        };

        // Write the records that were already read, together with the reason for stopping.
        let written = if writer.has_no_failed_txn() { writer.flush().await } else { Ok(()) };
        written.err().or(stopped).map_or(Ok(None), retry_if_transient)
    }

    fn history_gap_error(&self, gap: &CdcGap) -> CliError {
        CliExitCode::Precondition.with_message(format!(
            "the capture {} stopped: {}. To continue with the changes that the database still has, start it once \
             with --accept-new-history, which appends a record that marks the gap",
            self.name, gap.description
        ))
    }

    /// Opens one connection for replication and one for SQL.
    ///
    /// The replication connection also accepts SQL, but the server would cache the catalog entries that it read, and
    /// use them to decode earlier changes: see `findings/postgres-stream-after-sql.sh`.
    async fn connect(&self, app_name: &str) -> Result<(Connection, Connection), CliError> {
        let connect = async |replicates| {
            let mut connection = self.database.connect(app_name, replicates).await?;
            let [started] = connection.query_one("SELECT pg_postmaster_start_time()").await?;
            Ok::<_, PostgresError>((connection, started))
        };
        let both = tokio::try_join!(connect(true), connect(false));
        let cannot = || format!("cannot connect to {}", self.database.display_name);
        let ((stream, one), (sql, other)) = match both {
            Err(error) if self.has_connected => {
                Err(CliExitCode::Unreachable.with_message(cannot()).caused_by(&error))
            }
            both => both.context(cannot),
        }?;

        if one == other {
            Ok((stream, sql))
        } else {
            Err(CliExitCode::Unreachable.with_message(
                "the replication connection and the SQL connection have reached different servers at the \
                 same database address",
            ))
        }
    }

    /// Checks the database's prerequisites, and returns the state of a new capture.
    async fn prepare_new_capture_state(&self, existed_before: bool) -> Result<CdcState, CliError> {
        let CaptureConfig {
            source,
            mapping,
            topic_prefix,
            slot_name: slot,
            publication_name: publication,
            backfills_outbox,
            ..
        } = self.config.clone();
        let (issues, sql, catalog) = check_prerequisites(&self.database, Some(&self.config)).await?;
        ensure_issues_auto_fixable(&issues)?;
        let mut sql = sql.expect("a missing replication connection is an unmet prerequisite");
        let catalog = catalog.expect("there is a configuration");
        let system = ServerTimelineHistory::query(&mut sql).await?.system_identifier;

        // Ignore errors: a principal that may run one capture need not have access to the others.
        let others = CdcState::list_statuses(self.client).await.unwrap_or_default();
        if let Some(other) = others.iter().find(|it| it.capture.system == system && it.capture.slot == slot) {
            let other = &other.capture.name;
            return Err(CliExitCode::Precondition.with_message(format!(
                "the capture {other} already reads the slot {slot}: pass a different --slot"
            )));
        }

        if let Some(prefix) = &topic_prefix {
            ensure_topics_are_unused(self.client, prefix, &catalog, &others, existed_before).await?;
        }

        for quoted in
            catalog.tables.iter().map(|table| &table.quoted).filter(|_| existed_before && backfills_outbox)
        {
            if sql.query_opt::<1>(&format!("SELECT 1 FROM {quoted} LIMIT 1")).await?.is_some() {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "the capture was not started: a capture {} existed before, so the log may already contain the \
                     rows that are in {quoted}. Pass --from-now to skip those rows, or choose another capture name \
                     to append them",
                    self.name
                )));
            }
        }

        if ReplicationSlot::find(&mut sql, &slot).await?.is_some() && catalog.publication.is_none() {
            return Err(CliExitCode::Precondition.with_message(format!(
                "the slot {slot} exists, but the publication {publication} does not. A slot cannot decode changes \
                 from before its publication was created: pass --publication with an existing one, or a different \
                 --slot"
            )));
        }

        let gap = gap_if_slot_was_read(&mut sql, &slot).await?;
        if let Some(gap) = gap.as_ref().filter(|_| !self.accepts_next_history_gap) {
            return Err(self.history_gap_error(gap));
        }

        let name = self.name.to_owned();
        let database = self.database.display_name.clone();
        let RecordMapping { key, value, exclude_column: excluded_columns } = mapping;
        Ok(CdcState {
            name,
            source,
            key,
            value,
            excluded_columns,
            topic_prefix,
            database,
            slot,
            publication,
            system,
            is_recreated: existed_before,
            gap,
            ..CdcState::default()
        })
    }

    /// Connects to the database, checks that its history has not diverged from the log, and reads the replication
    /// stream. Returns `Ok` if the stream has to start again.
    async fn connect_and_replicate(
        &mut self,
        lock: &Lock,
        writer: &mut CaptureWriter<'_>,
    ) -> Result<(), StopReason> {
        let app_name = postgres_application_name(self.client, lock);
        let (mut stream, mut sql) = self.connect(&app_name).await?;
        self.has_connected = true;
        fail_on_server_issues(&find_server_setting_issues(&mut sql).await?)?;

        let mut server = ServerTimelineHistory::query(&mut stream).await?;
        let hosts = self.database.host_count();
        let capture = &writer.capture;
        let is_former = capture.system == server.system_identifier
            && capture.position.as_ref().is_some_and(|it| server.timeline < it.timeline);
        if is_former
            && hosts > 1
            && (!self.accepts_next_history_gap || self.database.host_rotation_count < hosts)
        {
            self.database.host_rotation_count += 1;
            let reason = "this host is a former primary; another host may be the current one. If none is, pass \
                 --accept-new-history";
            return Err(CliExitCode::Unreachable.with_message(reason).into());
        }
        if let Some(gap) = writer.capture.gap.clone().filter(|_| !self.accepts_next_history_gap) {
            return Err(gap.into());
        }

        let catalog = Catalog::read(&mut sql, &self.config, &writer.table_oids()).await?;
        self.check_config_matches_stored(writer, &catalog, &server.system_identifier)?;
        self.check_system_identifier(&mut writer.capture, &server)?;
        terminate_stale_slot_reader(&mut sql, &self.config.slot_name, &app_name).await?;
        if writer.capture.position.is_none() || writer.capture.gap.is_some() {
            Box::pin(self.init_publication_and_slot((&mut sql, &app_name), &server, &catalog, writer))
                .await?;
            server = ServerTimelineHistory::query(&mut stream).await?;
        }

        let position = server.map_to_current_timeline(writer.wal_position_mut())?;
        let config = self.config.clone();
        let slot = ReplicationSlot::find(&mut sql, &config.slot_name).await?;
        let slot = database_log_divergence::check_slot_covers_position(slot, &config.slot_name, &position)?;
        let replay = ReplayDeduplicator::new(self.client, &writer.capture, &position, &slot).await?;

        // After a failover, the database reuses the LSNs from the position on.
        for table in
            writer.tables_by_oid().values().filter(|it| it.since > position.end).cloned().collect::<Vec<_>>()
        {
            writer.buffer_table_state(CdcTable { since: position.end, ..table }).await?;
        }

        writer.capture.position = Some(position);
        Box::pin(self.apply_config_changes(&mut sql, writer)).await?;
        Box::pin(backfill::begin_pending_backfill(&mut sql, &config, writer)).await?;
        let mut reader = ReplicationReader::start(
            self.client,
            &config,
            self.uses_database_encoding,
            (stream, sql),
            writer,
        )
        .await?;

        self.report_progress_if_changed(format!(
            "capturing {} from {}. `sequor tail -f --producer {}` prints the records",
            config.source,
            self.database.display_name,
            CdcState::producer_name(self.name)
        ));

        if reader.writer.capture.backfill != BackfillProgress::Done {
            return backfill::append_existing_rows(&mut reader).await;
        }

        let mut has_caught_up = false;
        let ended = reader.run(replay, server.wal_end_lsn, &mut has_caught_up).await;
        if has_caught_up {
            self.accepts_next_history_gap = false;
            self.uses_database_encoding = false;
            self.backoff = Duration::ZERO;
        }
        ended
    }

    /// Publishes and stores the tables that are new on the command line, and stores the other options.
    async fn apply_config_changes(
        &self,
        sql: &mut Connection,
        writer: &mut CaptureWriter<'_>,
    ) -> Result<(), StopReason> {
        let config = &self.config;
        let stored = writer.table_oids();
        let catalog = Catalog::read(sql, config, &stored).await?;
        database_log_divergence::check_publication_unchanged(&catalog, &config.publication_name, writer)?;

        let is_known = |name: &str| writer.capture.source.table_names().iter().any(|known| known == name);
        let added = catalog.configured_tables().filter(|table| !stored.contains(&table.id));
        let added: Vec<_> =
            added.filter(|table| !catalog.configured_table_name(table.id).is_some_and(is_known)).collect();
        if !added.is_empty() {
            auto_fix_setup_issues(
                sql,
                &[
                    config.missing_backfill_privileges(&catalog, &added),
                    config.setup_issues(&catalog, &added),
                ]
                .concat(),
            )
            .await?;
        }

        let capture = &mut writer.capture;
        let RecordMapping { key, value, exclude_column } = config.mapping.clone();
        capture.key = key;
        capture.value = value;
        capture.excluded_columns = exclude_column;
        capture.exclusion_aliases.retain(|alias| capture.excluded_columns.contains(&alias.argument));
        store_new_tables(config, &Catalog::read(sql, config, &stored).await?, writer).await?;

        let capture = &mut writer.capture;
        capture.source = config.source.clone();
        capture.database = self.database.display_name.clone();
        Ok(writer.flush().await?)
    }

    /// Rejects command-line flags that do not match the stored capture, as a likely user mistake. The mismatch is not
    /// recorded, because the next process may have the right flags.
    fn check_config_matches_stored(
        &self,
        writer: &CaptureWriter<'_>,
        catalog: &Catalog,
        system: &str,
    ) -> Result<(), StopReason> {
        let CaptureConfig { source, mapping, slot_name: slot, publication_name: publication, .. } =
            &self.config;
        let capture = &writer.capture;
        let mismatch = |reason: String| Err(StopReason::ConfigMismatch(reason));
        if (&capture.slot, &capture.publication) != (slot, publication) {
            let CdcState { name, slot, publication, .. } = capture;
            return mismatch(format!("the capture {name} needs --slot {slot} --publication {publication}"));
        }

        if capture.topic_prefix != self.config.topic_prefix {
            return mismatch(format!(
                "the capture has so far run with `{}`. With a different --topic-prefix, the readers of its topics \
                 would miss changes. Start a second capture with another name instead",
                capture.to_cli_flags()
            ));
        }

        let is_same_kind = matches!(
            (&capture.source, source),
            (CdcSource::Outbox(_), CdcSource::Outbox(_)) | (CdcSource::Tables(_), CdcSource::Tables(_))
        );
        if !is_same_kind && capture.source != *source {
            return mismatch(format!(
                "the capture was created with `{}`, but was now started with `{source}`. To capture a different \
                 kind of source, start a second capture with another name",
                capture.source
            ));
        }

        // On another server, a missing table suggests a wrong address rather than a dropped table.
        let known = if capture.system == system { capture.source.table_names() } else { &[] };
        if let Err(missing) = ensure_tables_exist(catalog, known) {
            return mismatch(missing.to_string());
        }

        let is_left_out = |table: &&CdcTable| {
            removal_reason(catalog, table) == Some("deselected")
                && capture.source.table_names().contains(&table.given_name)
        };
        if let Some(table) =
            writer.tables_by_oid().values().find(is_left_out).filter(|_| !self.allows_table_removal)
        {
            return mismatch(format!(
                "the capture has so far run with `{}`. To stop capturing {}, pass --remove-tables",
                capture.source, table.schema.name
            ));
        }

        let mut returned =
            catalog.configured_tables().filter(|table| capture.removed_outboxes.contains(&table.id));
        if let Some(table) = returned.next().filter(|_| self.config.backfills_outbox) {
            return mismatch(format!(
                "the outbox {} was captured before, so the log may already contain its rows. Pass --from-now to skip \
                 them, and insert the rows again that it has received since its `removed` record",
                table.quoted
            ));
        }

        let excluded = |all: &[String]| all.iter().cloned().collect::<BTreeSet<_>>();
        let has_same_columns = (&capture.key, &capture.value) == (&mapping.key, &mapping.value)
            && excluded(&capture.excluded_columns) == excluded(&mapping.exclude_column);
        if !has_same_columns && !self.allows_column_changes {
            return mismatch(format!(
                "the capture has so far run with `{}`. A different --key, --value or --exclude-column changes the \
                 records that its consumers get. If that is intended, pass --change-columns",
                capture.to_cli_flags()
            ));
        }

        let issues = self.config.column_exclusion_issues(catalog, &capture.excluded_columns);
        issues.first().map_or(Ok(()), |issue| mismatch(issue.to_string()))
    }

    /// Rejects a server with another system identifier. It is not recorded as a gap unless the user accepts one,
    /// because the next process may have the right address.
    fn check_system_identifier(
        &self,
        capture: &mut CdcState,
        server: &ServerTimelineHistory,
    ) -> Result<(), StopReason> {
        if capture.system == server.system_identifier {
            return Ok(());
        }

        let what = format!(
            "the server at {} is not the one that the capture read at {}: its system identifier is {}, not {}",
            self.database.display_name, capture.database, server.system_identifier, capture.system
        );
        if !self.accepts_next_history_gap {
            return Err(StopReason::ConfigMismatch(format!(
                "{what}. If the database has moved there or pg_upgrade has upgraded it, pass --accept-new-history"
            )));
        }
        capture.gap.get_or_insert(database_log_divergence::new_gap(what));
        Ok(())
    }

    /// Creates the publication and the slot if they are missing, and sets the position to the slot's. After a gap,
    /// appends a record that marks it.
    async fn init_publication_and_slot(
        &mut self,
        (sql, app_name): (&mut Connection, &str),
        server: &ServerTimelineHistory,
        catalog: &Catalog,
        writer: &mut CaptureWriter<'_>,
    ) -> Result<(), StopReason> {
        if writer.pending_heartbeat.is_some() {
            writer.flush().await?;
        }

        let config = &self.config;
        let gap = writer.capture.gap.clone();
        let is_removed =
            |id| writer.tables_by_oid().get(id).is_some_and(|table| removal_reason(catalog, table).is_some());
        let tables: Vec<_> = catalog.tables.iter().filter(|table| !is_removed(&table.id)).collect();
        let mut issues = config.setup_issues(catalog, &tables);
        issues.extend(config.find_slot_setup_issue(sql).await?);
        issues.extend(config.generated_columns_issue(catalog));
        auto_fix_setup_issues(sql, &issues).await?;

        let before =
            writer.capture.position.clone().filter(|_| writer.capture.system == server.system_identifier);
        let (slot, is_slot_kept) = match ReplicationSlot::find(sql, &config.slot_name).await? {
            Some(slot) if slot.is_invalidated => {
                ReplicationSlot::drop(sql, &config.slot_name).await?;
                (ReplicationSlot::create(sql, &config.slot_name).await?, false)
            }
            Some(mut slot) => {
                if gap.as_ref().is_some_and(|gap| gap.is_undecodable) {
                    let from = before.as_ref().map_or(0, |position| position.end).max(slot.confirmed_lsn);
                    Box::pin(undecodable_wal::skip_undecodable_transactions(
                        (&self.database, app_name),
                        sql,
                        config,
                        from,
                    ))
                    .await?;
                    slot = ReplicationSlot::find(sql, &config.slot_name).await?.unwrap_or(slot);
                }

                print_progress(&format!(
                    "using the existing slot {}, starting at {}",
                    config.slot_name,
                    Lsn(slot.confirmed_lsn)
                ));
                (slot, true)
            }
            None => (ReplicationSlot::create(sql, &config.slot_name).await?, false),
        };

        let is_recreated = writer.capture.is_recreated && writer.capture.position.is_none();
        let uncertain_until = match before {
            Some(it) => it.end.max(it.uncertain_until).max(it.last.map_or(0, |last| last.commit + 1)),
            None if is_recreated && is_slot_kept => server.wal_end_lsn,
            None => 0,
        };

        let catalog = Catalog::read(sql, config, &writer.table_oids()).await?;
        for table in writer.tables_by_oid().values().cloned().collect::<Vec<_>>() {
            let now = catalog.table(table.schema.id);
            let publication_fingerprint = now.map(CatalogTable::publication_fingerprint);
            // The record for the gap covers any rewrite, and another server has other files.
            writer
                .buffer_table_state(CdcTable {
                    since: 0,
                    publication_fingerprint,
                    files: BTreeMap::new(),
                    ..table
                })
                .await?;
        }

        store_new_tables(config, &catalog, writer).await?;
        let deleted = "the capture was deleted and created again. The changes in between are missing";
        if let Some(what) =
            gap.map(|gap| gap.description).or_else(|| is_recreated.then(|| deleted.to_owned()))
        {
            let from = Lsn(slot.confirmed_lsn).to_string();
            let value = serde_json::json!({ "reason": what, "from": from, "slot_kept": is_slot_kept });
            let record =
                Record::new(value.to_string()).with_header("op", "new-history").with_header("txn", "end");
            writer.push(&record).await?;
            broadcast_to_table_topics(writer, &record).await?;
            print_progress(&format!("resuming at {from}, and appending a record that marks the gap: {what}"));
            self.accepts_next_history_gap = false;
        }

        let position = SourceWalPosition {
            timeline: server.timeline,
            publication_fingerprint: catalog.publication_fingerprint().to_owned(),
            end: slot.confirmed_lsn,
            uncertain_until,
            ..SourceWalPosition::default()
        };

        let capture = &mut writer.capture;
        capture.position = Some(position);
        capture.gap = None;
        capture.system = server.system_identifier.clone();
        Ok(writer.flush().await?)
    }
}
