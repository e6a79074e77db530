//! The options of the loops that join a group again after each interrupted term.

use std::time::Duration;

use tokio::time::timeout;

use crate::{groups::error::ConsumerError, locks::lock::LockError, protocol::Offset, warning::warn_visibly};

/// What a [`HandlerLoop`](crate::HandlerLoop) sets for its terms.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TermOptions {
    /// The offset at which a partition is finished.
    pub(crate) end: Option<Offset>,
    pub(crate) join_timeout: Option<Duration>,
    /// How long a task may run after the shutdown. `None` means one TTL.
    pub(crate) shutdown_timeout: Option<Duration>,
    /// Receives the warnings instead of the log.
    pub(crate) warn: Option<fn(&str)>,
}

impl TermOptions {
    pub(crate) fn warn(&self, message: &str) {
        match self.warn {
            Some(warn) => warn(message),
            None => warn_visibly!("{message}"),
        }
    }

    /// Runs `join` until the join timeout.
    pub(crate) async fn limit_join<T>(
        self,
        join: impl Future<Output = Result<T, ConsumerError>>,
    ) -> Result<T, ConsumerError> {
        match self.join_timeout {
            Some(limit) => timeout(limit, join).await.unwrap_or_else(|_| Err(LockError::TimedOut.into())),
            None => join.await,
        }
    }
}
