//! Determines the schema that a table had at the time of a change, and describes it in a record.
//!
//! The stream has the names and types of the columns as of each change. It lacks two things: which earlier column a
//! name refers to, and, under REPLICA IDENTITY FULL, which columns are the key. The stored schema has both as of the
//! last change, and the catalog has them as of now. Where the two differ, the catalog also has the ID of the
//! transaction that made the difference, and a change counts as later if its transaction has a higher ID.
//!
//! That rule can misplace a transaction that ran concurrently with the `ALTER TABLE`. Its records then have the other
//! key, which the preceding `schema` record has announced, and they still have the whole old row.

use sequor_capture_state::{CdcColumn, CdcSchema, CdcState, CdcTable};
use sequor_cli_common::exit_codes::CliError;
use sequor_client::Record;
use serde_json::{Value, json};

use super::{
    catalog::{Catalog, CatalogColumn, CatalogTable, xid_precedes},
    column_exclusion::mark_excluded_columns,
    connection::{Connection, into_column_array},
    pgoutput::{Relation, RelationColumn, non_string_type_oid_or_zero},
    record_mapping::{is_excluded, json_value, with_change_headers},
    table_topics::table_topic,
};

/// Returns the schema that a table has now.
pub(super) fn current_schema(
    catalog: &Catalog,
    table: &CatalogTable,
    stored: &CdcSchema,
    capture: &CdcState,
) -> CdcSchema {
    let published =
        table.columns.iter().filter(|column| column.is_published(catalog.streams_generated_columns()));
    let column = |column: &CatalogColumn| CdcColumn {
        id: column.id,
        name: column.name.clone(),
        type_id: column.type_id,
        type_modifier: column.type_modifier,
        base_type_id: non_string_type_oid_or_zero(column.base_type_id),
        is_key: table.root_partition().key.contains(&column.name),
        excluded_by: None,
    };

    let topic = capture.topic_prefix.as_ref().map(|it| table_topic(it, &table.namespace, &table.name));
    let mut schema =
        CdcSchema { id: table.id, name: table.name.clone(), topic, columns: published.map(column).collect() };
    mark_excluded_columns(capture, &mut schema, stored, Some(table));
    schema
}

/// A column that a table may have had at the time of a change.
struct Candidate<'a> {
    column_id: u16,
    stored_column: Option<&'a CdcColumn>,
    current_column: Option<&'a CatalogColumn>,
}

impl Candidate<'_> {
    fn has_name(&self, name: &[u8]) -> bool {
        let names = [self.stored_column.map(|it| &it.name), self.current_column.map(|it| &it.name)];
        names.into_iter().flatten().any(|known| known.as_bytes() == name)
    }

    /// Returns whether the column existed both before and after the change.
    fn is_in_old_and_new_schema(&self) -> bool {
        self.stored_column.is_some() && self.current_column.is_some_and(|it| it.is_published(false))
    }

    /// Returns whether this is the `described` column of a change in the transaction `xid`, rather than one of the
    /// `later` candidates.
    fn matches_relation_column(&self, described: &RelationColumn, xid: u32, later: &[Self]) -> bool {
        // The description cannot skip a certain column, so a namesake beyond one is another column.
        let later =
            &later[..later.iter().position(Self::is_in_old_and_new_schema).map_or(later.len(), |at| at + 1)];
        let has_name = self.has_name(&described.name);
        if has_name != later.iter().any(|other| other.has_name(&described.name)) {
            return has_name || self.is_in_old_and_new_schema();
        }

        match self.current_column {
            Some(now) if now.is_dropped => xid_precedes(xid, now.xid),
            Some(now) => has_name || now.generated.is_empty() || self.stored_column.is_some(),
            // The whole table was dropped.
            None => self.stored_column.is_some_and(|stored| stored.type_id == described.type_id),
        }
    }
}

/// Returns the number of each described column. Columns are described in the order of their numbers.
fn resolve_relation_column_ids(
    stored: &CdcTable,
    relation: &Relation,
    now: Option<&CatalogTable>,
    xid: u32,
) -> Vec<u16> {
    let known = &stored.schema.columns;
    // A dropped column that the stored schema lacks is a candidate only if it may have been added since.
    let newest = known.last().filter(|_| stored.is_announced).map_or(0, |column| column.id);
    let in_catalog =
        now.iter().flat_map(|table| &table.columns).filter(|it| !it.is_dropped || it.id > newest);
    let mut ids: Vec<_> = known.iter().map(|it| it.id).chain(in_catalog.map(|it| it.id)).collect();
    ids.sort_unstable();
    ids.dedup();

    let candidate = |id: &u16| Candidate {
        column_id: *id,
        stored_column: known.iter().find(|column| column.id == *id),
        current_column: now.and_then(|table| table.column(*id)),
    };

    let candidates: Vec<_> = ids.iter().map(candidate).collect();
    let mut rest = &candidates[..];
    let mut unused = ids.last().copied().unwrap_or(0);
    let next_id = |(index, described)| {
        while let [first, later @ ..] = rest {
            rest = later;
            // The catalog has every column, so the later candidates must suffice for the rest of the description.
            let is_needed = now.is_some() && later.len() < relation.columns.len() - index;
            if is_needed || first.matches_relation_column(described, xid, later) {
                return first.column_id;
            }
        }
        unused += 1;
        unused
    };
    relation.columns.iter().enumerate().map(next_id).collect()
}

/// Returns the schema of a change in the transaction `xid`. If the catalog shows an alteration that comes after this
/// change, also returns the ID of its transaction: the stream need not describe the table again after it.
pub(super) fn schema_at_transaction(
    stored: &CdcTable,
    relation: &Relation,
    (now, xid): (Option<&CatalogTable>, u32),
    capture: &CdcState,
) -> (CdcSchema, Option<u32>) {
    let ids = resolve_relation_column_ids(stored, relation, now, xid);
    let dropped = ids.iter().filter_map(|id| now?.column(*id)).filter(|column| column.is_dropped);
    let mut alterations: Vec<_> = dropped.map(|column| column.xid).collect();
    let mut key: Vec<_> = stored.schema.columns.iter().filter(|it| it.is_key).map(|it| it.id).collect();
    if let Some(now) = now
        && let Some(created) = now.root_partition().key_xid.filter(|_| !relation.has_key)
    {
        let current = now.columns.iter().filter(|column| now.root_partition().key.contains(&column.name));
        let current: Vec<_> = current.map(|column| column.id).collect();
        if xid_precedes(created, xid) {
            key = current;
        } else if key != current {
            alterations.push(created);
        }
    }

    let has_whole_key = key.iter().all(|id| ids.contains(id));
    let column = |(described, id): (&RelationColumn, &u16)| CdcColumn {
        id: *id,
        name: String::from_utf8_lossy(&described.name).into_owned(),
        type_id: described.type_id,
        type_modifier: described.type_modifier,
        base_type_id: described.base_type_id,
        is_key: if relation.has_key { described.is_key } else { has_whole_key && key.contains(id) },
        excluded_by: None,
    };

    let columns = relation.columns.iter().zip(&ids).map(column).collect();
    let namespace = String::from_utf8_lossy(&relation.namespace);
    let name = relation.qualified_name();
    let topic = capture.topic_prefix.as_ref().map(|it| table_topic(it, &namespace, &name));
    let mut schema = CdcSchema { id: relation.id, name, topic, columns };
    mark_excluded_columns(capture, &mut schema, &stored.schema, now);
    let upcoming = alterations.into_iter().filter(|other| !xid_precedes(*other, xid));
    (schema, upcoming.min_by_key(|other| other.wrapping_sub(xid)))
}

/// Returns whether the transaction `xid` has replaced a column by one with the same name, type and position. The stream
/// then describes the table in the same way before and after, so the `schema` of a change in it is a guess.
pub(super) fn has_recreated_column(
    stored: &CdcSchema,
    schema: &CdcSchema,
    now: &CatalogTable,
    xid: u32,
) -> bool {
    stored.columns.iter().zip(&schema.columns).any(|(old, new)| {
        (&old.name, old.type_id) == (&new.name, new.type_id)
            && stored.columns.iter().all(|it| it.id != new.id)
            && now.column(old.id).is_some_and(|it| it.is_dropped && it.xid == xid)
    })
}

/// Returns a record about a whole table. Its value has the table's OID and name, and `fields`.
pub(super) fn table_event_record(op: &'static str, schema: &CdcSchema, mut fields: Value) -> Record {
    fields["id"] = schema.id.into();
    fields["table"] = schema.name.clone().into();
    with_change_headers(Record::new(fields.to_string()).with_key(schema.name.clone()), op, schema)
}

/// Returns the record that announces `schema`. A column that is not in the announced schema of `stored` also has the
/// value that `ADD COLUMN … DEFAULT` has given to the existing rows, or a mark if the catalog no longer tells.
pub(super) async fn schema_change_record(
    sql: &mut Connection,
    schema: &CdcSchema,
    stored: &CdcTable,
    now: Option<&CatalogTable>,
) -> Result<Record, CliError> {
    let visible: Vec<_> = schema.columns.iter().filter(|column| !is_excluded(column)).collect();
    let list = |field: fn(&CdcColumn) -> i64| visible.iter().map(|column| field(column)).collect::<Vec<_>>();
    let query = format!(
        "SELECT format_type(type_id, modifier), value IS NOT NULL, value \
         FROM unnest(ARRAY{:?}::int[], ARRAY{:?}::oid[], ARRAY{:?}::int[]) \
         WITH ORDINALITY c (id, type_id, modifier, n) \
         LEFT JOIN LATERAL (SELECT (part.attmissingval::text::text[])[1] AS value \
         FROM pg_attribute root JOIN pg_attribute part USING (attname) WHERE root.attrelid = {} AND root.attnum = id \
         AND part.attrelid = ANY (ARRAY{:?}::oid[]) AND part.atthasmissing LIMIT 1) missing ON true ORDER BY n",
        list(|column| column.id.into()),
        list(|column| column.type_id.into()),
        list(|column| column.type_modifier.into()),
        schema.id,
        now.iter().flat_map(|table| &table.parts).map(|part| part.id).collect::<Vec<_>>()
    );

    let mut described = Vec::new();
    for (column, row) in visible.iter().zip(sql.query(&query).await?) {
        let [type_name, has_default, default] = into_column_array(row)?;
        let mut text =
            format!(r#"{{"id":{},"name":{},"type":{}"#, column.id, json!(column.name), json!(type_name));
        let before = stored.schema.columns.iter().find(|old| old.id == column.id);

        // Dropping a column erases its default. So does a rewrite, which gets a gap record if the files are known.
        // After a table is dropped, a new name may also be a new column. A generated column has no common value.
        let is_uncertain = match (before, now) {
            (Some(before), _) => now.is_none() && before.name != column.name,
            (None, None) => true,
            (None, Some(now)) => {
                stored.files.is_empty()
                    || now.column(column.id).is_none_or(|it| it.is_dropped || !it.generated.is_empty())
            }
        };

        if stored.is_announced && before.is_none() && has_default == "t" {
            text += &format!(r#","default":{}"#, json_value(column, &default));
        } else if stored.is_announced && is_uncertain {
            text += r#","uncertain":true"#;
        }
        described.push(text + "}");
    }

    let key: Vec<_> = visible.iter().filter(|column| column.is_key).map(|column| &column.name).collect();
    // The value is assembled as text, because parsing a default would round a long number.
    let name = json!(schema.name);
    let columns = described.join(",");
    let value =
        format!(r#"{{"id":{},"table":{name},"key":{},"columns":[{columns}]}}"#, schema.id, json!(key));
    Ok(with_change_headers(Record::new(value).with_key(schema.name.clone()), "schema", schema))
}
