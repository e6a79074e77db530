//! `sequor migrate` and `sequor capture`, which run the external programs that contain the database drivers.

use crate::command_line::external_subcommands::ExternalSubcommand;

/// The external subcommand that runs schema migrations.
pub(crate) const MIGRATE: ExternalSubcommand =
    ExternalSubcommand { program: "sequor-migrate", source_dir: "tools/migrate", purpose: "runs migrations" };

/// The text that `sequor help migrate` prints after the flags.
pub(crate) const MIGRATE_HELP: &str = "\
This command runs the program sequor-migrate. Install it with `cargo install --locked --path tools/migrate`.

Examples:
  sequor migrate --help
  sequor migrate up migrations --name shop --database postgres://shop@db/shop
  sequor migrate status --name shop --database sqlite:shop.db";

/// The external subcommand for change data capture (CDC).
pub(crate) const CAPTURE: ExternalSubcommand = ExternalSubcommand {
    program: "sequor-capture",
    source_dir: "tools/capture",
    purpose: "captures the changes of a PostgreSQL database",
};

/// The text that `sequor help capture` prints after the flags.
pub(crate) const CAPTURE_HELP: &str = "\
This command runs the program sequor-capture. Install it with `cargo install --locked --path tools/capture`.

Examples:
  sequor capture --help
  sequor capture run orders --database postgres://shop@db/shop --outbox events
  sequor capture list";
