//! `sequor serve`: runs one broker until a signal stops it.
//!
//! On SIGTERM or Ctrl-C, the broker hands its leadership over, answers the requests that it can, syncs, and ends with
//! code 0.

use std::{env, path::PathBuf, thread};

use sequor_broker::{
    config::{Config, KEYS, Layer, variable},
    io,
    setup::{begin_data, check_finished},
};
use sequor_wal::disk::mmap::OpenDirError;

use crate::broker_errors::to_failure;
use sequor_cli_common::{setting::unless_empty, exit::{Exit, Failure}, terminal::{outlet, visible::visible_path}};

/// Run one broker.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor serve --config demo/broker-1.toml
  sequor serve --config demo/broker-1.toml --set election_ms=300 --set heartbeat_ms=60
  SEQUOR_LOG=debug SEQUOR_LISTEN=10.0.0.1:7400 sequor serve --config demo/broker-1.toml")]
pub struct ServeArgs {
    /// The broker's configuration file, which `certs init` writes.
    #[arg(long, env = unless_empty("SEQUOR_CONFIG"), value_name = "FILE")]
    config: PathBuf,

    /// Data directory that `certs init` made for this broker. If the broker has no data, it begins with a copy of this
    /// directory. If it has data, this option is ignored.
    #[arg(long, env = unless_empty("SEQUOR_FIRST_DATA"), value_name = "DIR")]
    first_data: Option<PathBuf>,

    /// Set a configuration key. It overrides the file and the environment. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = assignment)]
    set: Vec<(String, String)>,

    /// End at once, as if killed, when standard input closes: the process that started this broker is gone.
    #[arg(long, hide = true)]
    die_with_stdin: bool,
}

/// Runs one broker until a signal stops it.
///
/// # Errors
/// If the configuration is wrong, or if the broker could not start or go on.
pub fn run(args: ServeArgs) -> Result<(), Failure> {
    let (mut flags, mut overruled) = (Layer::default(), Vec::new());
    for (key, value) in args.set {
        flags
            .set(&key, &value)
            .map_err(|reason| Exit::Usage.because(format!("--set {key}: the value {reason}")))?;
        overruled.push(variable(&key));
    }
    // If a flag sets a key, its environment variable is ignored, even if it is wrong.
    let environment =
        env::vars_os().filter(|(name, _)| !overruled.iter().any(|variable| *name == **variable));
    let config = Config::load(&args.config, environment, flags)
        .map_err(|error| Exit::Usage.because("cannot start the broker").caused_by(&error))?;
    if let Some(first) = &args.first_data
        && begin_data(first, &config.data).map_err(to_failure)?
    {
        tracing::info!("begins with a copy of {}", visible_path(first));
    }
    check_finished(&config.data).map_err(to_failure)?;
    if args.die_with_stdin {
        thread::spawn(die_with_stdin);
    }
    let served = io::run(&config);
    // The broker has taken the signals, and is told to stop by them.
    outlet::hurry();
    served.map_err(|error| {
        let exit = match error {
            // Another process holds the lock of the directory. The broker itself has not failed.
            io::ServeError::Directory(OpenDirError::InUse { .. }) => Exit::Precondition,
            _ => Exit::Error,
        };
        exit.because(format!("the broker of {} does not run", args.config.display())).caused_by(&error)
    })
}

/// Reads `KEY=VALUE`.
///
/// # Errors
/// If it is not of this form.
pub fn assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE")?;
    if KEYS.contains(&key) {
        return Ok((key.to_owned(), value.to_owned()));
    }
    Err(format!("there is no key `{key}`; the keys are {}", KEYS.join(", ")))
}

/// Ends the process when the other end of stdin is closed. A broker must survive a kill at any moment, so it gets no
/// warning.
fn die_with_stdin() {
    let _over = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    io::process::signals::exit(Exit::Error as i32);
}
