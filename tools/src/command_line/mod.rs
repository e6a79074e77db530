//! Command line parsing: commands, global flags, man pages, shell completions and external subcommands.

pub mod cli;
pub(crate) mod completions;
pub(crate) mod external_subcommands;
pub(crate) mod fence_scope_arg;
pub(crate) mod man_pages;
pub(crate) mod time_arg;
