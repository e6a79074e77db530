//! How gateways find each other. Each holds one slot of a shared lock, with its address as the value.

use std::{collections::BTreeSet, time::Duration};

use sequor_client::{
    Client, KeyRange, KvError,
    stored::{Namespace, kinds},
};
use tokio::{sync::oneshot, time::sleep};

use super::error_response::format_error_chain;

/// The namespace of the gateways' keys and locks.
pub(crate) const NAMESPACE: Namespace = Namespace::new("gateway");

/// Number of slots of the lock, and thus the maximum number of gateways.
const GATEWAYS_MAX: usize = 1000;
/// Number of attempts to register in each TTL, after a failure.
const ATTEMPTS_PER_TTL: u32 = 6;

/// The gateways that serve one protocol.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Registry {
    /// What a gateway is to the clients of that protocol, such as "an etcd member".
    pub(crate) role_description: &'static str,
    /// The name of the lock within [`NAMESPACE`].
    pub(crate) lock_name: &'static str,
    /// How long a dead gateway stays registered.
    pub(crate) ttl: Duration,
}

impl Registry {
    /// Starts a task that keeps this gateway registered, and waits for its first attempt.
    pub(crate) async fn register_gateway(self, client: Client, address: String) {
        let (attempted, first_attempt) = oneshot::channel::<()>();
        client.config().clone().spawn(async move {
            let mut attempted = Some(attempted);
            loop {
                let slot = client
                    .lock(NAMESPACE.lock_name(self.lock_name))
                    .allow_reserved_name()
                    .slots(GATEWAYS_MAX)
                    .ttl(self.ttl);

                let slot = slot.value(address.clone()).acquire().await;
                if let (Some(_), Err(error)) = (attempted.take(), &slot) {
                    let role = self.role_description;
                    let error = format_error_chain(error);
                    tracing::warn!(
                        "cannot register this gateway, so others will not list it as {role}: {error}"
                    );
                }

                match slot {
                    Ok(slot) => slot.lost().await,
                    Err(_) => sleep(self.ttl / ATTEMPTS_PER_TTL).await,
                }
            }
        });
        let _dropped = first_attempt.await;
    }

    /// Returns the addresses of the registered gateways, oldest first.
    pub(crate) async fn gateway_addresses(self, client: &Client) -> Result<Vec<String>, KvError> {
        let holders = client.locks().holders(&NAMESPACE.lock_name(self.lock_name)).await?;
        let addresses = holders.iter().map(|holder| String::from_utf8_lossy(&holder.value).into_owned());
        // A gateway that was killed and restarted holds two slots until the old one expires.
        let mut seen = BTreeSet::new();
        Ok(addresses.filter(|address| seen.insert(address.clone())).collect())
    }

    /// Returns the keys that change when a gateway joins or leaves.
    pub(crate) fn registration_keys(self) -> KeyRange {
        kinds::LOCK_ENTRY.range_for_name(&NAMESPACE.lock_name(self.lock_name))
    }
}
