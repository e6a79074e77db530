//! The command line itself: its commands and flags, its manual, and the programs beside this one.

pub mod cli;
pub(crate) mod companion;
pub(crate) mod completions;
pub(crate) mod man;
pub(crate) mod moment;
pub(crate) mod scope;
