//! The simulated cluster as a program sees it: starts and stops brokers, injects faults, and reports the status of each
//! broker.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use sequor_broker::testing::{ClusterError, describe_status, majority_leader};
use sequor_client::{Client, Config, ConnectError};
use sequor_protocol::{BrokerId, BrokerStatus};
use tokio::time::timeout;

use super::{
    client_process::SimulatedProcess, network_profile::NetworkProfile, simulator_handle::SimulationBridge,
};
use crate::embedded_cluster::{EmbeddedCluster, StopMode};

/// Timeout for every operation of a cluster, in virtual time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest time for which a disk can hang or by which a clock can jump.
const FAULT_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

/// A simulated cluster, in memory and in virtual time. The [module documentation](super) has an example.
///
/// Cloning is cheap, and all clones are the same cluster. All methods take `&self`, so one task can inject
/// faults while another task appends. Use the cluster only in the program that [`simulate`](super::simulate)
/// runs; it ends with that program. All times are virtual.
#[derive(Clone, Debug)]
pub struct SimulatedCluster {
    bridge: Arc<SimulationBridge>,
}

impl SimulatedCluster {
    pub(super) fn new(bridge: Arc<SimulationBridge>) -> Self {
        Self { bridge }
    }

    /// Returns the configuration with which [`Client::connect`] reaches this cluster. It works only inside the
    /// simulation. You may change its timeout and limits; `tls` and `mtu` have no effect here.
    #[must_use]
    pub fn client_config(&self) -> Config {
        self.process().client_config()
    }

    /// Creates a simulated process, whose clients and tasks can be frozen or disconnected together.
    #[must_use]
    pub fn process(&self) -> SimulatedProcess {
        SimulatedProcess::new(Arc::clone(&self.bridge))
    }

    /// Connects a new client with the default limits.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectError::Unreachable`] if no broker responds within 30 s.
    pub async fn client(&self) -> Result<Client, ConnectError> {
        Client::connect(&self.client_config()).await
    }

    /// Returns the ids of all brokers, running or not, in ascending order from 1.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerId> {
        self.bridge.with_cluster(|world| world.members().iter().map(|member| member.id).collect())
    }

    /// Returns the virtual time since the start of the simulation.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.bridge.elapsed()
    }

    /// Returns a checksum of everything that has happened so far: the time of each event, each random number, and every
    /// byte between clients and brokers. Two runs of the same program with the same seed have the same checksum.
    #[must_use]
    pub fn trace_checksum(&self) -> u32 {
        self.bridge.with_cluster(|world| world.trace_checksum())
    }

    /// Returns the status of a broker, or `None` while it is down.
    #[must_use]
    pub fn status(&self, id: BrokerId) -> Option<BrokerStatus> {
        self.bridge.with_cluster(|world| statuses(world).remove(&id))
    }

    /// Waits for a leader that a quorum follows, and returns its id. Ignores a paused leader, and a partitioned leader
    /// that has not stepped down yet.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::Timeout`] if there is no such leader within 30 s.
    pub async fn leader(&self) -> Result<BrokerId, ClusterError> {
        self.wait_for_state("a leader", leader).await
    }

    /// Waits until the statuses of the brokers satisfy `condition`, for example that one of them has applied the log up
    /// to some offset. `what` describes the condition in the timeout error.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::Timeout`] if the condition is not met within 30 s.
    pub async fn wait_until(
        &self,
        what: &str,
        mut condition: impl FnMut(&BTreeMap<BrokerId, BrokerStatus>) -> bool,
    ) -> Result<(), ClusterError> {
        self.wait_for_state(what, |world| condition(&statuses(world)).then_some(())).await
    }

    /// Kills a broker, as SIGKILL does. Everything that it has written is kept, synced or not. The broker stays down
    /// until [`SimulatedCluster::restart`]. Has no effect on a stopped broker.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn kill(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.stop_broker(id, StopMode::Kill)
    }

    /// Waits for a leader and kills it. Returns its id.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::Timeout`] if there is no leader within 30 s.
    pub async fn kill_leader(&self) -> Result<BrokerId, ClusterError> {
        let leader = self.leader().await?;
        self.kill(leader)?;
        Ok(leader)
    }

    /// Cuts the power of a broker's machine. Each unsynced sector of 512 bytes is kept or lost, depending on the seed.
    /// If the broker was already killed, this also affects what it wrote before. To simulate a power failure of a whole
    /// site, cut the power of all brokers.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn cut_power(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.stop_broker(id, StopMode::PowerCut)
    }

    /// Shuts a broker down gracefully, as SIGTERM does: it transfers leadership, syncs, and exits within about half a
    /// second. Has no effect on a stopped broker.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, or [`ClusterError::Timeout`] after 30 s if the broker
    /// is paused.
    pub async fn terminate(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.stop_broker(id, StopMode::Terminate)?;
        self.wait_for_state(&format!("broker {id} to exit"), |world| (!world.is_running(id.0)).then_some(()))
            .await
    }

    /// Restarts a stopped broker from its disk. The broker has recovered its log when this returns.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, or [`ClusterError::Running`] if the broker is running.
    pub fn restart(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        if self.is_running(id) {
            return Err(ClusterError::Running { id });
        }
        self.bridge.with_cluster_fallible(|world| world.start(id.0));
        Ok(())
    }

    /// Pauses a broker as SIGSTOP does. Messages for the broker queue up.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, or [`ClusterError::NotRunning`] if the broker is
    /// stopped.
    pub fn pause(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.check_running(id)?;
        self.bridge.with_cluster(|world| world.pause(id.0));
        Ok(())
    }

    /// Resumes a paused broker. Has no effect on a broker that is not paused.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, or [`ClusterError::NotRunning`] if the broker is
    /// stopped.
    pub fn resume(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.check_running(id)?;
        self.bridge.with_cluster_fallible(|world| world.resume(id.0));
        Ok(())
    }

    /// Partitions these brokers from all others. Clients can still reach both sides. A new partition replaces all
    /// earlier partitions and cut links. It lasts until [`SimulatedCluster::heal`], even across restarts.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn partition(&self, partitioned: &[BrokerId]) -> Result<(), ClusterError> {
        partitioned.iter().try_for_each(|id| self.check_exists(*id))?;
        let (inside, outside): (Vec<_>, Vec<_>) =
            self.brokers().into_iter().partition(|id| partitioned.contains(id));
        self.bridge.with_cluster(|world| {
            world.heal_links();
            for (one, other) in inside.iter().flat_map(|one| outside.iter().map(move |other| (one, other))) {
                world.cut_link(one.0, other.0);
                world.cut_link(other.0, one.0);
            }
        });
        Ok(())
    }

    /// Drops all messages from broker `from` to broker `to`. The other direction still works.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn cut_link(&self, from: BrokerId, to: BrokerId) -> Result<(), ClusterError> {
        self.check_exists(from)?;
        self.check_exists(to)?;
        self.bridge.with_cluster(|world| world.cut_link(from.0, to.0));
        Ok(())
    }

    /// Repairs all links. Raft retransmits the contents of the dropped messages.
    pub fn heal(&self) {
        self.bridge.with_cluster(EmbeddedCluster::heal_links);
    }

    /// Sets the latency and fault rates of the network for all messages that are sent from now on.
    pub fn set_network_profile(&self, profile: &NetworkProfile) {
        self.bridge.with_cluster(|world| world.set_network_conditions(profile.to_conditions()));
    }

    /// Sets whether all messages from this broker to clients are dropped. Client requests still arrive, and the broker
    /// still executes them.
    ///
    /// A dropped response is retransmitted once `enabled` is false again. It is lost for good if the broker stops
    /// first, or if `enabled` was true for longer than the connection's idle timeout of 5 s.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn drop_replies(&self, id: BrokerId, enabled: bool) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        self.bridge.with_cluster(|world| world.set_client_responses_held(id.0, enabled));
        Ok(())
    }

    /// Breaks the connections of all clients. All messages in flight are lost. The clients reconnect automatically.
    pub fn break_connections(&self) {
        self.bridge.with_cluster(EmbeddedCluster::break_client_connections);
    }

    /// Makes each write and each sync of a broker's disk take from 50 ms to 2 s, for the duration `time`.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn hang_disk(&self, id: BrokerId, time: Duration) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        self.bridge.with_cluster(|world| world.stall_disk(id.0, micros(time)));
        Ok(())
    }

    /// Sets whether a broker's disk is too full for another segment of 2 MiB. The broker still has two preallocated
    /// segments in reserve.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn fill_disk(&self, id: BrokerId, is_full: bool) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        self.bridge.with_cluster(|world| world.set_disk_full(id.0, is_full));
        Ok(())
    }

    /// Makes a broker's monotonic clock jump forwards by `by`, and its wall clock by up to a day in either direction.
    /// If the broker is the leader, it expires all sessions whose TTL has passed according to its clock.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn jump_clock(&self, id: BrokerId, by: Duration) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        self.bridge.with_cluster(|world| world.jump_clock(id.0, micros(by)));
        Ok(())
    }

    fn stop_broker(&self, id: BrokerId, mode: StopMode) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        self.bridge.with_cluster_fallible(|world| world.stop(id.0, mode));
        Ok(())
    }

    async fn wait_for_state<T>(
        &self,
        what: &str,
        check: impl FnMut(&mut EmbeddedCluster) -> Option<T>,
    ) -> Result<T, ClusterError> {
        timeout(WAIT_TIMEOUT, self.bridge.wait_for_state(check)).await.map_err(|_| {
            let states: Vec<_> =
                self.bridge.with_cluster(|world| statuses(world)).values().map(describe_status).collect();
            let states =
                if states.is_empty() { "no broker is running".to_owned() } else { states.join("; ") };
            ClusterError::Timeout { what: what.to_owned(), waited: WAIT_TIMEOUT, states }
        })
    }

    fn check_exists(&self, id: BrokerId) -> Result<(), ClusterError> {
        let count = self.brokers().len();
        if (1..=count as u64).contains(&id.0) {
            Ok(())
        } else {
            Err(ClusterError::NoSuchBroker { id, count })
        }
    }

    fn is_running(&self, id: BrokerId) -> bool {
        self.bridge.with_cluster(|world| world.is_running(id.0))
    }

    fn check_running(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.check_exists(id)?;
        if self.is_running(id) { Ok(()) } else { Err(ClusterError::NotRunning { id }) }
    }
}

fn statuses(world: &EmbeddedCluster) -> BTreeMap<BrokerId, BrokerStatus> {
    world.statuses().map(|status| (status.id, status)).collect()
}

fn leader(world: &mut EmbeddedCluster) -> Option<BrokerId> {
    let members = world.members().len();
    let mut awake = statuses(world);
    awake.retain(|id, _| !world.is_paused(id.0));
    majority_leader(&awake, members, |one, other| world.are_connected(one.0, other.0))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.min(FAULT_MAX).as_micros()).expect("a century has fewer than 2^64 microseconds")
}
