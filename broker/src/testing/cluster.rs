//! An in-process test cluster: starts and stops its brokers, injects faults, and reports the status of each broker.

use std::{
    collections::BTreeMap,
    net::UdpSocket,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use sequor_protocol::{BrokerId, BrokerStatus};
use tempfile::TempDir;
use tokio::time::timeout;

use super::{
    broker_statuses::{self, BrokerState, BrokerStateMap, BrokerStates},
    broker_thread::{BrokerThread, BrokerThreadConfig, StopMode},
    builder::{ClusterBuilder, PreparedCluster},
    error::ClusterError,
    network_faults::TestClusterNetwork,
};
use crate::{config::Config, setup::ClusterDir};

/// Timeout for all threads to exit when a cluster is dropped. A thread that is still blocked on its disk after that is
/// left running.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for joining a thread that has already reported its exit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A cluster of real brokers in this process, for tests. The [module documentation](super) has an example.
///
/// All methods take `&self`, so one task can inject faults while another task appends. Call the methods in a tokio
/// runtime of either flavour, with time enabled. Dropping the cluster kills its running brokers, waits for their
/// threads, and deletes its files. The files stay if you chose their directory.
///
/// # Invariants
///
/// - Only one thread at a time uses a data directory: a broker is restarted only after its previous thread has exited.
/// - A new cluster keeps its brokers' ports bound until it is dropped, so that no other process can take the port of a
///   stopped broker.
#[derive(Debug)]
pub struct Cluster {
    threads: Mutex<BTreeMap<BrokerId, BrokerThreadSlot>>,
    /// The sockets that reserve the ports. Empty for a reused cluster, whose brokers bind their own sockets.
    reserved_sockets: BTreeMap<BrokerId, Arc<UdpSocket>>,
    configs: BTreeMap<BrokerId, Config>,
    network: Arc<TestClusterNetwork>,
    status_map: Arc<BrokerStateMap>,
    dir: ClusterDir,
    client_config: sequor_client::Config,
    wait_timeout: Duration,
    /// The temporary directory, if any. It is deleted after the broker threads have exited.
    _temp_dir: Option<TempDir>,
}

/// Holds the thread of a broker, if it has one.
#[derive(Debug)]
enum BrokerThreadSlot {
    /// The broker has a thread, which may have ended by itself.
    Taken(BrokerThread),
    /// The broker has no thread.
    Free,
}

impl Cluster {
    /// Starts a cluster with this number of brokers, in a temporary directory, on free ports of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be created, or a broker does not start: see [`ClusterBuilder::start`].
    pub async fn start(brokers: u64) -> Result<Self, ClusterError> {
        Self::builder().broker_count(brokers).start().await
    }

    /// Returns a builder for a cluster with custom settings.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::new()
    }

    pub(super) async fn start_prepared(plan: PreparedCluster) -> Result<Self, ClusterError> {
        let PreparedCluster { temp_dir, dir, configs, sockets, client_config, wait_timeout } = plan;
        let configs: BTreeMap<_, _> = configs.into_iter().collect();
        let cluster = Self {
            threads: Mutex::default(),
            reserved_sockets: configs.keys().copied().zip(sockets.into_iter().map(Arc::new)).collect(),
            configs,
            network: Arc::new(TestClusterNetwork::new(dir.brokers())),
            status_map: Arc::default(),
            dir,
            client_config,
            wait_timeout,
            _temp_dir: temp_dir,
        };

        for id in cluster.configs.keys() {
            let thread = cluster.spawn_broker(*id)?;
            cluster.threads().insert(*id, BrokerThreadSlot::Taken(thread));
        }
        cluster.wait_until_serving(&cluster.brokers()).await?;
        Ok(cluster)
    }

    /// Returns the configuration for a client of this cluster. You may change its timeout and limits.
    #[must_use]
    pub fn client_config(&self) -> sequor_client::Config {
        self.client_config.clone()
    }

    /// Returns the ids of all brokers, running or not, in ascending order from 1.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerId> {
        self.configs.keys().copied().collect()
    }

    /// Returns the directory with the cluster's files. It includes `context.toml`, with which the `sequor` command can
    /// use the cluster too.
    #[must_use]
    pub fn dir(&self) -> &ClusterDir {
        &self.dir
    }

    /// Returns the status that a broker reported after its last event-loop iteration, or `None` while the broker is
    /// down or recovering its log. Does not use the network.
    #[must_use]
    pub fn status(&self, id: BrokerId) -> Option<BrokerStatus> {
        match self.status_map.state(id) {
            Some(BrokerState::Serving(status, _)) => Some(*status),
            _ => None,
        }
    }

    /// Waits for a leader that a quorum follows, and returns its id. Ignores a paused leader, and a partitioned leader
    /// that has not stepped down yet.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::Timeout`] if the cluster's timeout expires, or [`ClusterError::Broker`] if a broker has
    /// failed.
    pub async fn leader(&self) -> Result<BrokerId, ClusterError> {
        self.wait_for_statuses("a leader", |statuses| {
            let awake = statuses.iter().filter(|(id, _)| !self.is_paused(**id));
            let awake = awake.map(|(id, status)| (*id, status.clone())).collect();
            broker_statuses::majority_leader(&awake, self.configs.len(), |one, other| {
                self.network.are_connected(one, other)
            })
        })
        .await
    }

    /// Waits until the cluster accepts writes: it has a leader, all brokers follow it, and their logs can
    /// grow.
    ///
    /// # Errors
    ///
    /// Fails like [`Cluster::leader`]. Also returns [`ClusterError::Full`] immediately if the log of a broker
    /// cannot grow.
    pub async fn ready(&self) -> Result<BrokerId, ClusterError> {
        let ready = |states: &BrokerStates| match (
            broker_statuses::find_failed_broker(states),
            broker_statuses::are_all_ready(states),
        ) {
            (Some((id, source)), _) => Some(Err(ClusterError::Broker { id, source })),
            (None, Err((id, lacking))) => Some(Err(ClusterError::Full { id, resource: lacking })),
            (None, Ok(are_ready)) => are_ready.then_some(Ok(())),
        };
        self.wait_for_states("the cluster to accept writes", ready).await?;
        self.leader().await
    }

    /// Waits until the statuses of the brokers satisfy `condition`, for example that one of them has applied the log up
    /// to some offset. `what` describes the condition in the timeout error.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::Timeout`] if the cluster's timeout expires, or [`ClusterError::Broker`] if a broker has
    /// failed.
    pub async fn wait_until(
        &self,
        what: &str,
        mut condition: impl FnMut(&BTreeMap<BrokerId, BrokerStatus>) -> bool,
    ) -> Result<(), ClusterError> {
        self.wait_for_statuses(what, |statuses| condition(statuses).then_some(())).await
    }

    /// Waits, without a timeout, until a broker fails. Returns [`ClusterError::Broker`] with the broker and the cause.
    pub async fn wait_for_failure(&self) -> ClusterError {
        let mut lifecycle = self.status_map.watch_lifecycle();
        loop {
            let failure = broker_statuses::find_failed_broker(&self.status_map.watch().borrow());
            if let Some((id, source)) = failure {
                return ClusterError::Broker { id, source };
            }
            lifecycle.changed().await.expect("the cluster owns the status map");
        }
    }

    /// Kills a broker, as SIGKILL does. The broker notifies no peer or client and writes nothing more; only the disk
    /// operation in progress completes. Has no effect on a stopped broker.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, [`ClusterError::Broker`] if the broker had already
    /// failed, or [`ClusterError::Timeout`] if it does not exit within the timeout.
    pub async fn kill(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.stop_broker(id, StopMode::Kill).await
    }

    /// Shuts a broker down gracefully, as SIGTERM does: it transfers leadership, completes the requests that it can,
    /// syncs, and notifies its clients and peers. Has no effect on a stopped broker.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, [`ClusterError::Broker`] if the broker had already
    /// failed, or [`ClusterError::Timeout`] if it does not exit within the timeout.
    pub async fn terminate(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.stop_broker(id, StopMode::Graceful).await
    }

    /// Restarts a stopped broker with its old directory and port, and waits until it has recovered its log.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, [`ClusterError::Running`] if the broker is running, or
    /// [`ClusterError::Broker`] if it fails to start.
    pub async fn restart(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.join_if_exited(id)?;
        {
            let mut threads = self.threads();
            let slot = threads.get_mut(&id).ok_or_else(|| self.no_such_broker_error(id))?;
            if matches!(slot, BrokerThreadSlot::Taken(_)) {
                return Err(ClusterError::Running { id });
            }
            // Discard the datagrams that were sent to the stopped broker.
            if let Some(socket) = self.reserved_sockets.get(&id) {
                while socket.recv(&mut [0]).is_ok() {}
            }
            *slot = BrokerThreadSlot::Taken(self.spawn_broker(id)?);
        }
        self.wait_until_serving(&[id]).await
    }

    /// Pauses a broker as SIGSTOP does, and waits until its thread blocks. Datagrams for the broker queue up in its
    /// socket until the buffer is full.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, [`ClusterError::NotRunning`] if the broker is stopped,
    /// or [`ClusterError::Timeout`] if it does not pause within the timeout.
    pub async fn pause(&self, id: BrokerId) -> Result<(), ClusterError> {
        let paused = self.with_running_thread(id, BrokerThread::pause)?;
        match timeout(self.wait_timeout, paused).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ClusterError::NotRunning { id }),
            Err(_) => Err(self.timeout_error(&format!("broker {id} to pause"))),
        }
    }

    /// Resumes a paused broker. Has no effect on a broker that is not paused.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id, or [`ClusterError::NotRunning`] if the broker is
    /// stopped.
    pub fn resume(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.with_running_thread(id, BrokerThread::resume)
    }

    /// Partitions these brokers from all others. Clients can still reach both sides. A new partition replaces the
    /// previous one. It lasts until [`Cluster::heal`], even across restarts.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn partition(&self, brokers: &[BrokerId]) -> Result<(), ClusterError> {
        if let Some(unknown_id) = brokers.iter().find(|id| !self.configs.contains_key(id)) {
            return Err(self.no_such_broker_error(*unknown_id));
        }
        self.network.set_partition(brokers);
        Ok(())
    }

    /// Ends the partition. QUIC and Raft retransmit the contents of the dropped datagrams.
    pub fn heal(&self) {
        self.network.set_partition(&[]);
    }

    /// Sets whether all datagrams from this broker to clients are dropped. Client requests still arrive, and the broker
    /// still executes them.
    ///
    /// QUIC retransmits data until it is acknowledged, so a dropped response arrives late, once `enabled` is false
    /// again. The response never arrives if the broker is killed first, or if the client closes the connection, which
    /// it does after the QUIC idle timeout.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::NoSuchBroker`] for an unknown id.
    pub fn drop_replies(&self, id: BrokerId, enabled: bool) -> Result<(), ClusterError> {
        if !self.configs.contains_key(&id) {
            return Err(self.no_such_broker_error(id));
        }
        self.network.set_muted_to_clients(id, enabled);
        Ok(())
    }

    /// Shuts all brokers down at the same time, as SIGTERM does, and waits for them.
    ///
    /// # Errors
    ///
    /// Returns [`ClusterError::Broker`] if a broker had failed. Returns [`ClusterError::Timeout`] if a broker does not
    /// exit within the timeout; the cluster is then killed.
    pub async fn stop(self) -> Result<(), ClusterError> {
        for slot in self.threads().values() {
            if let BrokerThreadSlot::Taken(thread) = slot {
                thread.signal_stop(StopMode::Graceful);
            }
        }

        let mut outcome = Ok(());
        for id in self.brokers() {
            outcome = outcome.and(self.wait_for_exit(id).await);
        }
        outcome
    }

    async fn stop_broker(&self, id: BrokerId, mode: StopMode) -> Result<(), ClusterError> {
        if !self.configs.contains_key(&id) {
            return Err(self.no_such_broker_error(id));
        }
        if let Some(BrokerThreadSlot::Taken(thread)) = self.threads().get(&id) {
            thread.signal_stop(mode);
        }
        self.wait_for_exit(id).await
    }

    /// Waits until a stopping broker has exited, and then frees its slot.
    async fn wait_for_exit(&self, id: BrokerId) -> Result<(), ClusterError> {
        let exit_result = |states: &BrokerStates| match states.get(&id) {
            Some(BrokerState::Exited(ended)) => Some(Ok(ended.clone())),
            Some(BrokerState::Opening | BrokerState::Serving(..)) => None,
            None => Some(Ok(Ok(()))),
        };
        let ended = self.wait_for_states(&format!("broker {id} to exit"), exit_result).await?;
        self.join_if_exited(id)?;
        ended.map_err(|source| ClusterError::Broker { id, source })
    }

    /// Waits until these brokers are serving requests.
    async fn wait_until_serving(&self, ids: &[BrokerId]) -> Result<(), ClusterError> {
        let all = |statuses: &BTreeMap<_, _>| ids.iter().all(|id| statuses.contains_key(id)).then_some(());
        self.wait_for_statuses("brokers to recover their logs", all).await
    }

    /// Waits until `check` returns a value for the statuses of the brokers. Fails if a broker has failed.
    async fn wait_for_statuses<T>(
        &self,
        what: &str,
        mut check: impl FnMut(&BTreeMap<BrokerId, BrokerStatus>) -> Option<T>,
    ) -> Result<T, ClusterError> {
        let check = |states: &BrokerStates| match broker_statuses::find_failed_broker(states) {
            Some((id, source)) => Some(Err(ClusterError::Broker { id, source })),
            None => check(&broker_statuses::serving_statuses(states)).map(Ok),
        };
        self.wait_for_states(what, check).await
    }

    async fn wait_for_states<T>(
        &self,
        what: &str,
        mut check: impl FnMut(&BrokerStates) -> Option<Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let mut receiver = self.status_map.watch();
        let found = async {
            loop {
                // Copy the states, because the callback may take other locks.
                let states = receiver.borrow_and_update().clone();
                if let Some(found) = check(&states) {
                    return found;
                }
                receiver.changed().await.expect("the cluster owns the status map");
            }
        };
        timeout(self.wait_timeout, found).await.unwrap_or_else(|_| Err(self.timeout_error(what)))
    }

    /// Starts a thread for a broker.
    fn spawn_broker(&self, id: BrokerId) -> Result<BrokerThread, ClusterError> {
        let start = BrokerThreadConfig {
            id,
            config: self.configs[&id].clone(),
            network: Arc::clone(&self.network),
            status_map: Arc::clone(&self.status_map),
            socket: self.reserved_sockets.get(&id).cloned(),
        };
        BrokerThread::start(start).map_err(|source| ClusterError::Thread { id, source })
    }

    /// Joins the thread of a broker and frees its slot, if the thread has exited.
    fn join_if_exited(&self, id: BrokerId) -> Result<(), ClusterError> {
        let mut threads = self.threads();
        let slot = threads.get_mut(&id).ok_or_else(|| self.no_such_broker_error(id))?;
        if !matches!(self.status_map.state(id), Some(BrokerState::Exited(_))) {
            return Ok(());
        }
        if let BrokerThreadSlot::Taken(thread) = std::mem::replace(slot, BrokerThreadSlot::Free)
            && thread.join(JOIN_TIMEOUT).is_err()
        {
            return Err(self.timeout_error(&format!("the thread of broker {id} to exit")));
        }
        self.status_map.remove(id);
        Ok(())
    }

    fn with_running_thread<T>(
        &self,
        id: BrokerId,
        act: impl FnOnce(&BrokerThread) -> T,
    ) -> Result<T, ClusterError> {
        match self.threads().get(&id) {
            Some(BrokerThreadSlot::Taken(thread)) => Ok(act(thread)),
            Some(BrokerThreadSlot::Free) => Err(ClusterError::NotRunning { id }),
            None => Err(self.no_such_broker_error(id)),
        }
    }

    fn is_paused(&self, id: BrokerId) -> bool {
        matches!(self.threads().get(&id), Some(BrokerThreadSlot::Taken(thread)) if thread.is_paused())
    }

    fn no_such_broker_error(&self, id: BrokerId) -> ClusterError {
        ClusterError::NoSuchBroker { id, count: self.configs.len() }
    }

    fn timeout_error(&self, what: &str) -> ClusterError {
        let states = broker_statuses::describe_states(&self.status_map.watch().borrow());
        ClusterError::Timeout { what: what.to_owned(), waited: self.wait_timeout, states }
    }

    fn threads(&self) -> MutexGuard<'_, BTreeMap<BrokerId, BrokerThreadSlot>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let threads = std::mem::take(&mut *self.threads());
        let running: Vec<_> = threads
            .into_iter()
            .filter_map(|(id, slot)| match slot {
                BrokerThreadSlot::Taken(thread) => Some((id, thread)),
                BrokerThreadSlot::Free => None,
            })
            .collect();
        for (_, thread) in &running {
            thread.signal_stop(StopMode::Kill);
        }

        let until = Instant::now() + DROP_TIMEOUT;
        for (id, thread) in running {
            if thread.join(until.saturating_duration_since(Instant::now())).is_err() {
                tracing::error!(broker = %id, "the broker thread did not exit: its disk may be hanging");
            }
        }
    }
}
