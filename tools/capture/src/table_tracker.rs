//! Keeps a capture's stored tables in step with the database, and writes a record for each difference.
//!
//! There are two sources. The stream describes a table before its first change after an `ALTER TABLE`. It says nothing
//! about a table that is dropped or rewritten, or that no longer changes. So each heartbeat also reads the catalog.
//! That *observation* takes effect when the stream reaches the LSN at which it was made, after all earlier changes.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use sequor_capture_state::{CdcSchema, CdcSource, CdcTable};
use sequor_cli_common::{exit_codes::CliError, process_lifecycle::print_progress};
use sequor_client::Record;
use serde_json::json;
use tokio::time::sleep;

use super::{
    StopReason,
    catalog::{Catalog, CatalogTable, GivenName, is_visible_in_snapshot, xid_precedes},
    column_exclusion::{matches_column, patterns_with_aliases},
    connection::{Connection, PostgresError},
    database_log_divergence,
    database_setup::{CaptureConfig, SetupIssue, quote_identifier, setup_issue},
    default_slot_name,
    log_writer::CaptureWriter,
    pgoutput::Relation,
    table_schema::{
        current_schema, has_recreated_column, schema_at_transaction, schema_change_record, table_event_record,
    },
    table_topics::topic_rename_record,
};

/// How often and how long to wait for a transaction of the stream to become visible to queries. It normally is at once.
const VISIBILITY_CHECKS_MAX: usize = 100;
const VISIBILITY_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of warnings that a capture stores, and the maximum number of characters in each.
const WARNINGS_MAX: usize = 10;
const WARNING_CHARS_MAX: usize = 500;

/// A new state of a table, or `None` if it leaves the capture, and the records that announce it.
pub(super) struct TableUpdate {
    pub(super) table_oid: u32,
    pub(super) table: Option<CdcTable>,
    pub(super) records: Vec<Record>,
}

/// The stream's latest description of a table.
struct Description {
    relation: Relation,
    state: DescriptionState,
}

#[derive(Clone, Copy)]
enum DescriptionState {
    /// The stored schema may differ from the description.
    New,
    /// The stored schema applies to this transaction and to those with lower IDs.
    AppliedThrough(u32),
    Applied,
}

/// What the catalog said at a heartbeat.
struct Observation {
    catalog: Catalog,
    /// The tables that leave the capture, with the reason.
    removed_tables: Vec<(u32, &'static str)>,
    /// The tables that the stream has described since. The stream's schema may be the newer one.
    tables_described_since: BTreeSet<u32>,
}

/// Tracks the tables of a capture while it reads the stream.
pub(super) struct TableTracker<'a> {
    config: &'a CaptureConfig,
    command_line_names: Vec<GivenName>,
    descriptions_by_oid: HashMap<u32, Description>,
    /// The oldest observation that the stream has not reached.
    pending_observation: Option<Observation>,
}

/// Stores the published tables that the command line names, and that the capture does not have yet.
pub(super) async fn store_new_tables(
    config: &CaptureConfig,
    catalog: &Catalog,
    writer: &mut CaptureWriter<'_>,
) -> Result<(), CliError> {
    for now in catalog.configured_tables().filter(|table| !table.published_by.is_empty()) {
        let given_name = catalog.configured_table_name(now.id).unwrap_or_default().to_owned();
        let publication_fingerprint = Some(now.publication_fingerprint());
        if let Some(stored) = writer.tables_by_oid().get(&now.id) {
            let publication_fingerprint = stored.publication_fingerprint.clone().or(publication_fingerprint);
            writer
                .buffer_table_state(CdcTable { given_name, publication_fingerprint, ..stored.clone() })
                .await?;
            continue;
        }

        let position = writer.capture.position.as_ref();
        let is_replacement = position.is_some() && writer.capture.source.table_names().contains(&given_name);
        let table = CdcTable {
            schema: current_schema(catalog, now, &CdcSchema::default(), &writer.capture),
            given_name,
            is_replacement,
            since: position.map_or(0, |position| position.end),
            publication_fingerprint,
            files: now.filenodes_by_partition(),
            attachments: now.partition_attachment_xids(),
            columns_fingerprint: now.columns_fingerprint(),
            ..CdcTable::default()
        };
        writer.buffer_table_state(table).await?;
        writer.capture.removed_outboxes.retain(|id| *id != now.id);

        // The rows of a replacement may be copies of rows that the log already has.
        if config.backfills_outbox && !is_replacement {
            writer.capture.waiting_outboxes.push(now.id);
        }
    }
    Ok(())
}

/// Returns why a stored table no longer belongs to the capture, if it does not. A renamed table stays, until another
/// table takes its name.
pub(super) fn removal_reason(catalog: &Catalog, table: &CdcTable) -> Option<&'static str> {
    let id = table.schema.id;
    let name = catalog.names.iter().find(|name| name.given == table.given_name);
    match name {
        _ if catalog.table(id).is_none() => Some("dropped"),
        _ if catalog.configured_table_name(id).is_some() => None,
        None => Some("deselected"),
        Some(name) => name.table.map(|_| "replaced"),
    }
}

/// Returns an issue for each name on the command line that a migration has made ineffective.
fn stale_table_name_issues(catalog: &Catalog, writer: &CaptureWriter<'_>) -> Vec<SetupIssue> {
    let renamed = writer.tables_by_oid().values().filter(|table| removal_reason(catalog, table).is_none());
    let renamed = renamed.filter(|table| catalog.configured_table_name(table.schema.id).is_none()).filter_map(|table| {
        Some(format!(
            "the table {} is now {}. Restart the capture with the new name, so that it notices a replacement",
            table.given_name,
            catalog.table(table.schema.id)?.quoted
        ))
    });

    let is_in_use = |argument: &String| {
        let mut stored = writer.tables_by_oid().values().flat_map(|table| &table.schema.columns);
        let matches = |pattern: &str, table: &CatalogTable| {
            table.columns.iter().any(|column| matches_column(pattern, &table.name, &column.name))
        };
        stored.any(|column| column.excluded_by.as_ref() == Some(argument))
            || patterns_with_aliases(&writer.capture, argument)
                .any(|it| catalog.tables.iter().any(|table| matches(it, table)))
    };
    let unused = writer.capture.excluded_columns.iter().filter(|argument| !is_in_use(argument)).map(|argument| {
        format!("--exclude-column {argument} matches no column any more. Correct or remove it, with --change-columns")
    });
    renamed.chain(unused).map(|what| setup_issue(what, "")).collect()
}

/// Runs a statement that locks a table, unless the lock is not free soon. Reading must not wait for it.
async fn try_alter_publication(sql: &mut Connection, statement: &str) -> Result<bool, CliError> {
    match sql.query(&format!("SET LOCAL lock_timeout = '500ms'; {statement}")).await {
        Ok(_) => print_progress(&format!("executed: {statement}")),
        Err(PostgresError::Rejected { .. }) => return Ok(false),
        Err(error) => return Err(error.into()),
    }
    Ok(true)
}

fn table_removal_update(table: &CdcTable, reason: &str) -> TableUpdate {
    print_progress(&format!("no longer capturing {}: it was {reason}", table.schema.name));
    let record =
        table.is_announced.then(|| table_event_record("removed", &table.schema, json!({ "reason": reason })));
    TableUpdate { table_oid: table.schema.id, table: None, records: record.into_iter().collect() }
}

fn gap_record(schema: &CdcSchema, reason: &str) -> Record {
    print_progress(&format!("appending a record that marks a gap in {}: {reason}", schema.name));
    table_event_record("gap", schema, json!({ "reason": reason }))
}

/// Returns why rows of a table may have changed without a trace in the stream.
fn unstreamed_change_reason(stored: &CdcTable, now: &CatalogTable) -> Option<&'static str> {
    let is_new = |id| !stored.files.contains_key(id);
    let is_gone = |id: &u32| now.parts.iter().all(|part| part.id != *id);
    let is_rewritten = now.has_rewritten_partition(&stored.files);
    // The stream omits the TRUNCATE of a single partition, and the changes of a part while it is unlogged.
    let may_hide_changes = now.is_partitioned || !now.is_listed;
    if stored.files.is_empty() {
        None
    } else if is_rewritten && stored.columns_fingerprint != now.columns_fingerprint() {
        Some("the table was rewritten, so its values may have changed")
    } else if is_rewritten && may_hide_changes && !stored.is_truncated {
        Some("the table or a partition has a new file, as after a TRUNCATE of one partition or SET UNLOGGED")
    } else if stored.files.keys().chain(&stored.new_partitions).any(is_gone) {
        Some("a partition was detached or dropped, with any rows that it had")
    } else if now
        .partition_attachment_xids()
        .iter()
        .any(|(id, xid)| stored.attachments.get(id).is_some_and(|it| it != xid))
    {
        Some("a partition was detached and attached again, and may have changed in between")
    } else {
        let has_attached = now.parts.iter().any(|part| is_new(&part.id) && !part.was_attached_empty);
        has_attached.then_some("a partition was attached, with any rows that it had")
    }
}

impl<'a> TableTracker<'a> {
    pub(super) fn new(config: &'a CaptureConfig) -> Self {
        Self {
            config,
            command_line_names: Vec::new(),
            descriptions_by_oid: HashMap::new(),
            pending_observation: None,
        }
    }

    pub(super) fn store_description(&mut self, relation: Relation) {
        self.descriptions_by_oid.insert(relation.id, Description { relation, state: DescriptionState::New });
    }

    pub(super) fn relation(&self, id: u32) -> Option<&Relation> {
        self.descriptions_by_oid.get(&id).map(|description| &description.relation)
    }

    /// Returns the name on the command line that a table of the stream has.
    fn command_line_name(&self, id: u32) -> Option<&String> {
        let qualified = self.relation(id)?.qualified_name();
        self.command_line_names.iter().find(|name| name.qualified == qualified).map(|name| &name.given)
    }

    /// Returns whether a change of the table `id` that commits at the LSN `commit` belongs in the log. A publication of
    /// a whole schema has the changes of a recreated table before a heartbeat can find that table.
    pub(super) fn should_capture_change(&self, writer: &CaptureWriter<'_>, id: u32, commit: u64) -> bool {
        match writer.tables_by_oid().get(&id) {
            Some(table) => commit >= table.since && !writer.capture.waiting_outboxes.contains(&id),
            None => self.command_line_name(id).is_some(),
        }
    }

    /// Returns whether [`TableTracker::apply_description`] must precede a change in the transaction `xid`.
    pub(super) fn has_new_description(&self, id: u32, xid: u32) -> bool {
        self.descriptions_by_oid.get(&id).is_some_and(|description| match description.state {
            DescriptionState::New => true,
            DescriptionState::AppliedThrough(last) => xid_precedes(last, xid),
            DescriptionState::Applied => false,
        })
    }

    /// Returns the updates that make the stored schema of a captured table that of a change in the transaction `xid`.
    /// `partition` is the partition that the change affects, if the stream has just described it.
    pub(super) async fn apply_description(
        &mut self,
        sql: &mut Connection,
        writer: &CaptureWriter<'_>,
        (id, partition, xid): (u32, Option<u32>, u32),
    ) -> Result<Vec<TableUpdate>, CliError> {
        let mut catalog = Catalog::read_for_table(sql, self.config, id).await?;
        for _ in 0..VISIBILITY_CHECKS_MAX {
            if is_visible_in_snapshot(&catalog.snapshot, xid) {
                break;
            }
            sleep(VISIBILITY_INTERVAL).await;
            catalog = Catalog::read_for_table(sql, self.config, id).await?;
        }

        let mut stored = writer.tables_by_oid().get(&id).cloned().unwrap_or_else(|| CdcTable {
            given_name: self.command_line_name(id).cloned().unwrap_or_default(),
            is_replacement: true,
            ..CdcTable::default()
        });
        let description = self.descriptions_by_oid.get_mut(&id).expect("the table has a new description");
        let now = catalog.table(id);
        let (schema, upcoming) =
            schema_at_transaction(&stored, &description.relation, (now, xid), &writer.capture);
        stored.new_partitions.extend(partition.filter(|id| !stored.files.contains_key(id)));
        description.state = upcoming.map_or(DescriptionState::Applied, DescriptionState::AppliedThrough);
        self.pending_observation
            .iter_mut()
            .for_each(|observation| observation.tables_described_since.extend([id]));

        // A reader must learn that the previous table with this name is gone, before it gets rows of this one.
        let previous = writer.tables_by_oid().values().filter(|other| {
            (other.is_announced && !stored.is_announced)
                && (&other.given_name, &other.schema.name) == (&stored.given_name, &schema.name)
        });
        let mut updates: Vec<_> = previous.map(|other| table_removal_update(other, "replaced")).collect();
        let is_ambiguous = self.config.is_table_capture()
            && now.is_some_and(|now| has_recreated_column(&stored.schema, &schema, now, xid));
        let reason = "one transaction has changed rows and replaced a column, so values may be those of the old column";
        let gap = is_ambiguous.then(|| gap_record(&schema, reason));
        let mut update = self.build_schema_update(sql, stored, schema, now).await?;
        update.records.extend(gap);
        updates.push(update);
        Ok(updates)
    }

    /// Returns the update that gives a table the schema `schema`.
    async fn build_schema_update(
        &self,
        sql: &mut Connection,
        stored: CdcTable,
        schema: CdcSchema,
        now: Option<&CatalogTable>,
    ) -> Result<TableUpdate, CliError> {
        let needs_record = match self.config.source {
            CdcSource::Tables(_) => !stored.is_announced || stored.schema != schema,
            // The workers of an outbox expect events, so they only get a record if the format of the events changes.
            _ => stored.is_announced && stored.schema != schema && self.config.mapping.value.is_none(),
        };
        let mut records = Vec::from_iter(topic_rename_record(&stored.schema, &schema));
        if needs_record {
            records.push(schema_change_record(sql, &schema, &stored, now).await?);
        }
        if stored.is_replacement && !stored.is_announced {
            let reason =
                "another table has taken this name, and its rows from before it was published are missing";
            records.push(gap_record(&schema, reason));
        }

        Ok(TableUpdate {
            table_oid: schema.id,
            table: Some(CdcTable { schema, is_announced: true, ..stored }),
            records,
        })
    }

    /// Reads the catalog. Returns a gap if the publication may have omitted changes. Otherwise publishes and stores the
    /// tables that have appeared, stores the unmet prerequisites as warnings, and returns the WAL's end LSN.
    pub(super) async fn observe_catalog(
        &mut self,
        sql: &mut Connection,
        writer: &mut CaptureWriter<'_>,
    ) -> Result<u64, StopReason> {
        let config = self.config;
        let stored = writer.table_oids();
        let mut catalog = Catalog::read(sql, config, &stored).await?;
        database_log_divergence::check_publication_unchanged(&catalog, &config.publication_name, writer)?;
        let mut has_published = false;
        for table in
            catalog.configured_tables().filter(|it| it.published_by.is_empty() && !stored.contains(&it.id))
        {
            // Any second issue means that the table is not ready.
            if let [SetupIssue { fix_sql: statement, is_auto_fixed: true, .. }] =
                &config.setup_issues(&catalog, &[table])[..]
            {
                has_published |= try_alter_publication(sql, statement).await?;
            }
        }
        if has_published {
            catalog = Catalog::read(sql, config, &stored).await?;
        }
        store_new_tables(config, &catalog, writer).await?;
        let reason = |table: &CdcTable| Some((table.schema.id, removal_reason(&catalog, table)?));
        let removed_tables: Vec<_> = writer.tables_by_oid().values().filter_map(reason).collect();

        let kept: Vec<_> =
            catalog.tables.iter().filter(|it| removed_tables.iter().all(|(id, _)| *id != it.id)).collect();
        let issues =
            [config.setup_issues(&catalog, &kept), stale_table_name_issues(&catalog, writer)].concat();
        let shorten = |issue: &SetupIssue| issue.to_string().chars().take(WARNING_CHARS_MAX).collect();
        let warnings: Vec<String> = issues.iter().take(WARNINGS_MAX).map(shorten).collect();
        for warning in warnings.iter().filter(|warning| !writer.capture.warnings.contains(warning)) {
            print_progress(&format!("warning: {warning}"));
        }
        writer.capture.warnings = warnings;

        let wal_end = catalog.wal_end;
        self.command_line_names.clone_from(&catalog.names);
        self.pending_observation.get_or_insert(Observation {
            catalog,
            removed_tables,
            tables_described_since: BTreeSet::new(),
        });
        Ok(wal_end)
    }

    /// Returns whether an observation is due, now that the stream has delivered all commits before the LSN `reached`.
    pub(super) fn is_observation_due(&self, reached: u64) -> bool {
        self.pending_observation.as_ref().is_some_and(|observation| observation.catalog.wal_end <= reached)
    }

    /// Applies the observation that is due. No transaction may be open.
    pub(super) async fn apply_catalog_observation(
        &mut self,
        sql: &mut Connection,
        writer: &mut CaptureWriter<'_>,
    ) -> Result<(), CliError> {
        let Some(Observation { catalog, removed_tables, tables_described_since }) =
            self.pending_observation.take()
        else {
            return Ok(());
        };

        for (id, reason) in removed_tables {
            let Some(update) =
                writer.tables_by_oid().get(&id).map(|table| table_removal_update(table, reason))
            else {
                continue;
            };

            writer.buffer_table_update(update, "end").await?;
            if reason == "deselected" && !self.config.is_table_capture() {
                writer.capture.removed_outboxes.push(id);
            }
            self.descriptions_by_oid
                .entry(id)
                .and_modify(|description| description.state = DescriptionState::New);
            if let Some(table) = catalog.table(id).filter(|table| !table.published_by.is_empty()) {
                writer.flush().await?;
                self.remove_from_publication(sql, &writer.capture.name, table).await?;
            }
        }

        for now in &catalog.tables {
            let Some(stored) = writer.tables_by_oid().get(&now.id).cloned() else { continue };
            let gap = unstreamed_change_reason(&stored, now).filter(|_| self.config.is_table_capture());
            let schema = if tables_described_since.contains(&now.id) {
                stored.schema.clone()
            } else {
                current_schema(&catalog, now, &stored.schema, &writer.capture)
            };

            // The stream normally describes altered columns before the next change. If not, its description applies.
            let ids = |schema: &CdcSchema| schema.columns.iter().map(|column| column.id).collect::<Vec<_>>();
            if ids(&schema) != ids(&stored.schema) {
                self.descriptions_by_oid.entry(now.id).and_modify(|it| it.state = DescriptionState::New);
            }

            let stored = CdcTable {
                files: now.filenodes_by_partition(),
                attachments: now.partition_attachment_xids(),
                columns_fingerprint: now.columns_fingerprint(),
                new_partitions: BTreeSet::new(),
                is_truncated: false,
                ..stored
            };
            let mut update = self.build_schema_update(sql, stored, schema.clone(), Some(now)).await?;
            update.records.extend(gap.map(|reason| gap_record(&schema, reason)));
            writer.buffer_table_update(update, "end").await?;
        }
        Ok(())
    }

    /// Removes a table from the capture's own publication, so that it no longer needs a replica identity.
    async fn remove_from_publication(
        &self,
        sql: &mut Connection,
        capture: &str,
        table: &CatalogTable,
    ) -> Result<(), CliError> {
        let publication = &self.config.publication_name;
        let statement =
            format!("ALTER PUBLICATION {} DROP TABLE {}", quote_identifier(publication), table.quoted);
        if *publication != default_slot_name(capture) || !try_alter_publication(sql, &statement).await? {
            print_progress(&format!("{} stays in the publication {publication}", table.quoted));
        }
        Ok(())
    }
}
