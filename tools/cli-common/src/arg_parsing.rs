//! Parses the command line, and prints help and usage errors.

use std::{
    convert::identity,
    env,
    io::{self, Write as _},
    process::ExitCode,
};

use clap::{Parser, error::ErrorKind};

use crate::{
    exit_codes::CliExitCode,
    terminal::{output_queue, stderr},
};

/// Parses the command line and the environment.
///
/// # Errors
/// Returns the exit code after it has printed the help, the version or a usage error.
pub fn parse_args<C: Parser>() -> Result<C, ExitCode> {
    parse_args_with_hooks(identity, |error| render_usage_error(error))
}

/// Like [`parse_args`], with two hooks: `help` customizes the command before its help is printed, and `usage` renders a
/// usage error.
///
/// # Errors
/// Returns the exit code after it has printed the help, the version or a usage error.
pub fn parse_args_with_hooks<C: Parser>(
    help: fn(clap::Command) -> clap::Command,
    usage: fn(&mut clap::Error) -> String,
) -> Result<C, ExitCode> {
    let parse = |mut command: clap::Command| {
        let mut matches = command.try_get_matches_from_mut(env::args_os())?;
        C::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    };
    let parsed = match parse(C::command()) {
        // Customizing the help takes a tenth of a short command's run time, so do it only when the help is shown.
        Err(error) if is_help(&error) => parse(help(C::command())),
        parsed => parsed,
    };
    parsed.map_err(|error| print_help_or_error(error, usage))
}

/// Renders a usage error, in colour if stderr is a terminal.
#[must_use]
pub fn render_usage_error(error: &clap::Error) -> String {
    let has_colours =
        stderr::is_ansi_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if has_colours { error.render().ansi().to_string() } else { error.render().to_string() }
}

fn is_help(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
}

/// Prints the help or the version to stdout, or a usage error to stderr. Returns the exit code.
fn print_help_or_error(mut error: clap::Error, usage: fn(&mut clap::Error) -> String) -> ExitCode {
    let code = if error.use_stderr() {
        stderr::write(usage(&mut error));
        CliExitCode::Usage.into()
    } else {
        match error.print().and_then(|()| io::stdout().flush()) {
            Ok(()) => CliExitCode::Ok.into(),
            Err(error) => output_queue::stdout_write_error(error).print_to_stderr("sequor"),
        }
    };
    output_queue::flush_stderr_blocking();
    code
}
