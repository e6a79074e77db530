//! Kafka's protocol: unchanged Kafka clients produce to topics and consume them. `docs/kafka.md` is the user's guide.
//!
//! | module | contents |
//! |---|---|
//! | `connection.rs`, `sasl.rs`, `client_software.rs` | framing, pipelining and the handshake |
//! | `dispatch.rs`, `concurrency.rs` | routes a request to its handler, and runs its parts |
//! | `wire/` | the supported APIs, and record batches |
//! | `produce/`, `fetch/`, `list_offsets.rs` | appending and reading |
//! | `topics/`, `cluster.rs` | metadata and administration |
//! | `groups/` | consumer groups and committed offsets |
//! | `transactions/` | transactional ids, and the end of a transaction |
//! | `gateways.rs` | the gateways as Kafka's brokers |
//! | `stored.rs`, `object_name.rs` | the kinds of keys, their names and their values |
//! | `sweeper.rs` | expiry of producers, transactions and groups |
//! | `user.rs`, `authorized_operations.rs` | principals and their permissions |
//! | `metrics.rs`, `response_errors.rs` | metrics |
//! | `sim/` | the deterministic simulation of gateways and clients |
//!
//! Each partition is a sequor topic, whose name identifies it throughout this module (`topics::partition_name`). All
//! state is in the cluster, so any gateway can crash.

mod authorized_operations;
mod client_software;
mod cluster;
mod concurrency;
mod connection;
mod dispatch;
mod error;
mod fetch;
#[cfg(test)]
mod fuzz;
mod gateways;
mod groups;
mod list_offsets;
mod metrics;
mod object_name;
mod produce;
mod response_errors;
mod sasl;
#[cfg(test)]
mod sim;
mod stored;
mod sweeper;
mod topics;
mod transactions;
mod user;
mod wire;

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
pub(crate) use gateways::AdvertisedAddress;
use gateways::Gateways;
use groups::coordinator::Coordinator;
pub(crate) use metrics::register_metrics;
use sequor_client::{Client, Config, ConnectError};
use topics::batch_rules::BatchRulesByTopic;
use user::Users;

use crate::server::{Connection, Protocol, auth::Authenticator, request_body::BodyMemory};

/// Timeout of a request to the brokers. Some clients give up after 10 s, and reconnecting costs others up to 30 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The state that all Kafka connections of a gateway share.
#[derive(Debug)]
pub(crate) struct KafkaServer {
    auth: Authenticator,
    users: Users,
    gateways: Arc<Gateways>,
    coordinator: Coordinator,
    batch_rules: BatchRulesByTopic,
    /// The number of partitions of a new topic whose client names none, like Kafka's `num.partitions`.
    default_partition_count: NonZeroU32,
    /// Identifies the cluster's timeline. It is part of the cluster id and of each topic id.
    timeline_hash: u64,
}

impl KafkaServer {
    /// Connects to the brokers, registers this gateway, and starts the background tasks.
    pub(crate) async fn start(
        config: &Config,
        auth: Authenticator,
        address: AdvertisedAddress,
        default_partition_count: NonZeroU32,
        timeline_hash: u64,
        watches_max: u16,
        response_budget: BodyMemory,
    ) -> Result<Arc<Self>, ConnectError> {
        let request_timeout = config.request_timeout.min(REQUEST_TIMEOUT);
        let client = Client::connect(&config.clone().with_request_timeout(request_timeout)).await?;
        let gateways = Arc::new(Gateways::register(&client, address).await);
        let coordinator = Coordinator::new(client.kv(), Arc::clone(&gateways));
        let users = Users::new(client.clone(), watches_max, response_budget);
        let batch_rules = BatchRulesByTopic::default();
        let rules_loaded = batch_rules.first_attempt();
        let server = Arc::new(Self {
            auth,
            users,
            gateways,
            coordinator,
            batch_rules,
            default_partition_count,
            timeline_hash,
        });
        let shared = Arc::clone(&server);
        config.spawn(async move {
            tokio::join!(
                shared.gateways.track_live_gateways(&client),
                shared.coordinator.run(),
                shared.batch_rules.follow(&shared.users.gateway_user.kv),
                stored::run_stored_value_checks(&client),
                sweeper::run_sweeps(&client)
            )
        });
        rules_loaded.await;
        Ok(server)
    }

    fn cluster_id(&self) -> String {
        format!("sequor-{:x}", self.timeline_hash)
    }

    /// Ends this gateway's registration, so that the others take over at once.
    pub(crate) async fn unregister_gateway(&self) {
        self.users.gateway_user.client.clone().close_without_flush().await;
    }
}

impl Protocol for KafkaServer {
    fn serve(
        self: Arc<Self>,
        Connection { socket, peer, auth, shutdown_rx }: Connection,
    ) -> BoxFuture<'static, ()> {
        // A Kafka client never closes its connection unprompted, so a shutdown does not wait for it.
        drop(shutdown_rx);
        Box::pin(connection::serve_connection(self, socket, peer.ip(), auth))
    }

    /// Kafka's protocol has no such response. Its clients reconnect with backoff.
    fn overload_response(&self, _limit: usize) -> Option<String> {
        None
    }
}
