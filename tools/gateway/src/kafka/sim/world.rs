//! The simulated gateways, and the faults of gateways and brokers.

use std::{
    cell::{Cell, RefCell},
    net::Ipv4Addr,
    num::NonZeroU32,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::Client;
use sequor_sim::{SimulatedCluster, SimulatedProcess};
use tokio::{
    io::{DuplexStream, duplex},
    task::AbortHandle,
    time::{Instant, sleep},
};

use crate::kafka::{KafkaServer, connection::serve_connection};
use crate::server::{
    auth::{Authenticator, ConnectionAuth},
    request_body::BodyMemory,
    watch_limit::WATCHES_MAX,
};

const GATEWAY_COUNT: usize = 2;

struct Gateway {
    process: SimulatedProcess,
    server: Arc<KafkaServer>,
    connections: Vec<AbortHandle>,
    is_reachable: bool,
}

impl Gateway {
    async fn start(cluster: &SimulatedCluster, number: usize) -> Self {
        let process = cluster.process();
        let config = process.client_config();
        let address = format!("gateway-{number}:9092").parse().unwrap();
        let memory = BodyMemory::for_gateway();
        let server = KafkaServer::start(
            &config,
            Authenticator::default(),
            address,
            NonZeroU32::MIN,
            0,
            WATCHES_MAX,
            memory,
        );
        Self { server: server.await.unwrap(), process, connections: Vec::new(), is_reachable: true }
    }

    /// Closes the connections of all clients. The gateway drops the requests that it has not finished.
    fn close_connections(&mut self) {
        self.connections.drain(..).for_each(|connection| connection.abort());
    }
}

/// The servers, and the source of randomness for all clients.
pub(super) struct World {
    pub(super) cluster: SimulatedCluster,
    /// A native client for the checks.
    pub(super) native: Client,
    gateways: RefCell<Vec<Gateway>>,
    random: RefCell<ChaCha8Rng>,
    has_faults: Cell<bool>,
    /// The share of the requests that are delayed beyond their timeout.
    pub(super) delayed_percent: usize,
}

impl World {
    pub(super) async fn start(cluster: SimulatedCluster, seed: u64) -> Self {
        cluster.leader().await.unwrap();
        let mut gateways = Vec::new();
        for number in 0..GATEWAY_COUNT {
            gateways.push(Gateway::start(&cluster, number).await);
        }
        let native = cluster.client().await.unwrap();
        let random = RefCell::new(ChaCha8Rng::seed_from_u64(seed));
        let delayed_percent = [10, 25, 3][seed as usize % 3];
        Self {
            delayed_percent,
            cluster,
            native,
            gateways: gateways.into(),
            random,
            has_faults: Cell::new(false),
        }
    }

    pub(super) fn random_below(&self, end: usize) -> usize {
        self.random.borrow_mut().random_range(0..end)
    }

    pub(super) fn random_ms(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.random.borrow_mut().random_range(range))
    }

    pub(super) fn chance(&self, percent: usize) -> bool {
        self.random_below(100) < percent
    }

    /// Like [`World::chance`], but only while faults are injected.
    pub(super) fn fault_chance(&self, percent: usize) -> bool {
        self.has_faults() && self.chance(percent)
    }

    pub(super) fn has_faults(&self) -> bool {
        self.has_faults.get()
    }

    /// Connects to a random gateway. If that is unreachable, the connection is already closed.
    pub(super) fn connect(&self) -> DuplexStream {
        let gateway = &mut self.gateways.borrow_mut()[self.random_below(GATEWAY_COUNT)];
        let (client, socket) = duplex(64 << 10);
        if gateway.is_reachable {
            let server = Arc::clone(&gateway.server);
            let served =
                serve_connection(server, socket, Ipv4Addr::LOCALHOST.into(), ConnectionAuth::default());
            gateway.connections.push(gateway.process.spawn(served).abort_handle());
        }
        client
    }

    /// Injects one fault after another for about this time. Network faults occur during the same time.
    pub(super) async fn inject_faults(&self, duration: Duration) {
        self.has_faults.set(true);
        let end = Instant::now() + duration;
        while Instant::now() < end {
            sleep(self.random_ms(2000..8000)).await;
            if self.chance(60) {
                self.inject_gateway_fault().await;
            } else {
                self.inject_broker_fault().await;
            }
        }
        self.has_faults.set(false);
    }

    async fn inject_gateway_fault(&self) {
        let number = self.random_below(GATEWAY_COUNT);
        let process = self.gateways.borrow()[number].process.clone();
        let set_reachable = |is_reachable| {
            let gateway = &mut self.gateways.borrow_mut()[number];
            gateway.is_reachable = is_reachable;
            gateway.close_connections();
        };
        match self.random_below(3) {
            // A crash.
            0 => {
                process.cut_off();
                process.freeze();
                set_reachable(false);
                sleep(self.random_ms(100..5000)).await;
                let restarted = Gateway::start(&self.cluster, number).await;
                self.gateways.borrow_mut()[number] = restarted;
            }
            1 => {
                process.freeze();
                sleep(self.random_ms(500..15_000)).await;
                process.thaw();
            }
            _ => {
                process.cut_off();
                set_reachable(false);
                sleep(self.random_ms(500..15_000)).await;
                process.reconnect();
                set_reachable(true);
            }
        }
    }

    async fn inject_broker_fault(&self) {
        let cluster = &self.cluster;
        let leader = cluster.leader().await.unwrap();
        match self.random_below(3) {
            0 => {
                cluster.cut_power(leader).unwrap();
                sleep(self.random_ms(100..3000)).await;
                cluster.restart(leader).unwrap();
            }
            1 => {
                cluster.drop_replies(leader, true).unwrap();
                sleep(self.random_ms(100..2000)).await;
                cluster.break_connections();
                cluster.drop_replies(leader, false).unwrap();
            }
            _ => {
                cluster.partition(&[leader]).unwrap();
                sleep(self.random_ms(100..3000)).await;
                cluster.heal();
            }
        }
    }
}
