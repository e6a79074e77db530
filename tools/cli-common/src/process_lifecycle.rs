//! Program startup and shutdown: logging, the runtime, the final error message and the exit code.

use std::{
    io,
    pin::{Pin, pin},
    process::{self, ExitCode},
    sync::OnceLock,
    thread,
};

use signal_hook::low_level::emulate_default_handler;
use tokio::{runtime, signal::unix::SignalKind};
use tracing_subscriber::filter::LevelFilter;

use crate::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    global_flags::GlobalArgs,
    open_file_limit,
    terminal::{buffered_stdout, logging, output_queue, stderr},
};

/// The name of the running program, such as `sequor migrate`.
static NAME: OnceLock<&str> = OnceLock::new();

/// Runs a command of the program `name`, prints any error on stderr, and returns the exit code. Logs at the level that
/// `global` selects, or else at `default_level`. If `default_level` is `None`, logging is off.
pub fn run_program(
    name: &'static str,
    global: &GlobalArgs,
    default_level: Option<LevelFilter>,
    command: impl FnOnce() -> Result<(), CliError>,
) -> ExitCode {
    stderr::install_panic_hook();
    NAME.get_or_init(|| name);
    let outcome =
        default_level.map_or(Ok(()), |default_level| logging::init(global, default_level)).and_then(|()| {
            open_file_limit::raise_open_file_limit();
            command()
        });
    logging::flush_repeat_counts();

    let code = match outcome.and_then(|()| output_queue::flush_stdout_blocking()) {
        Ok(()) => CliExitCode::Ok.into(),
        Err(failure) => failure.print_to_stderr(name),
    };
    flush_output();
    if code == CliExitCode::Interrupted.into() {
        // A shell aborts its script on Ctrl-C only if the command was terminated by the signal.
        let _signal_result = emulate_default_handler(SignalKind::interrupt().as_raw_value());
    }
    code
}

/// Waits until the queued output is written. A failure at this point no longer changes the exit code.
fn flush_output() {
    let _ignored = output_queue::flush_stdout_blocking();
    output_queue::flush_stderr_blocking();
}

/// Flushes the log and the queued output without waiting long. Call it before the process exits abruptly.
pub fn flush_before_exit() {
    output_queue::shorten_drain_timeout();
    logging::flush_repeat_counts();
    flush_output();
}

/// Starts a thread that exits the process, without a graceful shutdown, when stdin is closed.
pub fn exit_when_stdin_closes() {
    thread::spawn(|| {
        let _eof = io::copy(&mut io::stdin(), &mut io::sink());
        flush_before_exit();
        process::exit(CliExitCode::Error as i32);
    });
}

/// Prints a progress message to stderr, prefixed with the name of the program.
pub fn print_progress(text: &str) {
    buffered_stdout::print_notice(NAME.get().unwrap_or(&"sequor"), text);
}

/// Runs an async command on a single-threaded runtime.
///
/// # Errors
/// Returns the command's failure, or a failure if the runtime cannot be created.
pub fn block_on(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    block_on_pinned(pin!(command))
}

/// The non-generic part of `block_on`, so that the runtime is not compiled once for each of more than twenty commands.
fn block_on_pinned(command: Pin<&mut dyn Future<Output = Result<(), CliError>>>) -> Result<(), CliError> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(wrap_action_error("start the runtime"))?;
    let outcome = runtime.block_on(command);
    // Do not wait for a thread that is still blocked reading a line from the terminal.
    runtime.shutdown_background();
    outcome
}
