//! The start and the end of a program: logging, the runtime, the final error message and the exit code.

use std::{
    pin::{Pin, pin},
    process::ExitCode,
    sync::OnceLock,
};

use signal_hook::low_level::emulate_default_handler;
use tokio::{runtime, signal::unix::SignalKind};
use tracing_subscriber::filter::LevelFilter;

use crate::{
    descriptors,
    exit::{Exit, Failure, cannot},
    global::Global,
    terminal::{logging, outlet, output, stderr},
};

/// The name of the running program, such as `sequor migrate`.
static NAME: OnceLock<&str> = OnceLock::new();

/// Runs a command of the program of this name. Logs as asked, or from the usual level on; not at all without one. Tells
/// on stderr what went wrong, and gives the code to end with.
pub fn program(
    name: &'static str,
    global: &Global,
    usual: Option<LevelFilter>,
    command: impl FnOnce() -> Result<(), Failure>,
) -> ExitCode {
    stderr::take_panics();
    NAME.get_or_init(|| name);
    let outcome = usual.map_or(Ok(()), |usual| logging::start(global, usual)).and_then(|()| {
        descriptors::raise_limit();
        command()
    });
    logging::tell_the_rest();
    let code = match outcome.and_then(|()| outlet::finish_stdout()) {
        Ok(()) => Exit::Ok.into(),
        Err(failure) => failure.report(name),
    };
    last_words();
    if code == Exit::Interrupted.into() {
        // A shell ends its script at Ctrl-C only if the command has died of it.
        let _still_here = emulate_default_handler(SignalKind::interrupt().as_raw_value());
    }
    code
}

/// Waits for the readers of what is still queued. The exit code is decided.
fn last_words() {
    let _decided = outlet::finish_stdout();
    outlet::finish_stderr();
}

/// Flushes the log and the queued output without waiting long. Call it before the process exits abruptly.
pub fn flush_before_exit() {
    outlet::hurry();
    logging::tell_the_rest();
    last_words();
}

/// Prints a progress message to stderr, prefixed with the name of the program.
pub fn print_progress(text: &str) {
    output::say(NAME.get().unwrap_or(&"sequor"), text);
}

/// Runs a command that talks to brokers, on one thread.
///
/// # Errors
/// What the command says, or if the system gives no event loop.
pub fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    block_on_pinned(pin!(command))
}

/// One runtime for all commands: with the type of each one, it would be compiled more than twenty times.
fn block_on_pinned(command: Pin<&mut dyn Future<Output = Result<(), Failure>>>) -> Result<(), Failure> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(cannot("start the runtime"))?;
    let outcome = runtime.block_on(command);
    // A thread may still wait for a line from a terminal: it need not come.
    runtime.shutdown_background();
    outcome
}
