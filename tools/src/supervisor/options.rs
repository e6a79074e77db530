//! The flags that all subcommands with a supervised command share.

use std::{ffi::OsStr, time::Duration};

use sequor_cli_common::{exit_codes::CliError, global_flags::parse_duration};
use sequor_client::LockError;
use tokio::time::timeout;

use super::SupervisedCommand;

/// The shortest time that [`WaitArgs::with_timeout`] allows, so that a request which does not wait can complete.
const REQUEST_ALLOWANCE: Duration = Duration::from_secs(2);

// When a command counts as finished.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct CommandArgs {
    /// Stop the command after this long, such as 10min: SIGTERM, and SIGKILL 10 s later.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,

    /// Count the command as finished when its own process exits, without waiting for its child processes. Use it for
    /// commands that start a daemon, as gpg and ssh can.
    #[arg(long)]
    pub(crate) leave_running: bool,
}

impl CommandArgs {
    /// Creates a command with these options.
    pub(crate) fn build_command(self, argv: &[impl AsRef<OsStr>]) -> SupervisedCommand {
        SupervisedCommand::new(argv).with_timeout(self.timeout).leave_descendants_running(self.leave_running)
    }
}

// How long to wait before a command can start.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct WaitArgs {
    /// Maximum time to wait until the command can start, such as 30s or 5min. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,

    /// Fail instead of waiting until the command can start.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

impl WaitArgs {
    /// Returns the maximum time to wait, if there is one.
    pub(crate) fn max_wait(self) -> Option<Duration> {
        self.no_wait.then_some(Duration::ZERO).or(self.wait)
    }

    /// Returns the timeout for a wait that includes requests, if there is one.
    pub(crate) fn timeout(self) -> Option<Duration> {
        self.max_wait().map(|time| time.max(REQUEST_ALLOWANCE))
    }

    /// Limits a wait that has no timeout of its own.
    pub(crate) async fn with_timeout<T>(
        self,
        wait: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        let limit = self.timeout().unwrap_or(Duration::MAX);
        timeout(limit, Box::pin(wait)).await.unwrap_or_else(|_| Err(LockError::TimedOut.into()))
    }
}
