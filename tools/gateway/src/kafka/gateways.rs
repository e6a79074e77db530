//! The gateways as Kafka clients see them: each is a broker.
//!
//! A gateway holds one slot of a shared lock, with its address as the value. Rendezvous hashing over the holders picks
//! the leader of each topic and the coordinator of each group. Neither choice matters for safety: any gateway serves
//! any topic, and a group's state changes only by compare-and-set.

use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

use kafka_protocol::messages::BrokerId;
use sequor_client::{
    Client, KeyRange, KvError, Lock, LockError, WatchEvent, WatchRequest, reserved_keys::reserved_prefix,
};
use tokio::{sync::watch, time::sleep};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::server::error_response::error_chain;

/// Name of the lock with which gateways register.
const REGISTRATION_LOCK: &str = "streams/kafka/gateways";
/// Number of slots of that lock.
const GATEWAYS_MAX: usize = 1000;
/// TTL of a registration: how long clients are still directed to a dead gateway.
const REGISTRATION_TTL: Duration = Duration::from_secs(3);
/// Backoff after a failure to register, or to read the registrations.
const BACKOFF: Duration = Duration::from_secs(1);

/// The address at which Kafka clients reach a gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AdvertisedAddress {
    pub(super) host: String,
    pub(super) port: u16,
}

impl AdvertisedAddress {
    /// Returns the broker id, which is derived from the address so that it survives a restart.
    pub(super) fn id(&self) -> BrokerId {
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
    pub(super) own: AdvertisedAddress,
    live: watch::Sender<BTreeSet<AdvertisedAddress>>,
}

impl Gateways {
    /// Registers this gateway and reads the others. After a failure, it serves alone until a retry succeeds.
    pub(super) async fn join(client: &Client, own: AdvertisedAddress) -> Self {
        let gateways = Self { live: watch::Sender::new([own.clone()].into()), own };
        let slot = register(client, &gateways.own).await.inspect_err(|error| {
            let error = error_chain(error);
            tracing::warn!(
                "cannot register this gateway, so others will not list it as a Kafka broker: {error}"
            );
        });
        tokio::spawn(stay_registered(client.clone(), gateways.own.clone(), slot.ok()));
        let _retried_later = gateways.refresh(client).await;
        gateways
    }

    /// Keeps the set current. Never returns.
    pub(super) async fn follow(&self, client: &Client) {
        loop {
            let Err(error) = self.watch_registrations(client).await;
            tracing::debug!("cannot watch the other gateways: {}", error_chain(&error));
            sleep(BACKOFF).await;
        }
    }

    async fn watch_registrations(&self, client: &Client) -> Result<std::convert::Infallible, KvError> {
        let slots = KeyRange::prefix(reserved_prefix("lock", REGISTRATION_LOCK));
        let mut watcher = client.kv().watch(WatchRequest::new(slots).with_snapshot()).await?;
        loop {
            if !matches!(watcher.recv().await?, WatchEvent::Progress(_)) {
                self.refresh(client).await?;
            }
        }
    }

    async fn refresh(&self, client: &Client) -> Result<(), KvError> {
        let holders = client.holders(REGISTRATION_LOCK).await?;
        let registered = holders.iter().filter_map(|holder| str::from_utf8(&holder.value).ok()?.parse().ok());
        self.live.send_replace(registered.chain([self.own.clone()]).collect());
        Ok(())
    }

    /// Returns the live gateways, and notifies the receiver of changes.
    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeSet<AdvertisedAddress>> {
        self.live.subscribe()
    }
}

/// Returns the gateway that leads the topic, or coordinates the group, with this name.
pub(super) fn responsible_for<'a>(
    name: &str,
    live: &'a BTreeSet<AdvertisedAddress>,
) -> &'a AdvertisedAddress {
    let name_hash = xxh3_64(name.as_bytes());
    let weight = |it: &&AdvertisedAddress| {
        xxh3_64_with_seed(&it.port.to_le_bytes(), xxh3_64_with_seed(it.host.as_bytes(), name_hash))
    };
    live.iter().max_by_key(weight).expect("the set includes this gateway")
}

async fn register(client: &Client, own: &AdvertisedAddress) -> Result<Lock, LockError> {
    let slot = client.lock(REGISTRATION_LOCK).allow_reserved_name().slots(GATEWAYS_MAX);
    slot.ttl(REGISTRATION_TTL).value(own.to_string()).acquire().await
}

async fn stay_registered(client: Client, own: AdvertisedAddress, mut slot: Option<Lock>) {
    loop {
        match slot {
            Some(slot) => slot.lost().await,
            None => sleep(BACKOFF).await,
        }
        slot = register(&client, &own).await.ok();
    }
}
