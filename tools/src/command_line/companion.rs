//! Programs beside this one, for what most users do not need: `sequor migrate` has drivers of databases, and `sequor
//! gateway` speaks HTTP.

use std::{env, ffi::OsString, os::unix::process::CommandExt as _, path::PathBuf, process::Command};

use sequor_cli_common::{global::Global, context, exit::{Context as _, Failure}, terminal::logging};

/// A program beside this one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Companion {
    /// Its file.
    pub(crate) program: &'static str,
    /// The folder that it is built from.
    pub(crate) source: &'static str,
    /// What it does.
    pub(crate) purpose: &'static str,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CompanionArgs {
    /// What the program is told. Its own `--help` explains it.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<OsString>,
}

impl Companion {
    /// Where it is, if it is installed beside this program.
    pub(crate) fn beside(&self) -> Option<PathBuf> {
        env::current_exe().ok().map(|own| own.with_file_name(self.program)).filter(|path| path.exists())
    }

    /// Becomes that program.
    ///
    /// # Errors
    /// If it cannot be started.
    pub(crate) fn run(&self, CompanionArgs { args }: &CompanionArgs, global: &Global) -> Result<(), Failure> {
        let Self { program, source, purpose } = self;
        let mut command = Command::new(self.beside().unwrap_or_else(|| PathBuf::from(program)));
        command.args(args);
        // What was said before the name of the command.
        if let Some(context) = context::find(global).ok().and_then(|found| std::path::absolute(found).ok()) {
            command.env("SEQUOR_CONTEXT", context);
        }
        if global.deadline.is_given() {
            command.env("SEQUOR_DEADLINE", humantime::format_duration(global.deadline.get()?).to_string());
        }
        command.envs(logging::variables(global)?);
        Err(command.exec()).context(|| {
            format!(
                "cannot start {program}, which {purpose}: install it beside this program, with `cargo install --locked \
                 --path {source}`"
            )
        })
    }
}
