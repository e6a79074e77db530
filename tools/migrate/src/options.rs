//! The options that several commands have.

use std::{convert::Infallible, ffi::OsStr, time::Duration};

use clap::{builder::TypedValueParser, error::ErrorKind};
use sequor_cli_common::{global::lifetime, setting::unless_empty};

use crate::{
    database::{Address, DatabaseError},
    scripts,
};

/// Which migrations.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Which {
    /// What these migrations are called: one name for each program that has some.
    #[arg(long, env = unless_empty("SEQUOR_MIGRATIONS"), value_name = "NAME", value_parser = trimmed)]
    pub(crate) name: String,
}

/// Where they are done.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Databases {
    /// The database: postgres://USER:PASSWORD@HOST/NAME, mysql://USER:PASSWORD@HOST/NAME or sqlite:FILE. It can be
    /// given several times; then no database gets a script before all have the one before it.
    #[arg(
        long,
        env = unless_empty("DATABASE_URL"),
        value_name = "URL",
        required = true,
        value_parser = AddressParser,
        hide_env_values = true
    )]
    database: Vec<Addresses>,
}

impl Databases {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.database.iter().flat_map(|addresses| &addresses.0)
    }
}

/// Where they are run, and how.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Where {
    #[command(flatten)]
    pub(crate) on: Databases,

    /// How long others wait when this machine or its connection dies: from 500ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lifetime)]
    pub(crate) ttl: Duration,

    /// Take over a database that another cluster has migrated: because that is gone, or because the database is a
    /// copy.
    #[arg(long)]
    pub(crate) from_another_cluster: bool,
}

/// Reads a name that may come from a file, with the end of its line.
fn trimmed(text: &str) -> Result<String, Infallible> {
    Ok(text.trim_ascii().to_owned())
}

/// Reads the name of a script.
pub(crate) fn script_name(text: &str) -> Result<String, Infallible> {
    Ok(scripts::name(text))
}

/// What one `--database` names, or the variable. White space divides addresses, and is no part of one.
#[derive(Clone, Debug)]
pub(crate) struct Addresses(pub(crate) Vec<Address>);

/// Reads addresses. The usual error would repeat them, with the password that may be in them.
#[derive(Clone, Debug)]
pub(crate) struct AddressParser;

impl TypedValueParser for AddressParser {
    type Value = Addresses;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Addresses, clap::Error> {
        let wrong = |why: String| clap::Error::raw(ErrorKind::ValueValidation, why + "\n").with_cmd(command);
        let text =
            value.to_str().ok_or_else(|| wrong("the address of the database is no UTF-8".to_owned()))?;
        if text.trim().is_empty() {
            return Err(wrong("the address of the database is empty".to_owned()));
        }
        let all: Result<_, DatabaseError> = text.split_whitespace().map(str::parse).collect();
        all.map(Addresses).map_err(|error| wrong(error.to_string()))
    }
}
