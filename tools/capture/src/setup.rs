//! What a capture needs in the database: settings, rights, tables with keys, a publication and a slot.
//!
//! [`Wanted::lacks`] only looks. Nothing is made until nothing else lacks: a publication of a table without a key would
//! make the application's own UPDATE fail.

use sequor_cli_common::exit::{Exit, Failure};
use sequor_jobs::Source;

use super::{
    connection::{Connection, columns},
    pgoutput::{Column, Table},
    shape::Shape,
};
use sequor_postgres::quoted;
use sequor_cli_common::{program::print_progress, slow::patiently};

/// The beginning of the names that a capture gives its slot and its publication.
pub(super) const OWN: &str = "sequor_";

/// What a user has asked for.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub(super) source: Source,
    pub(super) shape: Shape,
    pub(super) slot: String,
    pub(super) publication: String,
    /// The rows that lie in an outbox are to be read.
    pub(super) old_rows: bool,
    /// A change that does not fit into a record is no reason to stop.
    pub(super) skips_unfit: bool,
}

/// Something that a capture needs, and the database lacks.
#[derive(Clone, Debug)]
pub(super) struct Lack {
    pub(super) what: String,
    /// What mends it. Empty if no SQL does.
    pub(super) sql: String,
    /// The capture runs that SQL itself.
    pub(super) is_own: bool,
}

pub(super) fn lack(what: impl Into<String>, sql: impl Into<String>) -> Lack {
    Lack { what: what.into(), sql: sql.into(), is_own: false }
}

/// A table that the user has named.
#[derive(Clone, Debug)]
pub(super) struct Named {
    pub(super) id: u32,
    /// As SQL needs it.
    pub(super) quoted: String,
    /// As the stream says it.
    pub(super) name: String,
}

/// A replication slot.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    /// Its stream begins at this LSN.
    pub(super) confirmed: u64,
    /// The server keeps its WAL from this LSN on.
    pub(super) restart: u64,
    /// The server has removed WAL that it needs.
    pub(super) is_lost: bool,
    /// It is one of this database, for `pgoutput`.
    pub(super) fits: bool,
    /// The process that reads it, and how that calls itself.
    pub(super) reader: Option<(String, String)>,
}

impl Slot {
    pub(super) async fn find(sql: &mut Connection, name: &str) -> Result<Option<Self>, Failure> {
        let found = sql
            .find(&format!(
                "SELECT confirmed_flush_lsn - '0/0', restart_lsn - '0/0', \
                 wal_status = 'lost' OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL, \
                 plugin = 'pgoutput' AND database = current_database() AND NOT temporary AND NOT two_phase, active_pid, \
                 (SELECT application_name FROM pg_stat_activity WHERE pid = active_pid) \
                 FROM pg_replication_slots s WHERE slot_name = {}",
                quoted(name)
            ))
            .await?;
        Ok(found.map(|[confirmed, restart, is_lost, fits, process, reader]| Self {
            confirmed: confirmed.parse().unwrap_or(0),
            restart: restart.parse().unwrap_or(0),
            is_lost: is_lost == "t",
            fits: fits == "t",
            reader: (!process.is_empty()).then_some((process, reader)),
        }))
    }

    pub(super) async fn create(sql: &mut Connection, name: &str) -> Result<Self, Failure> {
        // From 17 on, standbys can keep a copy of it.
        let failover = if sql.version >= 17 { ", failover => true" } else { "" };
        let create =
            format!("SELECT pg_create_logical_replication_slot({}, 'pgoutput'{failover})", quoted(name));
        patiently(
            "the slot: PostgreSQL makes it when all transactions have ended that are open now",
            sql.work(&create),
        )
        .await?;
        print_progress(&format!("has made the slot {name}"));
        Self::find(sql, name).await?.ok_or_else(|| Exit::Error.because("somebody has dropped the new slot"))
    }

    pub(super) async fn drop(sql: &mut Connection, name: &str) -> Result<(), Failure> {
        sql.ask(&format!("SELECT pg_drop_replication_slot({})", quoted(name))).await?;
        Ok(())
    }
}

/// A name in SQL, whatever is in it.
pub(super) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// What the server and the role lack for any capture.
pub(super) async fn general_lacks(sql: &mut Connection) -> Result<Vec<Lack>, Failure> {
    let [level, standbys] =
        sql.row("SELECT current_setting('wal_level'), current_setting('synchronous_standby_names')").await?;
    let mut lacks = Vec::new();
    if level != "logical" {
        let what = format!("wal_level is {level}. Restart the server after this");
        lacks.push(lack(what, "ALTER SYSTEM SET wal_level = logical"));
    }
    if standbys.contains('*') {
        let what = "synchronous_standby_names has a *: commits would count the capture as a standby, and wait for it. \
                    Name the standbys there";
        lacks.push(lack(what, ""));
    }
    Ok(lacks)
}

/// A table as the stream would describe it now.
pub(super) async fn describe(sql: &mut Connection, id: u32, name: &str) -> Result<Table, Failure> {
    let all = format!(
        "SELECT attname, atttypid, attnum = ANY ((SELECT indkey[:indnkeyatts - 1] FROM pg_index WHERE indrelid = attrelid \
         AND (indisreplident OR indisprimary) ORDER BY indisreplident DESC LIMIT 1)::int2[]) \
         FROM pg_attribute WHERE attrelid = {id} AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum"
    );
    let column = |row| {
        let [name, kind, is_key] = columns(row)?;
        Ok(Column { name, kind: kind.parse().unwrap_or(0), is_key: is_key == "t" })
    };
    let columns = sql.ask(&all).await?.into_iter().map(column).collect::<Result<_, Failure>>()?;
    Ok(Table { id, name: name.to_owned(), columns })
}

impl Wanted {
    /// Its tables, in the order of their ids.
    pub(super) async fn tables(&self, sql: &mut Connection) -> Result<Vec<Named>, Failure> {
        let mut all = Vec::new();
        for given in self.source.tables() {
            let find = format!(
                "SELECT c.oid, format('%I.%I', nspname, relname), nspname || '.' || relname FROM pg_class c \
                 JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass({})",
                quoted(given)
            );
            let [id, quoted, name] = sql.find(&find).await?.ok_or_else(|| {
                Exit::Precondition.because(format!(
                    "the database has no table {given}. Name it as in SQL: SCHEMA.TABLE, and capitals in \"quotes\". If \
                     it was renamed, start the capture with the new name"
                ))
            })?;
            all.push(Named { id: id.parse().unwrap_or(0), quoted, name });
        }
        all.sort_by_key(|table| table.id);
        all.dedup_by_key(|table| table.id);
        Ok(all)
    }

    /// A text that changes when the publication is made anew or altered, when a table leaves it, or gets a part whose
    /// rows it lacks. Empty if there is no publication.
    pub(super) async fn published(&self, sql: &mut Connection, tables: &[Named]) -> Result<String, Failure> {
        let ids: Vec<_> = tables.iter().map(|table| table.id.to_string()).collect();
        let ids = ids.join(",");
        let schemas = match sql.version {
            14 => "NULL",
            _ => {
                "ARRAY(SELECT oid FROM pg_publication_namespace WHERE pnpubid = p.oid \
                 AND pnnspid IN (SELECT relnamespace FROM family) ORDER BY 1)"
            }
        };
        // The functions that list partitions and published tables would wait for each lock on one of them.
        let print = format!(
            "WITH RECURSIVE tree (id) AS (SELECT unnest('{{{ids}}}'::oid[]) \
             UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = id), \
             family AS (SELECT * FROM pg_class JOIN tree ON oid = id) \
             SELECT concat_ws(' ', oid, xmin, '{ids}', {schemas}, \
             ARRAY(SELECT oid FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = ANY ('{{{ids}}}') ORDER BY 1), \
             ARRAY(SELECT id FROM family WHERE relpersistence <> 'p' OR relkind = 'f' \
             OR NOT relispartition AND id <> ALL ('{{{ids}}}') ORDER BY 1)) \
             FROM pg_publication p WHERE pubname = {}",
            quoted(&self.publication)
        );
        Ok(sql.find(&print).await?.map(|[print]| print).unwrap_or_default())
    }

    /// What the tables, the publication and the slot lack.
    pub(super) async fn lacks(&self, sql: &mut Connection, tables: &[Named]) -> Result<Vec<Lack>, Failure> {
        let mut lacks = Vec::new();
        for table in tables {
            lacks.extend(self.table_lacks(sql, table).await?);
        }
        lacks.extend(self.publication_lacks(sql, tables).await?);
        let name = &self.slot;
        match Slot::find(sql, name).await? {
            Some(slot) if !slot.fits => {
                let what = format!(
                    "the slot {name} is there, but not for this database and pgoutput: say another --slot"
                );
                lacks.push(lack(what, ""));
            }
            Some(_) => {}
            None => {
                let room = "SELECT count(*) < current_setting('max_replication_slots')::int, count(*) + 5 FROM pg_replication_slots";
                let [has_room, more] = sql.row(room).await?;
                let what = "the server has no room for another slot. Restart it after this";
                lacks.extend(
                    (has_room != "t")
                        .then(|| lack(what, format!("ALTER SYSTEM SET max_replication_slots = {more}"))),
                );
            }
        }
        Ok(lacks)
    }

    async fn table_lacks(&self, sql: &mut Connection, named: &Named) -> Result<Vec<Lack>, Failure> {
        let Named { id, quoted: table, name } = named;
        let [is_logged, has_heirs, may_read, hides_rows, role] = sql
            .row(&format!(
                "SELECT relkind IN ('r', 'p') AND NOT EXISTS (SELECT FROM pg_class WHERE (relpersistence <> 'p' OR relkind = 'f') \
                 AND (oid = {id} OR oid IN (SELECT relid FROM pg_partition_tree({id})))), \
                 relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = {id}), \
                 has_table_privilege(oid, 'SELECT'), row_security_active(oid), quote_ident(current_user) \
                 FROM pg_class WHERE oid = {id}"
            ))
            .await?;
        if is_logged != "t" {
            return Ok(vec![lack(
                format!(
                    "the WAL has no changes of {table}: it is no table, or it is unlogged or foreign, or a partition of it is"
                ),
                "",
            )]);
        }
        let mut lacks = Vec::new();
        if has_heirs == "t" {
            lacks.push(lack(
                format!("other tables inherit from {table}, and their rows would be missing"),
                "",
            ));
        }
        let described = describe(sql, *id, name).await?;
        for column in [&self.shape.key, &self.shape.value].into_iter().flatten() {
            if described.columns.iter().all(|it| it.name != *column) {
                let all: Vec<_> = described.columns.iter().map(|it| &*it.name).collect();
                lacks.push(lack(
                    format!("the changes of {table} have no column {column}, only {}", all.join(", ")),
                    "",
                ));
            }
        }
        if let Source::Tables(_) = self.source {
            lacks.extend(self.key_lacks(sql, named, &described).await?);
        } else if self.old_rows {
            let what =
                format!("{role} may not read all rows that lie in {table} now. --from-now leaves them out");
            lacks
                .extend((may_read != "t").then(|| lack(&what, format!("GRANT SELECT ON {table} TO {role}"))));
            lacks.extend((hides_rows == "t").then(|| lack(what, format!("ALTER ROLE {role} BYPASSRLS"))));
        }
        Ok(lacks)
    }

    /// UPDATE and DELETE have to say which row they mean, in the table and in each of its partitions.
    async fn key_lacks(
        &self,
        sql: &mut Connection,
        named: &Named,
        table: &Table,
    ) -> Result<Vec<Lack>, Failure> {
        let id = named.id;
        let is_key = |name: &String| table.columns.iter().any(|it| it.is_key && it.name == *name);
        // A DELETE has only the key, and an UPDATE lacks long values that it has not changed.
        let long = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = {id} AND attstorage <> 'p' AND attname = {}",
            quoted(self.shape.value.as_deref().unwrap_or_default())
        );
        let needs_full = !self.shape.key.iter().all(is_key) || sql.find::<1>(&long).await?.is_some();
        let parts = format!(
            "SELECT c.oid::regclass, relreplident, indexrelid IS NOT NULL, \
             EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped \
             AND (attnum = ANY (indkey[:indnkeyatts - 1]) OR {} AND (relreplident = 'f' OR {needs_full}))) \
             FROM pg_class c LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid \
             AND indimmediate AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END \
             WHERE c.oid = {id} OR c.oid IN (SELECT relid FROM pg_partition_tree({id}) WHERE isleaf)",
            // From 18 on, the application's UPDATE fails if the identity has a generated column that is not published.
            sql.version >= 18
        );
        let mut lacks = Vec::new();
        for row in sql.ask(&parts).await? {
            let [part, identity, has_key, is_generated] = columns(row)?;
            let fails = "If it were published, each UPDATE and DELETE of it would fail";
            lacks.push(if has_key != "t" {
                lack(
                    format!("{part} has no primary key, or one that is deferrable. {fails}. Give it one"),
                    "",
                )
            } else if is_generated == "t" {
                lack(
                    format!(
                        "the replica identity of {part} needs a generated column, which its changes lack"
                    ),
                    "",
                )
            } else if needs_full && identity != "f" {
                let what = format!("not each change of {part} has the column that --key or --value names");
                lack(what, format!("ALTER TABLE {part} REPLICA IDENTITY FULL"))
            } else if identity == "n" {
                lack(
                    format!("{part} has no replica identity. {fails}"),
                    format!("ALTER TABLE {part} REPLICA IDENTITY DEFAULT"),
                )
            } else {
                continue;
            });
        }
        Ok(lacks)
    }

    async fn publication_lacks(&self, sql: &mut Connection, tables: &[Named]) -> Result<Vec<Lack>, Failure> {
        let (name, publication) = (&self.publication, identifier(&self.publication));
        let (publish, has_all) = match self.source {
            Source::Tables(_) => {
                ("insert, update, delete, truncate", "pubinsert AND pubupdate AND pubdelete AND pubtruncate")
            }
            Source::Outbox(_) => ("insert", "pubinsert"),
            Source::Messages(_) => ("insert", "true"),
        };
        let ids: Vec<_> = tables.iter().map(|table| table.id.to_string()).collect();
        let owns = format!(
            "NOT EXISTS (SELECT FROM pg_class WHERE oid = ANY ('{{{}}}') AND NOT pg_has_role(relowner, 'USAGE'))",
            ids.join(",")
        );
        let find = format!("SELECT oid, {has_all} FROM pg_publication WHERE pubname = {}", quoted(name));
        let Some([id, has_all]) = sql.find(&find).await? else {
            let [may] = sql
                .row(&format!("SELECT has_database_privilege(current_database(), 'CREATE') AND {owns}"))
                .await?;
            let all: Vec<_> = tables.iter().map(|table| &*table.quoted).collect();
            let of = if all.is_empty() { String::new() } else { format!(" FOR TABLE {}", all.join(", ")) };
            return Ok(vec![Lack {
                what: format!("there is no publication {name}"),
                sql: format!(
                    "CREATE PUBLICATION {publication}{of} WITH (publish = '{publish}', publish_via_partition_root = true)"
                ),
                is_own: may == "t",
            }]);
        };
        let mut lacks = Vec::new();
        if has_all != "t" {
            let what = format!(
                "the publication {name} leaves changes out. If others use it, say another --publication"
            );
            lacks.push(lack(what, format!("ALTER PUBLICATION {publication} SET (publish = '{publish}')")));
        }
        for table in tables {
            lacks.extend(self.unpublished(sql, &id, &owns, table).await?);
        }
        Ok(lacks)
    }

    /// What the publication with this id lacks of a table. `owns` is the condition that this role owns all tables.
    async fn unpublished(
        &self,
        sql: &mut Connection,
        id: &str,
        owns: &str,
        Named { id: table, quoted: shown, .. }: &Named,
    ) -> Result<Option<Lack>, Failure> {
        let (name, alter) =
            (&self.publication, format!("ALTER PUBLICATION {}", identifier(&self.publication)));
        let [is_there, is_filtered, is_by_parts, may] = sql
            .row(&format!(
                "SELECT {table} IN (SELECT relid FROM pg_get_publication_tables(pubname::text)), \
                 EXISTS (SELECT FROM pg_publication_rel r WHERE prpubid = p.oid AND prrelid = {table} \
                 AND coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') IS NOT NULL), \
                 NOT pubviaroot AND (SELECT relkind = 'p' FROM pg_class WHERE oid = {table}), \
                 pg_has_role(pubowner, 'USAGE') AND {owns} FROM pg_publication p WHERE oid = {id}"
            ))
            .await?;
        Ok(if is_by_parts == "t" {
            let what = format!("the publication {name} names the partitions of {shown}, and not the table");
            Some(lack(what, format!("{alter} SET (publish_via_partition_root = true)")))
        } else if is_there != "t" {
            let (what, is_own) =
                (format!("the publication {name} lacks {shown}"), may == "t" && name.starts_with(OWN));
            Some(Lack { what, sql: format!("{alter} ADD TABLE {shown}"), is_own })
        } else {
            let what = format!(
                "the publication {name} leaves rows or columns of {shown} out: say another --publication"
            );
            (is_filtered == "t").then(|| lack(what, ""))
        })
    }

    /// Makes the publication, if nothing else lacks.
    pub(super) async fn publish(&self, sql: &mut Connection, tables: &[Named]) -> Result<(), Failure> {
        let lacks = self.lacks(sql, tables).await?;
        ready(&lacks)?;
        for Lack { sql: statement, .. } in lacks {
            patiently("a lock on the table, to publish it", sql.work(&statement)).await?;
            print_progress(&format!("has run: {statement}"));
        }
        Ok(())
    }
}

/// Fails if something lacks that only somebody else can mend.
pub(super) fn ready(lacks: &[Lack]) -> Result<(), Failure> {
    if lacks.iter().all(|lack| lack.is_own) {
        return Ok(());
    }
    let told = |lack: &Lack| match &*lack.sql {
        "" => lack.what.clone(),
        sql => format!("{}. An administrator can run: {sql};", lack.what),
    };
    Err(Failure::Told {
        exit: Exit::Precondition,
        text: "this capture cannot run. It has changed nothing in the database now".to_owned(),
        causes: lacks.iter().filter(|lack| !lack.is_own).map(told).collect(),
    })
}
