//! Decides which columns `--exclude-column` keeps out of the log.
//!
//! An exclusion follows its column through renames of the column and of its table. The capture also stores each new
//! name as an *alias* of the argument, so that the exclusion still applies if the column or the table is dropped and
//! created again under that name.

use sequor_capture_state::{CdcSchema, CdcState, ExclusionAlias};

use super::catalog::CatalogTable;

/// The maximum number of aliases that a capture stores. The least recently used alias is dropped first.
const ALIASES_MAX: usize = 64;

/// Returns whether a pattern matches a column of the table with the qualified name `table`.
pub(super) fn matches_column(pattern: &str, table: &str, column: &str) -> bool {
    format!(".{table}.{column}").ends_with(&format!(".{pattern}"))
}

/// Returns the patterns of an `--exclude-column` argument: the argument itself, and its aliases.
pub(super) fn patterns_with_aliases<'a>(
    capture: &'a CdcState,
    argument: &'a str,
) -> impl Iterator<Item = &'a str> {
    let aliases = capture.exclusion_aliases.iter().filter(move |alias| alias.argument == argument);
    aliases.map(|alias| &*alias.pattern).chain([argument])
}

/// Marks the excluded columns of `schema`. A column is also excluded if it is in the `stored` schema, or if a pattern
/// matches the name that it has there or `now`.
pub(super) fn mark_excluded_columns(
    capture: &CdcState,
    schema: &mut CdcSchema,
    stored: &CdcSchema,
    now: Option<&CatalogTable>,
) {
    let table_names = [Some(&schema.name), Some(&stored.name), now.map(|table| &table.name)];
    for column in &mut schema.columns {
        let before = stored.columns.iter().find(|it| it.id == column.id);
        let name_now = now.and_then(|table| table.column(column.id)).map(|it| &it.name);
        let names = [Some(&column.name), before.map(|it| &it.name), name_now];
        let matches = |pattern: &str| {
            let mut tables = table_names.iter().flatten();
            tables.any(|table| names.iter().flatten().any(|name| matches_column(pattern, table, name)))
        };
        let excludes = |argument: &&String| {
            before.is_some_and(|it| it.excluded_by.as_ref() == Some(*argument))
                || patterns_with_aliases(capture, argument).any(matches)
        };
        column.excluded_by = capture.excluded_columns.iter().find(excludes).cloned();
    }
}

/// Stores the aliases that arise when a table's schema becomes `schema`. `earlier_name` is the table's stored name.
pub(super) fn store_exclusion_aliases(
    capture: &mut CdcState,
    earlier_name: Option<&str>,
    schema: &CdcSchema,
) {
    let mut names: Vec<_> =
        schema.columns.iter().filter_map(|it| Some((it.excluded_by.clone()?, it.name.clone()))).collect();
    // The exclusion of a column that does not exist at the moment also moves with its table.
    if let Some(earlier) = earlier_name.filter(|earlier| *earlier != schema.name) {
        for argument in &capture.excluded_columns {
            let columns = patterns_with_aliases(capture, argument).filter_map(|pattern| {
                let (_, column) = pattern.rsplit_once('.')?;
                matches_column(pattern, earlier, column).then(|| (argument.clone(), column.to_owned()))
            });
            names.extend(columns);
        }
    }

    let aliases = &mut capture.exclusion_aliases;
    for (argument, column) in names {
        if !matches_column(&argument, &schema.name, &column) {
            let alias = ExclusionAlias { argument, pattern: format!("{}.{column}", schema.name) };
            aliases.retain(|other| *other != alias);
            aliases.push(alias);
        }
    }
    aliases.drain(..aliases.len().saturating_sub(ALIASES_MAX));
}
