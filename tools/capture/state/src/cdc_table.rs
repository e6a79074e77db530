//! What a capture stores about each of its tables. The catalog of a database shows only the present, but a capture
//! reads changes of the past, so it has to remember each table's schema as of its position.

use std::collections::{BTreeMap, BTreeSet};

use sequor_client::{Client, KeyRange, KvError, Op, RangeQuery, stored::StoredValue};
use serde::{Deserialize, Serialize};

use crate::keys::TABLE;

/// A table of a capture, as of the capture's position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdcTable {
    /// The table's name on the command line.
    pub given_name: String,
    /// The table's name, columns and key.
    pub schema: CdcSchema,
    /// Whether the capture's position has reached the table. Until then, `schema` is the one from when it was added.
    pub is_announced: bool,
    /// Whether the table has taken over the name of an earlier table of this capture.
    pub is_replacement: bool,
    /// The capture ignores the table's changes that commit before this LSN.
    pub since: u64,
    /// A fingerprint of how the publication includes the table. `None` until the capture has read the catalog.
    pub publication_fingerprint: Option<String>,
    /// The OID of the table and of each partition, with the number of its file. A rewrite creates a new file.
    pub files: BTreeMap<u32, u32>,
    /// The OID of each partition, with the ID of the transaction that attached it.
    pub attachments: BTreeMap<u32, u32>,
    /// A fingerprint that changes whenever a column is altered, even if its type stays the same.
    pub columns_fingerprint: u64,
    /// The OIDs of the partitions that are not in `files`, but have had changes since the catalog was last read.
    pub new_partitions: BTreeSet<u32>,
    /// Whether the table was truncated since the catalog was last read, which explains new files.
    pub is_truncated: bool,
}

/// The name, columns and key of a table at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdcSchema {
    /// The table's object ID (OID), which a rename does not change.
    pub id: u32,
    /// The schema-qualified name, such as `public.orders`.
    pub name: String,
    /// The topic of the table's records, if the capture has a topic prefix.
    pub topic: Option<String>,
    /// The columns, in the order of their values in a change.
    pub columns: Vec<CdcColumn>,
}

/// A column of a [`CdcSchema`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CdcColumn {
    /// The column's number (`attnum`), which a rename does not change.
    pub id: u16,
    /// The column's name.
    pub name: String,
    /// The OID of the column's type.
    pub type_id: u32,
    /// The type's modifier, such as a maximum length, or -1.
    pub type_modifier: i32,
    /// The OID of the built-in type that determines the JSON format of a value, or 0 for a string. A domain has the
    /// format of its base type.
    pub base_type_id: u32,
    /// Whether the column is part of the primary key, or of the replica identity index.
    pub is_key: bool,
    /// The `--exclude-column` argument that has matched this column, perhaps under an earlier name.
    pub excluded_by: Option<String>,
}

impl StoredValue for CdcTable {
    const FORMAT: u8 = 1;
}

impl CdcTable {
    /// Reads the tables of the capture `name`, by OID.
    ///
    /// # Errors
    /// Returns [`KvError::Read`] if the cluster does not respond, and [`KvError::Decode`] if a stored value cannot
    /// be decoded.
    pub async fn read_all(client: &Client, name: &str) -> Result<BTreeMap<u32, Self>, KvError> {
        let items = client.kv().all(RangeQuery::new(TABLE.range_for_name(name))).await?.page.items;
        let tables = items.iter().map(|item| Self::decode(item).map(|table| (table.schema.id, table)));
        Ok(tables.collect::<Result<_, _>>()?)
    }

    /// Returns the operation that stores the table `id` of the capture `name`, or that deletes it if `table` is `None`.
    /// Also returns the operation's size in bytes.
    #[must_use]
    pub fn write_op_and_size(name: &str, id: u32, table: Option<&Self>) -> (Op, usize) {
        let key = TABLE.key_with_suffix(name, id.to_string());
        let value = table.map(Self::encode);
        let bytes = key.len() + value.as_deref().map_or(0, <[u8]>::len);
        match value {
            Some(value) => (Op::put(key, value), bytes),
            None => (Op::delete(KeyRange::One(key)), bytes),
        }
    }
}
