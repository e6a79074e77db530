//! The gateways as Kafka clients see them: each is a broker.
//!
//! Rendezvous hashing over the registered gateways picks the leader of each topic and the coordinator of each group.
//! Neither choice matters for safety: any gateway serves any partition, and a group's state changes only by
//! compare-and-set.

use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

use kafka_protocol::messages::BrokerId;
use sequor_client::{Client, KvError, WatchEvent, WatchQuery};
use tokio::{sync::watch, time::sleep};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::server::{error_response::format_error_chain, registry::Registry};

/// The TTL is how long clients are still directed to a dead gateway.
const REGISTRY: Registry =
    Registry { role_description: "a Kafka broker", lock_name: "kafka", ttl: Duration::from_secs(3) };
/// Backoff after a failure to read the registrations.
const BACKOFF: Duration = Duration::from_secs(1);

/// The address at which Kafka clients reach a gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AdvertisedAddress {
    pub(super) host: String,
    pub(super) port: u16,
}

impl AdvertisedAddress {
    /// Returns the broker id, which is derived from the address so that it survives a restart.
    pub(super) fn broker_id(&self) -> BrokerId {
        // The Java client uses `i32::MAX - id` for its connection to a coordinator, so ids stay in the lower half.
        BrokerId((xxh3_64(self.to_string().as_bytes()) >> 34) as i32)
    }
}

impl FromStr for AdvertisedAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(host, port): (&str, &str)| {
            let host = host.trim_matches(['[', ']']).to_owned();
            let port = port.parse().ok().filter(|port| *port != 0)?;
            (!host.is_empty() && !host.contains('/')).then_some(Self { host, port })
        };
        text.rsplit_once(':').and_then(parse).ok_or("expected HOST:PORT")
    }
}

impl fmt::Display for AdvertisedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// The live gateways. The set always includes this one.
#[derive(Debug)]
pub(super) struct Gateways {
    pub(super) own_address: AdvertisedAddress,
    live_addresses: watch::Sender<BTreeSet<AdvertisedAddress>>,
}

impl Gateways {
    /// Registers this gateway and reads the others. After a failure, it serves alone until a retry succeeds.
    pub(super) async fn register(client: &Client, own_address: AdvertisedAddress) -> Self {
        let gateways = Self { live_addresses: watch::Sender::new([own_address.clone()].into()), own_address };
        REGISTRY.register_gateway(client.clone(), gateways.own_address.to_string()).await;
        let _retried_later = gateways.refresh_live_addresses(client).await;
        gateways
    }

    /// Keeps the set current. Never returns.
    pub(super) async fn track_live_gateways(&self, client: &Client) {
        loop {
            let Err(error) = self.watch_registrations(client).await;
            tracing::debug!("cannot watch the other gateways: {}", format_error_chain(&error));
            sleep(BACKOFF).await;
        }
    }

    async fn watch_registrations(&self, client: &Client) -> Result<std::convert::Infallible, KvError> {
        let mut watcher =
            client.kv().watch(WatchQuery::new(REGISTRY.registration_keys()).with_snapshot()).await?;
        loop {
            if !matches!(watcher.recv().await?, WatchEvent::Progress(_)) {
                self.refresh_live_addresses(client).await?;
            }
        }
    }

    async fn refresh_live_addresses(&self, client: &Client) -> Result<(), KvError> {
        let registered =
            REGISTRY.gateway_addresses(client).await?.into_iter().filter_map(|it| it.parse().ok());
        self.live_addresses.send_replace(registered.chain([self.own_address.clone()]).collect());
        Ok(())
    }

    /// Returns the live gateways, and notifies the receiver of changes.
    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeSet<AdvertisedAddress>> {
        self.live_addresses.subscribe()
    }
}

/// Returns the gateway that leads all partitions of the topic, or coordinates the group, with this name.
pub(super) fn responsible_gateway<'a>(
    name: &str,
    live: &'a BTreeSet<AdvertisedAddress>,
) -> &'a AdvertisedAddress {
    let name_hash = xxh3_64(name.as_bytes());
    let weight = |it: &&AdvertisedAddress| {
        xxh3_64_with_seed(&it.port.to_le_bytes(), xxh3_64_with_seed(it.host.as_bytes(), name_hash))
    };
    live.iter().max_by_key(weight).expect("the set includes this gateway")
}
