//! Command-line options that several subcommands share.

use std::{convert::Infallible, ffi::OsStr, time::Duration};

use clap::{builder::TypedValueParser, error::ErrorKind};
use sequor_cli_common::{flag_or_env::env_unless_empty, global_flags::parse_session_ttl};

use crate::{
    database::{DatabaseAddress, DatabaseError},
    migration_files,
    placeholders::Placeholders,
};

/// Selects the migration set.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MigrationSetArgs {
    /// The name of the migration set. Use one name per application.
    #[arg(long, env = env_unless_empty("SEQUOR_MIGRATIONS"), value_name = "NAME", value_parser = parse_trimmed_name)]
    pub(crate) name: String,
}

/// Selects the databases.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DatabaseArgs {
    /// The database: postgres://USER:PASSWORD@HOST/NAME, mysql://USER:PASSWORD@HOST/NAME or sqlite:FILE. If given
    /// several times, each script is applied to all databases before the next script starts.
    #[arg(
        long,
        env = env_unless_empty("DATABASE_URL"),
        value_name = "URL",
        required = true,
        value_parser = AddressParser,
        hide_env_values = true
    )]
    database: Vec<DatabaseAddresses>,
    #[command(flatten)]
    pub(crate) placeholders: Placeholders,
}

impl DatabaseArgs {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &DatabaseAddress> {
        self.database.iter().flat_map(|addresses| &addresses.0)
    }
}

/// Options that select the databases to migrate, and control the takeover from a previous runner.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TargetArgs {
    #[command(flatten)]
    pub(crate) databases: DatabaseArgs,

    /// How long other runners wait if this machine or its connection dies: 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_session_ttl)]
    pub(crate) ttl: Duration,

    /// Take over a database that another cluster has migrated, because that cluster is gone or the database is a copy.
    #[arg(long)]
    pub(crate) from_another_cluster: bool,
}

/// Parses a name and trims whitespace, because a name that comes from a file may end with a newline.
fn parse_trimmed_name(text: &str) -> Result<String, Infallible> {
    Ok(text.trim_ascii().to_owned())
}

/// Parses and normalizes a script name.
pub(crate) fn parse_script_name(text: &str) -> Result<String, Infallible> {
    Ok(migration_files::normalize_name(text))
}

/// The whitespace-separated addresses in one `--database` value or in `DATABASE_URL`.
#[derive(Clone, Debug)]
pub(crate) struct DatabaseAddresses(pub(crate) Vec<DatabaseAddress>);

/// Parses database addresses. Unlike clap's default errors, its errors do not echo the value, which may contain a
/// password.
#[derive(Clone, Debug)]
pub(crate) struct AddressParser;

impl TypedValueParser for AddressParser {
    type Value = DatabaseAddresses;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<DatabaseAddresses, clap::Error> {
        let invalid =
            |reason: String| clap::Error::raw(ErrorKind::ValueValidation, reason + "\n").with_cmd(command);
        let text =
            value.to_str().ok_or_else(|| invalid("the database address is not valid UTF-8".to_owned()))?;
        if text.trim().is_empty() {
            return Err(invalid("the database address is empty".to_owned()));
        }
        let all: Result<_, DatabaseError> = text.split_whitespace().map(str::parse).collect();
        all.map(DatabaseAddresses).map_err(|error| invalid(error.to_string()))
    }
}

/// The options for a script that was interrupted.
#[derive(Debug, clap::Args)]
pub(crate) struct ResumeArgs {
    /// Resume this interrupted script without the session state that its routines, triggers or blocks have created.
    #[arg(long, value_name = "SCRIPT", value_parser = parse_script_name)]
    pub(crate) resume_in_new_session: Option<String>,
}
