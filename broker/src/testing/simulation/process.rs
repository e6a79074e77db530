//! A process of the program in virtual time: its clients and tasks can be frozen or cut off together.

use std::{mem, path::PathBuf, sync::Arc, task::Waker, time::Duration};

use sequor_client::{Client, Config, ConnectError, TlsFiles, network::carrier::awake};
use tokio::{task::JoinHandle, time::sleep};

use super::{stage::Stage, wire::Wires};

/// After this much silence, both ends give a connection up.
const PATIENCE: Duration = Duration::from_secs(5);

/// A process that uses the cluster, from [`SimulatedCluster::process`](super::SimulatedCluster::process). Cloning is
/// cheap, and all clones are the same process.
///
/// ```
/// use std::time::Duration;
/// use sequor_broker::testing::simulate;
///
/// simulate(7, 3, |cluster| async move {
///     let process = cluster.process();
///     let lock = process.client().await.unwrap().lock("deploy").acquire().await.unwrap();
///     process.freeze();
///     // The lease of the frozen process ends after 10 s.
///     let next = cluster.client().await.unwrap().lock("deploy").acquire().await.unwrap();
///     assert!(next.token() > lock.token() && lock.lease().left() == Duration::ZERO);
/// });
/// ```
#[derive(Clone, Debug)]
pub struct SimulatedProcess {
    wires: Arc<Wires>,
}

impl SimulatedProcess {
    pub(super) fn new(stage: Arc<Stage>) -> Self {
        Self { wires: Arc::new(Wires { stage, condition: Arc::default() }) }
    }

    /// The configuration of a client of this process. `tls` and `mtu` have no effect here.
    #[must_use]
    pub fn client_config(&self) -> Config {
        let none = PathBuf::new;
        let tls = TlsFiles { ca: none(), cert: none(), key: none() };
        let (cluster, brokers) = self.wires.stage.with(|world| (world.cluster(), world.members()));
        let mut config = Config::new(cluster, brokers, tls);
        config.carrier = Some(Arc::clone(&self.wires) as _);
        config
    }

    /// Makes a new client of this process, with the default limits.
    ///
    /// # Errors
    ///
    /// [`ConnectError`], if no broker answers for 30 s or takes the certificate.
    pub async fn client(&self) -> Result<Client, ConnectError> {
        Client::connect(&self.client_config()).await
    }

    /// Starts a task of this process. A task that `tokio::spawn` starts belongs to no process, and is never frozen.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        tokio::spawn(awake(Arc::clone(&self.wires) as _, Box::pin(task)))
    }

    /// Freezes the process as SIGSTOP does: its tasks and its clients stand still, and its clock goes on. After 5 s the
    /// brokers give its connections up. To the cluster, a process that never wakes up is a killed one.
    pub fn freeze(&self) {
        let mut state = self.wires.condition.state();
        if state.frozen.is_some() {
            return;
        }
        state.freezes += 1;
        state.frozen = Some(state.freezes);
        let (freeze, process) = (state.frozen, self.clone());
        tokio::spawn(async move {
            sleep(PATIENCE).await;
            if process.wires.condition.state().frozen == freeze {
                process.close(&process.silence());
            }
        });
    }

    /// Lets a frozen process go on. Has no effect on another one.
    pub fn thaw(&self) {
        let mut state = self.wires.condition.state();
        state.frozen = None;
        state.sleepers.drain(..).for_each(Waker::wake);
    }

    /// Takes the network away from the process. Everything on its connections is lost. Its clients notice it after 5 s.
    pub fn cut_off(&self) {
        self.wires.condition.state().is_cut_off = true;
        let (silent, process) = (self.silence(), self.clone());
        tokio::spawn(async move {
            sleep(PATIENCE).await;
            process.close(&silent);
        });
    }

    /// Gives the network back. The clients make new connections by themselves.
    pub fn reconnect(&self) {
        self.wires.condition.state().is_cut_off = false;
    }

    /// Sets whether the certificate of the process has expired. Connections that stand go on. The brokers refuse each
    /// new one, as real ones do.
    pub fn expire_certificate(&self, has_expired: bool) {
        self.wires.condition.state().has_expired_certificate = has_expired;
    }

    /// Lets the present connections carry nothing any more, and returns them.
    fn silence(&self) -> Vec<u64> {
        mem::take(&mut self.wires.condition.state().connections)
    }

    fn close(&self, connections: &[u64]) {
        self.wires.stage.with(|world| connections.iter().for_each(|connection| world.close(*connection)));
    }
}
