//! `sequor serve`: runs one broker until a signal stops it.
//!
//! On SIGTERM or Ctrl-C, the broker shuts down gracefully: it transfers its leadership, completes the requests that it
//! can, fsyncs, and exits with code 0.

use std::{env, path::PathBuf};

use sequor_broker::{
    config::{Config, KEYS, PartialConfig, env_var_name},
    io,
    setup::{bootstrap_data, check_cluster_complete},
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    flag_or_env::env_unless_empty,
    process_lifecycle::exit_when_stdin_closes,
    terminal::{output_queue, sanitize::sanitize_path},
};
use sequor_wal::disk::mmap::OpenDirError;

use crate::broker_errors::to_failure;

/// Run one broker.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor serve --config demo/broker-1.toml
  sequor serve --config demo/broker-1.toml --set election_ms=300 --set heartbeat_ms=60
  SEQUOR_LOG=debug SEQUOR_LISTEN=10.0.0.1:7400 sequor serve --config demo/broker-1.toml")]
pub struct ServeArgs {
    /// The broker's configuration file, which `certs init` writes.
    #[arg(long, env = env_unless_empty("SEQUOR_CONFIG"), value_name = "FILE")]
    config: PathBuf,

    /// Data directory that `certs init` created for this broker. A broker without data starts from a copy of it.
    /// Otherwise this option is ignored.
    #[arg(long, env = env_unless_empty("SEQUOR_BOOTSTRAP_DIR"), value_name = "DIR")]
    bootstrap_dir: Option<PathBuf>,

    /// Set a configuration key. It overrides the file and the environment. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_config_override)]
    set: Vec<(String, String)>,

    /// Exit immediately, as if killed, when stdin closes, which means that the parent process is gone.
    #[arg(long, hide = true)]
    die_with_stdin: bool,
}

/// Runs one broker until a signal stops it.
///
/// # Errors
/// Fails if the configuration is invalid, or if the broker cannot start or stops with an error.
pub fn run(args: ServeArgs) -> Result<(), CliError> {
    let mut flags = PartialConfig::default();
    let mut overridden = Vec::new();
    for (key, value) in args.set {
        flags
            .set(&key, &value)
            .map_err(|reason| CliExitCode::Usage.with_message(format!("--set {key}: the value {reason}")))?;
        overridden.push(env_var_name(&key));
    }

    // If a flag sets a key, its environment variable is ignored, even if it is invalid.
    let environment =
        env::vars_os().filter(|(name, _)| !overridden.iter().any(|variable| *name == **variable));
    let config = Config::load(&args.config, environment, flags)
        .map_err(|error| CliExitCode::Usage.with_message("cannot start the broker").caused_by(&error))?;

    if let Some(first) = &args.bootstrap_dir
        && bootstrap_data(first, &config.data).map_err(to_failure)?
    {
        tracing::info!("bootstrapping from a copy of {}", sanitize_path(first));
    }

    check_cluster_complete(&config.data).map_err(to_failure)?;
    if args.die_with_stdin {
        exit_when_stdin_closes();
    }
    let served = io::run(&config);

    // Do not wait long for a slow reader of the log output. The broker has installed its own handlers for the stop
    // signals, so SIGTERM or Ctrl-C could not interrupt that wait.
    output_queue::shorten_drain_timeout();

    served.map_err(|error| {
        let exit = match error {
            // Another process holds the lock of the directory. The broker itself has not failed.
            io::ServeError::Directory(OpenDirError::InUse { .. }) => CliExitCode::Precondition,
            _ => CliExitCode::Error,
        };
        exit.with_message(format!("the broker configured in {} failed", args.config.display()))
            .caused_by(&error)
    })
}

/// Parses a `KEY=VALUE` argument of `--set`.
///
/// # Errors
/// Returns a message for the user if `text` has no `=`, or if the key is not a configuration key.
pub fn parse_config_override(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    if KEYS.contains(&key) {
        return Ok((key.to_owned(), value.to_owned()));
    }
    Err(format!("there is no key `{key}`; the keys are {}", KEYS.join(", ")))
}
