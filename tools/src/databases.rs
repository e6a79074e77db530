//! `sequor migrate` and `sequor capture`: they start the programs that have the drivers of databases.

use crate::command_line::companion::Companion;

/// The program for migrations.
pub(crate) const MIGRATE: Companion =
    Companion { program: "sequor-migrate", source: "tools/migrate", purpose: "runs migrations" };

/// What `sequor help migrate` adds.
pub(crate) const MIGRATE_HELP: &str = "\
The program sequor-migrate does it: `cargo install --locked --path tools/migrate`.

Examples:
  sequor migrate --help
  sequor migrate up migrations --name shop --database postgres://shop@db/shop
  sequor migrate status --name shop --database sqlite:shop.db";

/// The program for captures.
pub(crate) const CAPTURE: Companion = Companion {
    program: "sequor-capture",
    source: "tools/migrate",
    purpose: "reads the changes of PostgreSQL",
};

/// What `sequor help capture` adds.
pub(crate) const CAPTURE_HELP: &str = "\
The program sequor-capture does it: `cargo install --locked --path tools/migrate`.

Examples:
  sequor capture --help
  sequor capture run orders --database postgres://shop@db/shop --outbox events
  sequor capture list";
