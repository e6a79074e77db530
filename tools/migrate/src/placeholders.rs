//! Flyway's placeholders: `${name}` in a script that is named as in Flyway.
//!
//! The cluster stores a script with its placeholders, and the runner substitutes them. So each environment can have its
//! own values.

use std::{borrow::Cow, env};

use sequor_migrate_state::MigrationScript;

use crate::{
    migration_files::{ScriptDirectives, is_flyway_name},
    sql_splitter::{Dialect, ScriptPart, SqlError, line_number_at, split_script},
};

/// The values of the placeholders.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct Placeholders {
    /// The value of ${NAME} in scripts that are named as in Flyway. Default: the variable FLYWAY_PLACEHOLDERS_NAME.
    #[expect(clippy::doc_markdown, reason = "this is a help text")]
    #[arg(long = "placeholder", value_name = "NAME=VALUE", value_parser = parse_assignment)]
    values: Vec<(String, String)>,
}

fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Placeholders {
    /// Substitutes the placeholders in `sql`, the up or down script of `script_name`, and splits it into parts.
    ///
    /// # Errors
    /// Returns [`SqlError`] if a placeholder has no value, or if the script cannot be run as written.
    pub(crate) fn substitute_and_split(
        &self,
        script_name: &str,
        sql: &str,
        dialect: Dialect,
    ) -> Result<Vec<ScriptPart>, SqlError> {
        split_script(
            &self.substitute(script_name, sql)?,
            ScriptDirectives::parse(sql).no_transaction,
            dialect,
        )
    }

    /// Returns the digest that a database records for `script`. That of a repeatable script covers the values, so that
    /// the script runs again when one changes.
    pub(crate) fn digest(&self, script: &MigrationScript) -> String {
        if script.is_repeatable()
            && let Ok(Cow::Owned(up)) = self.substitute(&script.name, &script.up)
        {
            return MigrationScript { name: String::new(), up, down: None }.digest();
        }
        script.digest()
    }

    /// Substitutes textually, also in strings and comments. A value is not scanned for further placeholders.
    pub(crate) fn substitute<'a>(&self, script_name: &str, sql: &'a str) -> Result<Cow<'a, str>, SqlError> {
        if !is_flyway_name(script_name) || ScriptDirectives::parse(sql).no_placeholders {
            return Ok(sql.into());
        }

        let mut substituted = String::new();
        let mut rest = sql;
        while let Some((before, placeholder)) = rest.split_once("${")
            && let Some((name, after)) = placeholder.split_once('}')
        {
            let value = self.value(name).ok_or_else(|| SqlError::MissingPlaceholder {
                line: line_number_at(sql, sql.len() - placeholder.len()),
                name: name.lines().next().unwrap_or_default().to_owned(),
            })?;
            substituted.extend([before, &value]);
            rest = after;
        }
        Ok((substituted + rest).into())
    }

    /// Returns the value of a placeholder. Names are case-insensitive.
    fn value(&self, name: &str) -> Option<String> {
        match self.values.iter().rfind(|(known, _)| known.eq_ignore_ascii_case(name)) {
            Some((_, value)) => Some(value.clone()),
            None => env::var(format!("FLYWAY_PLACEHOLDERS_{}", name.to_uppercase())).ok(),
        }
    }
}
