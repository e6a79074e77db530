//! Reads what the database's catalog says about a capture's tables and publication now.
//!
//! One query reads everything, so the result is consistent. The query avoids the functions that list partitions and
//! published tables, because they wait for any lock on those tables.

use std::collections::BTreeMap;

use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_postgres::quote_literal;
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64;

use super::{connection::Connection, database_setup::CaptureConfig};

/// The state of a capture's tables and publication at one point in time.
#[derive(Debug, Deserialize)]
pub(super) struct Catalog {
    /// The query's snapshot, as `pg_current_snapshot` returns it.
    pub(super) snapshot: String,
    /// The LSN at which the WAL ended after that snapshot was taken.
    pub(super) wal_end: u64,
    pub(super) server_version: u32,
    /// The current role, quoted for SQL.
    pub(super) role: String,
    pub(super) may_create_publication: bool,
    pub(super) publication: Option<Publication>,
    /// The table names on the command line.
    pub(super) names: Vec<GivenName>,
    /// The tables that have these names, and the stored tables that still exist, by OID.
    pub(super) tables: Vec<CatalogTable>,
}

/// A table name on the command line, and what it refers to.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct GivenName {
    pub(super) given: String,
    /// The name as the stream would have it.
    pub(super) qualified: String,
    pub(super) table: Option<u32>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Publication {
    /// Changes when the publication is recreated, or when its options are altered.
    pub(super) fingerprint: String,
    pub(super) is_owned: bool,
    pub(super) has_inserts: bool,
    pub(super) has_all_changes: bool,
    pub(super) is_via_root: bool,
    pub(super) has_generated_columns: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct CatalogTable {
    pub(super) id: u32,
    /// The qualified name as it appears in the stream.
    pub(super) name: String,
    /// The PostgreSQL schema that the table is in.
    pub(super) namespace: String,
    /// The qualified name, quoted for SQL.
    pub(super) quoted: String,
    pub(super) is_partitioned: bool,
    pub(super) is_owned: bool,
    pub(super) may_read: bool,
    pub(super) hides_rows: bool,
    /// The OIDs of the catalog rows through which the publication includes the table. For a published schema, also the
    /// transaction that put the table into it.
    pub(super) published_by: Vec<u32>,
    /// Whether the publication lists the table. PostgreSQL then does not allow making it unlogged.
    pub(super) is_listed: bool,
    /// Whether the publication has a row filter or a column list for the table.
    pub(super) is_filtered: bool,
    /// All columns by number, including dropped ones.
    pub(super) columns: Vec<CatalogColumn>,
    /// The table itself, followed by its partitions and inheritance children.
    pub(super) parts: Vec<TablePart>,
}

#[derive(Debug, Deserialize)]
pub(super) struct CatalogColumn {
    pub(super) id: u16,
    pub(super) name: String,
    pub(super) type_id: u32,
    pub(super) type_modifier: i32,
    pub(super) base_type_id: u32,
    pub(super) is_dropped: bool,
    /// Whether a long value can be stored out of line (TOAST).
    pub(super) is_toastable: bool,
    /// `s` for a stored generated column, `v` for a virtual one, and otherwise empty.
    pub(super) generated: String,
    /// The transaction that last altered or dropped the column.
    pub(super) xid: u32,
}

/// A table, a partition or an inheritance child.
#[derive(Debug, Deserialize)]
pub(super) struct TablePart {
    pub(super) id: u32,
    pub(super) quoted: String,
    /// The number of the part's file, or 0 if it has partitions instead.
    pub(super) file: u32,
    /// Whether the WAL has the part's changes.
    pub(super) is_logged: bool,
    pub(super) is_inheritance_child: bool,
    pub(super) is_default_partition: bool,
    /// Whether `CREATE TABLE … PARTITION OF` created the part, so that it was empty when it became a partition.
    pub(super) was_attached_empty: bool,
    /// The transaction that attached the part to its parent. `None` for the table itself.
    pub(super) attached_xid: Option<u32>,
    /// The replica identity: `d` (default), `i` (index), `f` (full) or `n` (nothing).
    pub(super) identity: char,
    /// The columns of the replica identity index, or else of a primary key that is not deferrable.
    pub(super) key: Vec<String>,
    /// The transaction that created that index.
    pub(super) key_xid: Option<u32>,
    /// An index that could be the replica identity.
    pub(super) unique_index: Option<String>,
}

impl Catalog {
    /// Reads the catalog for the configured tables, and for the tables with the OIDs `stored`.
    pub(super) async fn read(
        sql: &mut Connection,
        config: &CaptureConfig,
        stored: &[u32],
    ) -> Result<Self, CliError> {
        Self::query(sql, &config.publication_name, config.source.table_names(), stored).await
    }

    /// Reads the catalog for one table.
    pub(super) async fn read_for_table(
        sql: &mut Connection,
        config: &CaptureConfig,
        id: u32,
    ) -> Result<Self, CliError> {
        Self::query(sql, &config.publication_name, &[], &[id]).await
    }

    async fn query(
        sql: &mut Connection,
        publication: &str,
        names: &[String],
        ids: &[u32],
    ) -> Result<Self, CliError> {
        let names: Vec<_> = names.iter().map(|name| quote_literal(name)).collect();
        // PostgreSQL 14 cannot publish a schema.
        let schemas = match sql.server_major_version {
            14 => "SELECT 0::oid AS oid, 0::oid AS pnpubid, 0::oid AS pnnspid",
            _ => "SELECT oid, pnpubid, pnnspid FROM pg_publication_namespace",
        };
        let [json] = sql
            .query_one(&format!(
                "WITH RECURSIVE publication AS (SELECT * FROM pg_publication WHERE pubname = {}), \
                 published_schema AS ({schemas}), \
                 given AS (SELECT given, to_regclass(given)::oid AS id FROM unnest(ARRAY[{}]::text[]) given), \
                 root AS (SELECT id FROM given UNION SELECT unnest(ARRAY{ids:?}::oid[])) {}",
                quote_literal(publication),
                names.join(", "),
                include_str!("catalog.sql")
            ))
            .await?;
        serde_json::from_str(&json).map_err(wrap_action_error("read the database's catalog"))
    }

    pub(super) fn table(&self, id: u32) -> Option<&CatalogTable> {
        self.tables.iter().find(|table| table.id == id)
    }

    /// Returns the name on the command line that refers to the table `id`.
    pub(super) fn configured_table_name(&self, id: u32) -> Option<&str> {
        self.names.iter().find(|name| name.table == Some(id)).map(|name| &*name.given)
    }

    /// Returns the tables that the names on the command line refer to.
    pub(super) fn configured_tables(&self) -> impl Iterator<Item = &CatalogTable> {
        self.tables.iter().filter(|table| self.configured_table_name(table.id).is_some())
    }

    /// Returns the publication's fingerprint, or an empty string if it does not exist.
    pub(super) fn publication_fingerprint(&self) -> &str {
        self.publication.as_ref().map_or("", |publication| &publication.fingerprint)
    }

    /// Returns whether the stream has the values of stored generated columns.
    pub(super) fn streams_generated_columns(&self) -> bool {
        self.publication.as_ref().is_some_and(|publication| publication.has_generated_columns)
    }
}

impl CatalogColumn {
    /// Returns whether the stream has this column now.
    pub(super) fn is_published(&self, has_generated_columns: bool) -> bool {
        !self.is_dropped && (self.generated.is_empty() || self.generated == "s" && has_generated_columns)
    }
}

impl CatalogTable {
    pub(super) fn root_partition(&self) -> &TablePart {
        &self.parts[0]
    }

    pub(super) fn column(&self, id: u16) -> Option<&CatalogColumn> {
        self.columns.iter().find(|column| column.id == id)
    }

    /// Returns a fingerprint that changes when the table leaves the publication, even briefly, or when it gains a
    /// partition or child table whose rows are not published.
    pub(super) fn publication_fingerprint(&self) -> String {
        let unpublished = self.parts.iter().filter(|part| !part.is_logged || part.is_inheritance_child);
        format!("{:?} {:?}", self.published_by, unpublished.map(|part| part.id).collect::<Vec<_>>())
    }

    pub(super) fn filenodes_by_partition(&self) -> BTreeMap<u32, u32> {
        self.parts.iter().map(|part| (part.id, part.file)).collect()
    }

    pub(super) fn partition_attachment_xids(&self) -> BTreeMap<u32, u32> {
        self.parts.iter().filter_map(|part| Some((part.id, part.attached_xid?))).collect()
    }

    /// Returns whether a part was rewritten or truncated since the table had these `files`.
    pub(super) fn has_rewritten_partition(&self, files: &BTreeMap<u32, u32>) -> bool {
        self.parts.iter().any(|part| files.get(&part.id).is_some_and(|file| *file != part.file))
    }

    pub(super) fn columns_fingerprint(&self) -> u64 {
        xxh3_64(&self.columns.iter().flat_map(|column| column.xid.to_be_bytes()).collect::<Vec<_>>())
    }
}

/// Returns whether the transaction `xid` got its ID before the transaction `other`. IDs wrap around.
pub(super) fn xid_precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}

/// Returns whether the committed transaction `xid` is visible in a snapshot (`xmin:xmax:xip,xip`). The stream carries
/// only the low 32 bits of an ID.
pub(super) fn is_visible_in_snapshot(snapshot: &str, xid: u32) -> bool {
    let mut ids =
        snapshot.split([':', ',']).skip(1).filter_map(|id| id.parse::<u64>().ok()).map(|id| id as u32);
    ids.next().is_some_and(|next| xid_precedes(xid, next)) && ids.all(|open| open != xid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_visibility_handles_xid_wraparound() {
        let seen = |snapshot| [9, 10, 11, 12, 13].map(|xid| is_visible_in_snapshot(snapshot, xid));
        assert_eq!(seen("10:13:10,12"), [true, false, true, false, false]);
        assert_eq!(seen("4294967306:4294967306:"), [true, false, false, false, false]);
        assert!(is_visible_in_snapshot("4294967306:4294967306:", u32::MAX));
    }
}
