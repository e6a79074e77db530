//! The result with which a group member exits.

use sequor_cli_common::exit_codes::CliError;
use tokio::sync::watch;

/// The result of a member that has decided to exit. Setting it shuts down all of the member's partitions.
#[derive(Debug, Default)]
pub(super) struct MemberExit(watch::Sender<Option<Result<(), CliError>>>);

impl MemberExit {
    /// Sets the result of a command. The first failure counts.
    pub(super) fn set(&self, result: Result<(), CliError>) {
        if self.result().is_ok() {
            self.0.send_replace(Some(result));
        }
    }

    /// Sets a failure, unless a command has decided the result.
    pub(super) fn set_if_unset(&self, failure: CliError) {
        self.0.send_modify(|result| _ = result.get_or_insert(Err(failure)));
    }

    /// Waits until the result is set.
    pub(super) async fn wait(&self) {
        let _has_a_sender = self.0.subscribe().wait_for(Option::is_some).await.is_ok();
    }

    /// Returns the failure, if one is set.
    pub(super) fn result(&self) -> Result<(), CliError> {
        self.0.borrow().clone().unwrap_or(Ok(()))
    }
}
