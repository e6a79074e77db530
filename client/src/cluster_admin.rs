//! The brokers of a cluster. `backup/mod.rs` adds backups to the handle, and `groups/trim.rs` trims.

use std::time::Duration;

use crate::{
    CallError, Client,
    core::TargetBroker,
    network::driver_commands::DriverCommand,
    protocol::{BrokerId, GetStatusRequest, GetStatusResponse, Member, RaiseFeatureLevelRequest},
};

/// Manages the brokers, backups and the whole log. Created by [`Client::cluster`].
#[derive(Clone, Copy, Debug)]
pub struct ClusterAdmin<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages the brokers, backups and the whole log.
    #[must_use]
    pub fn cluster(&self) -> ClusterAdmin<'_> {
        ClusterAdmin { client: self }
    }
}

impl ClusterAdmin<'_> {
    /// Returns the status that a single broker reports about itself, without a quorum: its Raft state, readiness, disk
    /// space, certificate expiry and version. Two reports give [rates](GetStatusResponse::rates_since).
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if the broker does not respond within `timeout`, and [`CallError::NoSuchBroker`]
    /// if the client does not know the broker.
    #[doc(hidden)]
    pub async fn status(self, broker: BrokerId, timeout: Duration) -> Result<GetStatusResponse, CallError> {
        self.client
            .call_with_timeout(GetStatusRequest, TargetBroker::Broker(broker), timeout)
            .await
            .map(|report| *report)
    }

    /// Returns a lower bound on the feature level of the cluster: the level that one broker has applied. A program may
    /// write a new format of a [stored value](crate::stored::StoredValue) only from the level that introduces it.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if no broker responds within the request timeout.
    pub async fn feature_level(self) -> Result<u16, CallError> {
        Ok(self.client.call(GetStatusRequest).await?.feature_levels.active)
    }

    /// Raises the feature level, and returns the level afterwards. Versions that do not support it can never run this
    /// cluster again, nor restore its later backups. Needs the ACL rule `admin`. The call is idempotent.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if a member is unreachable, does not support `level`, or has another state than
    /// the leader.
    pub async fn raise_feature_level(self, level: u16) -> Result<u16, CallError> {
        self.client.call(RaiseFeatureLevelRequest { level }).await
    }

    /// Returns the brokers that this client knows, from its configuration and from discovery.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Closed`] if the client is closed.
    pub async fn brokers(self) -> Result<Vec<Member>, CallError> {
        self.client.send_command(DriverCommand::Brokers).await.ok_or(CallError::Closed)
    }
}
