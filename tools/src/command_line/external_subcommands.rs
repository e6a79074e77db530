//! External subcommands: separate binaries for features that most users do not need. `sequor migrate` contains the
//! database drivers, and `sequor gateway` contains the HTTP server.

use std::{env, ffi::OsString, os::unix::process::CommandExt as _, path::PathBuf, process::Command};

use sequor_cli_common::{
    context_file,
    exit_codes::{CliError, ErrorContext as _},
    global_flags::GlobalArgs,
    terminal::logging,
};

/// A separate binary that a `sequor` subcommand executes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExternalSubcommand {
    /// File name of the binary.
    pub(crate) program: &'static str,
    /// Source directory of its crate, for the installation hint.
    pub(crate) source_dir: &'static str,
    /// Describes what the program does, for the error message if it cannot be started.
    pub(crate) purpose: &'static str,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ExternalSubcommandArgs {
    /// Arguments for the program. Pass `--help` to list them.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<OsString>,
}

impl ExternalSubcommand {
    /// Returns the program's path if it is installed in the same directory as this binary.
    pub(crate) fn path_beside_current_exe(&self) -> Option<PathBuf> {
        env::current_exe().ok().map(|own| own.with_file_name(self.program)).filter(|path| path.exists())
    }

    /// Returns the advice for a user who does not have the program.
    pub(crate) fn install_hint(&self) -> String {
        format!(
            "install it in the same directory as sequor with `cargo install --locked --path {}`",
            self.source_dir
        )
    }

    /// Replaces this process with the external subcommand (`exec`).
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub(crate) fn run(
        &self,
        ExternalSubcommandArgs { args }: &ExternalSubcommandArgs,
        global: &GlobalArgs,
    ) -> Result<(), CliError> {
        let Self { program, purpose, .. } = self;
        let mut command =
            Command::new(self.path_beside_current_exe().unwrap_or_else(|| PathBuf::from(program)));
        command.args(args);

        // Forward the global flags that were given before the subcommand.
        if let Some(context) =
            context_file::find_context_file(global).ok().and_then(|found| std::path::absolute(found).ok())
        {
            command.env("SEQUOR_CONTEXT", context);
        }

        if global.request_timeout.is_explicit() {
            command.env(
                "SEQUOR_REQUEST_TIMEOUT",
                humantime::format_duration(global.request_timeout.get()?).to_string(),
            );
        }

        command.envs(logging::subcommand_env_vars(global)?);
        Err(command.exec())
            .context(|| format!("cannot start {program}, which {purpose}: {}", self.install_hint()))
    }
}
