//! `sequor migrate`: applies each schema migration exactly once.
//!
//! | module | contents |
//! |---|---|
//! | `migration_files/` | reads a directory of migrations, in the formats of other tools |
//! | `placeholders.rs`, `preflight.rs` | substitutes `${name}`; checks scripts and databases before anything runs |
//! | `sql_splitter/` | splits a script into statements, and finds those that cannot run in a transaction |
//! | `database/` | database connections, which take SQL and return rows as text |
//! | `target_database/` | the database being migrated, and its history table |
//! | `reconcile_with_database.rs` | reconciles the cluster's record of a database with its history table |
//! | `lock_wait.rs` | waits for the migration lock, and reports long waits |
//! | `options.rs` | the flags that the commands share |
//! | `new_script.rs`, `publish_scripts.rs`, `up.rs`, `down.rs`, `adopt/`, `resolve.rs`, `status.rs` | the commands |
//!
//! The cluster stores the scripts, their order (`sequor_migrate_state::Migrator`) and the lock. A connection pooler
//! therefore cannot break the lock, and a runner that crashes leaves nothing to clean up. The database records each
//! applied script, in the transaction that applies it.

mod adopt;
mod database;
mod down;
mod lock_wait;
mod migration_files;
mod new_script;
mod options;
mod placeholders;
mod preflight;
mod publish_scripts;
mod reconcile_with_database;
mod resolve;
mod sql_splitter;
mod status;
mod target_database;
mod up;

use clap::Subcommand;
use sequor_cli_common::{
    connection::with_client, exit_codes::CliError, global_flags::GlobalArgs, process_lifecycle::block_on,
};

const EXAMPLES: &str = "\
Publish the scripts when they are merged, and apply them when you deploy, from any number of machines at once. \
One runner works while the others wait. Even if runners are killed, each script is applied exactly once to each \
database.

Examples:
  sequor migrate new migrations create_orders
  sequor migrate up migrations --name shop --database postgres://shop@db/shop
  sequor migrate up migrations --name shop --database sqlite:shop.db
  sequor migrate status --name shop --database sqlite:shop.db
  sequor migrate adopt migrations --name shop --database postgres://shop@db/shop    golang-migrate, sqlx, goose, Flyway, dbmate
  sequor migrate why 0007_add_index --name shop";

/// Run schema migrations: each script once per database.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct MigrateArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the files of the next migration.
    New(new_script::NewArgs),
    /// Publish the scripts of a directory after the existing ones. This sets their order for all databases.
    Publish(publish_scripts::PublishArgs),
    /// Apply the pending scripts.
    Up(up::UpArgs),
    /// Revert the newest script, or several.
    Down(down::DownArgs),
    /// Delete sequor's records of a database that no longer exists.
    Unregister(down::DeleteArgs),
    /// Show which scripts are applied to each database, and the current runner.
    Status(status::StatusArgs),
    /// Import the history of another migration tool, so that its applied scripts do not run again.
    Adopt(adopt::AdoptArgs),
    /// Record the outcome of an interrupted statement that cannot be checked automatically.
    Resolve(resolve::ResolveArgs),
    /// Print the history of a script.
    Why(status::WhyArgs),
}

impl MigrateArgs {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// Returns the message and the exit code of a subcommand that has failed.
    pub fn run(self, global: &GlobalArgs) -> Result<(), CliError> {
        block_on(run(self.command, global))
    }
}

async fn run(command: Command, global: &GlobalArgs) -> Result<(), CliError> {
    match command {
        Command::New(args) => new_script::run(&args),
        Command::Publish(args) => publish_scripts::run(args, global).await,
        Command::Up(args) => up::run(args, global).await,
        Command::Down(args) => with_client(global, async |client| down::revert(args, client).await).await,
        Command::Unregister(args) => {
            with_client(global, async |client| down::unregister_databases(args, client).await).await
        }
        Command::Status(args) => status::run(args, global).await,
        Command::Adopt(args) => adopt::run(args, global).await,
        Command::Resolve(args) => {
            with_client(global, async |client| resolve::resolve_in_doubt_statement(args, client).await).await
        }
        Command::Why(args) => status::run_why_command(args, global).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::database::DatabaseAddress;

    #[derive(Parser)]
    struct Cli {
        #[command(subcommand)]
        command: Command,
    }

    #[test]
    fn trailing_newline_is_stripped_from_addresses_and_names() {
        let read = |address: &str| {
            let cli = Cli::try_parse_from(["migrate", "status", "--name", "shop\r\n", "--database", address])
                .ok()?;
            let Command::Status(status::StatusArgs { set: which, databases, .. }) = cli.command else {
                return None;
            };
            assert_eq!(which.name, "shop");
            Some(databases.addresses().map(DatabaseAddress::display_name).collect::<Vec<_>>())
        };
        for address in ["sqlite:/a.db\n", "sqlite:/a.db\r\n", " sqlite:/a.db \t\n", "sqlite:/a.db\u{a0}"] {
            assert_eq!(read(address).unwrap(), ["/a.db"], "{address:?}");
        }
        assert_eq!(read("postgres://db/a\nmysql://db/b\n").unwrap(), ["db/a", "db/b"]);
        assert_eq!(read("\n"), None);
    }
}
