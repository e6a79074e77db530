//! A cluster for the tests of an application. It needs the feature `testing`, and the program `sequor`.
//!
//! The fixture runs `sequor dev --temporary`, which owns its directory, and ends when its stdin closes. The operating
//! system closes that pipe however the test process ends, so a killed test leaves neither a process nor files.

use std::{
    env,
    io::{self, BufRead as _, BufReader, Read as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use serde::Deserialize;
use thiserror::Error;

use crate::{Client, Config, ConnectError, ContextFileError};

/// How long the cluster may take to accept writes.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the program may take to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks whether the program has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reason why a [`DevCluster`] could not be started.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DevClusterError {
    /// The program is missing, or cannot be executed.
    #[error(
        "cannot run `{}`: install sequor in a directory of PATH, or pass its path to `DevCluster::start_program`",
        .program.display()
    )]
    Spawn {
        /// The name or path of the program.
        program: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The program has exited, or has not reported a ready cluster within 60 s.
    #[error(
        "`{} dev` did not start a cluster. It must be sequor {} or later. Its error output: {stderr}",
        .program.display(), env!("CARGO_PKG_VERSION")
    )]
    NotReady {
        /// The name or path of the program.
        program: PathBuf,
        /// What the program has written to stderr.
        stderr: String,
    },
    /// The context file of the new cluster cannot be read.
    #[error(transparent)]
    Context(#[from] ContextFileError),
}

/// A new cluster of one real broker, on free ports and in a temporary directory. Tests can start several in parallel.
///
/// The broker stops, and its files are deleted, when this value is dropped or the process ends.
///
/// ```no_run
/// use sequor_client::{Record, testing::DevCluster};
///
/// # async fn test() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = DevCluster::start()?;
/// let client = cluster.connect().await?;
/// client.append_once("shop", [Record::new("tea").with_topic("orders")]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the cluster stops when it is dropped"]
pub struct DevCluster {
    _process: DevProcess,
    context_path: PathBuf,
    config: Config,
}

/// The part of the output of `sequor dev -o json` that the fixture needs.
#[derive(Deserialize)]
struct ReadyLine {
    context: PathBuf,
}

impl DevCluster {
    /// Starts a cluster with the program `sequor` in `PATH`, and blocks the thread until the cluster accepts writes.
    /// The program inherits no environment variable that starts with `SEQUOR_`.
    ///
    /// # Errors
    ///
    /// - [`DevClusterError::Spawn`] if the program is missing.
    /// - [`DevClusterError::NotReady`] if it fails, for example because the disk is full, or takes more than 60 s.
    /// - [`DevClusterError::Context`] if this library cannot read the context file that the program has written.
    pub fn start() -> Result<Self, DevClusterError> {
        Self::start_program("sequor")
    }

    /// Like [`DevCluster::start`], but runs the program at this path.
    ///
    /// # Errors
    ///
    /// Fails like [`DevCluster::start`].
    pub fn start_program(program: impl Into<PathBuf>) -> Result<Self, DevClusterError> {
        let program = program.into();
        let mut process = match DevProcess::spawn(&program) {
            Ok(process) => process,
            Err(source) => return Err(DevClusterError::Spawn { program, source }),
        };
        let Some(ReadyLine { context }) = process.wait_until_ready() else {
            return Err(DevClusterError::NotReady { program, stderr: process.stop_and_read_stderr() });
        };

        // An unread pipe would fill up, and delay the exit of the program.
        process.0.stderr = None;
        Ok(Self { _process: process, config: Config::load(&context)?, context_path: context })
    }

    /// Returns the configuration of a client with all permissions.
    #[must_use]
    pub fn config(&self) -> Config {
        self.config.clone()
    }

    /// Returns the path of the context file. Pass it to other processes in the variable `SEQUOR_CONTEXT`.
    #[must_use]
    pub fn context_path(&self) -> &Path {
        &self.context_path
    }

    /// Connects a new client with [`DevCluster::config`].
    ///
    /// # Errors
    ///
    /// Fails like [`Client::connect`].
    pub async fn connect(&self) -> Result<Client, ConnectError> {
        Client::connect(&self.config).await
    }
}

/// A running `sequor dev --temporary`, which is stopped on drop.
#[derive(Debug)]
struct DevProcess(Child);

impl DevProcess {
    fn spawn(program: &Path) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.args(["dev", "--temporary", "--brokers", "1", "--listen", "127.0.0.1:0", "--output", "json"]);
        // A variable could select another cluster, or an address that parallel tests would share.
        for (name, _) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"SEQUOR_")) {
            command.env_remove(name);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map(Self)
    }

    /// Returns `None` if the program exits, prints something else, or exceeds the timeout.
    fn wait_until_ready(&mut self) -> Option<ReadyLine> {
        let stdout = self.0.stdout.take().expect("stdout is piped");
        let (sender, first_line) = mpsc::channel();
        thread::spawn(move || sender.send(BufReader::new(stdout).lines().next()));
        let line = first_line.recv_timeout(START_TIMEOUT).ok()??.ok()?;
        serde_json::from_str(&line).ok()
    }

    fn stop_and_read_stderr(mut self) -> String {
        let mut stderr = self.0.stderr.take().expect("stderr is piped");
        drop(self);
        let mut text = Vec::new();
        let _best_effort = stderr.read_to_end(&mut text);
        String::from_utf8_lossy(&text).trim().to_owned()
    }
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        self.0.stdin = None;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while matches!(self.0.try_wait(), Ok(None)) {
            if Instant::now() >= deadline {
                let _exited_meanwhile = self.0.kill();
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
