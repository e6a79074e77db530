//! Command line parsing: commands, global flags, man pages, shell completions and optional commands.

pub mod cli;
pub(crate) mod completions;
pub(crate) mod fence_scope_arg;
pub(crate) mod man_pages;
pub(crate) mod optional_commands;
pub(crate) mod time_arg;
