//! A simulated process: a group of clients and tasks that can be frozen or disconnected together.

use std::{mem, path::PathBuf, sync::Arc, task::Waker, time::Duration};

use sequor_client::{Client, Config, ConnectError, TlsFiles, network::test_transport::run_pausable};
use tokio::{task::JoinHandle, time::sleep};

use super::{simulator_handle::SimulationBridge, transport::SimTransport};

/// Idle timeout after which both ends close a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A process that uses the cluster, from [`SimulatedCluster::process`](super::SimulatedCluster::process). Cloning is
/// cheap, and all clones are the same process.
///
/// ```
/// use std::time::Duration;
/// use sequor_sim::simulate;
///
/// simulate(7, 3, |cluster| async move {
///     let process = cluster.process();
///     let lock = process.client().await.unwrap().lock("deploy").acquire().await.unwrap();
///     process.freeze();
///     // The lease of the frozen process expires after 10 s.
///     let next = cluster.client().await.unwrap().lock("deploy").acquire().await.unwrap();
///     assert!(next.token() > lock.token() && lock.lease().remaining() == Duration::ZERO);
/// });
/// ```
#[derive(Clone, Debug)]
pub struct SimulatedProcess {
    transport: Arc<SimTransport>,
}

impl SimulatedProcess {
    pub(super) fn new(bridge: Arc<SimulationBridge>) -> Self {
        Self { transport: Arc::new(SimTransport { bridge, faults: Arc::default() }) }
    }

    /// Returns the configuration for a client of this process. `tls` and `mtu` have no effect here.
    #[must_use]
    pub fn client_config(&self) -> Config {
        let none = PathBuf::new;
        let tls = TlsFiles { ca: none(), cert: none(), key: none() };
        let (cluster, brokers) =
            self.transport.bridge.with_cluster(|world| (world.cluster_id(), world.members()));
        let mut config = Config::new(cluster, brokers, tls);
        config.test_transport = Some(Arc::clone(&self.transport) as _);
        config
    }

    /// Connects a new client of this process, with the default limits.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectError`] if no broker responds within 30 s, or if the brokers reject the certificate.
    pub async fn client(&self) -> Result<Client, ConnectError> {
        Client::connect(&self.client_config()).await
    }

    /// Spawns a task that belongs to this process. A task from `tokio::spawn` belongs to no process, and is never
    /// frozen.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        tokio::spawn(run_pausable(Arc::clone(&self.transport) as _, Box::pin(task)))
    }

    /// Freezes the process as SIGSTOP does: its tasks and clients stop running, but its clock continues. After 5 s the
    /// brokers close its connections. To the cluster, a process that is never thawed looks like a killed one.
    pub fn freeze(&self) {
        let mut state = self.transport.faults.state();
        if state.current_freeze_id.is_some() {
            return;
        }

        state.freeze_count += 1;
        state.current_freeze_id = Some(state.freeze_count);
        let freeze = state.current_freeze_id;
        let process = self.clone();
        tokio::spawn(async move {
            sleep(IDLE_TIMEOUT).await;
            if process.transport.faults.state().current_freeze_id == freeze {
                process.close_connections(&process.blackhole_connections());
            }
        });
    }

    /// Resumes a frozen process. Has no effect if the process is not frozen.
    pub fn thaw(&self) {
        let mut state = self.transport.faults.state();
        state.current_freeze_id = None;
        state.frozen_task_wakers.drain(..).for_each(Waker::wake);
    }

    /// Disconnects the process from the network. All messages on its connections are lost. Its clients notice after 5
    /// s.
    pub fn cut_off(&self) {
        self.transport.faults.state().is_network_cut_off = true;
        let blackholed = self.blackhole_connections();
        let process = self.clone();
        tokio::spawn(async move {
            sleep(IDLE_TIMEOUT).await;
            process.close_connections(&blackholed);
        });
    }

    /// Restores the network of the process. Its clients reconnect automatically.
    pub fn reconnect(&self) {
        self.transport.faults.state().is_network_cut_off = false;
    }

    /// Sets whether the certificate of the process has expired. Established connections keep working. The brokers
    /// reject new connections, as real brokers do.
    pub fn set_certificate_expired(&self, has_expired: bool) {
        self.transport.faults.state().has_expired_certificate = has_expired;
    }

    /// Makes the current connections drop all frames, and returns their ids.
    fn blackhole_connections(&self) -> Vec<u64> {
        mem::take(&mut self.transport.faults.state().live_connection_ids)
    }

    fn close_connections(&self, connections: &[u64]) {
        self.transport.bridge.with_cluster(|world| {
            connections.iter().for_each(|connection| world.close_connection(*connection));
        });
    }
}
