//! An embedded cluster: starts and stops its brokers, injects faults, and shows the status of each broker.

use std::{
    collections::BTreeMap,
    net::UdpSocket,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use sequor_protocol::{BrokerId, Status};
use tempfile::TempDir;
use tokio::time::timeout;

use super::{
    board::{self, Board, State, States},
    builder::{Builder, Plan},
    error::ClusterError,
    network::Network,
    seat::{End, Seat, Start},
};
use crate::{config::Config, setup::ClusterDir};

/// Longest wait for all threads to end when a cluster is dropped. A thread that is still busy after that,
/// because its disk does not answer, is left running.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a thread that has already reported its end.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A whole cluster in this process. The [module](super) explains it and has an example.
///
/// All methods take `&self`, so one task can inject faults while another task appends. Call the methods in a
/// tokio runtime of either flavour, with time enabled. Dropping the cluster kills its running brokers, waits
/// for their threads, and removes its files. The files stay if you chose their directory.
///
/// # Invariants
///
/// - Only one thread at a time uses a data directory: a broker is started again only after its previous
///   thread has ended.
/// - A new cluster keeps the ports of its brokers for as long as it lives, so that nobody takes the one of a stopped
///   broker.
#[derive(Debug)]
pub struct Cluster {
    seats: Mutex<BTreeMap<BrokerId, Slot>>,
    /// The sockets that keep the ports. Empty if the cluster was there before: each broker then binds its own.
    sockets: BTreeMap<BrokerId, Arc<UdpSocket>>,
    configs: BTreeMap<BrokerId, Config>,
    network: Arc<Network>,
    board: Arc<Board>,
    dir: ClusterDir,
    client: sequor_client::Config,
    deadline: Duration,
    /// Dropped after the threads have ended.
    _temporary: Option<TempDir>,
}

/// Whether a broker has a thread.
#[derive(Debug)]
enum Slot {
    /// The broker has a thread, which may have ended by itself.
    Taken(Seat),
    /// The broker has no thread.
    Free,
}

impl Cluster {
    /// Starts a cluster with this number of brokers, in a temporary directory, on free ports of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// See [`Builder::start`].
    pub async fn start(brokers: u64) -> Result<Self, ClusterError> {
        Self::builder().brokers(brokers).start().await
    }

    /// Configures a cluster that differs from the default.
    pub fn builder() -> Builder {
        Builder::new()
    }

    pub(super) async fn run(plan: Plan) -> Result<Self, ClusterError> {
        let Plan { temporary, dir, configs, sockets, client, deadline } = plan;
        let configs: BTreeMap<_, _> = configs.into_iter().collect();
        let cluster = Self {
            seats: Mutex::default(),
            sockets: configs.keys().copied().zip(sockets.into_iter().map(Arc::new)).collect(),
            configs,
            network: Arc::new(Network::new(dir.brokers())),
            board: Arc::default(),
            dir,
            client,
            deadline,
            _temporary: temporary,
        };
        for id in cluster.configs.keys() {
            let seat = cluster.seat(*id)?;
            cluster.seats().insert(*id, Slot::Taken(seat));
        }
        cluster.serving(&cluster.brokers()).await?;
        Ok(cluster)
    }

    /// The configuration for a client of this cluster. You may change its deadline and limits.
    #[must_use]
    pub fn client_config(&self) -> sequor_client::Config {
        self.client.clone()
    }

    /// The ids of all brokers in ascending order from 1, running or not.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerId> {
        self.configs.keys().copied().collect()
    }

    /// The directory with the cluster's files. It includes `context.toml`, with which the command `sequor`
    /// can use the cluster too.
    #[must_use]
    pub fn dir(&self) -> &ClusterDir {
        &self.dir
    }

    /// The status that a broker reported after its last pass. `None` while the broker is down or reads its
    /// log. Does not use the network.
    #[must_use]
    pub fn status(&self, id: BrokerId) -> Option<Status> {
        match self.board.state(id) {
            Some(State::Serving(status, _)) => Some(*status),
            _ => None,
        }
    }

    /// Waits for a broker that leads and that a majority follows. It ignores a paused leader, and a leader
    /// that a partition has cut off but that has not noticed it yet.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Deadline`], or [`ClusterError::Broker`] if a broker ended by itself.
    pub async fn leader(&self) -> Result<BrokerId, ClusterError> {
        self.find("a leader", |statuses| {
            let awake = statuses.iter().filter(|(id, _)| !self.is_paused(**id));
            let awake = awake.map(|(id, status)| (*id, status.clone())).collect();
            board::leader(&awake, self.configs.len(), |one, other| self.network.connects(one, other))
        })
        .await
    }

    /// Waits until the cluster accepts writes: it has a leader, all brokers follow it, and their logs can
    /// grow.
    ///
    /// # Errors
    ///
    /// As [`Cluster::leader`]. Also [`ClusterError::Full`], at once, if the log of a broker cannot grow.
    pub async fn ready(&self) -> Result<BrokerId, ClusterError> {
        let ready = |states: &States| match (board::failure(states), board::readiness(states)) {
            (Some((id, source)), _) => Some(Err(ClusterError::Broker { id, source })),
            (None, Err((id, lacking))) => Some(Err(ClusterError::Full { id, lacking })),
            (None, Ok(are_ready)) => are_ready.then_some(Ok(())),
        };
        self.wait("the cluster to take writes", ready).await?;
        self.leader().await
    }

    /// Waits until the statuses of the brokers fulfil a condition, for example that one of them has applied
    /// the log up to some offset. The error names the condition by the text `what`.
    ///
    /// # Errors
    ///
    /// As [`Cluster::leader`].
    pub async fn wait_until(
        &self,
        what: &str,
        mut condition: impl FnMut(&BTreeMap<BrokerId, Status>) -> bool,
    ) -> Result<(), ClusterError> {
        self.find(what, |statuses| condition(statuses).then_some(())).await
    }

    /// Waits, without a deadline, until a broker ends although nobody told it to. Returns which broker, and
    /// why.
    pub async fn failure(&self) -> ClusterError {
        let mut turns = self.board.turns();
        loop {
            let failure = board::failure(&self.board.watch().borrow());
            if let Some((id, source)) = failure {
                return ClusterError::Broker { id, source };
            }
            turns.changed().await.expect("the board is this cluster's own");
        }
    }

    /// Ends a broker at once, as SIGKILL does. The broker tells nobody and writes nothing more; only the disk
    /// operation in progress is finished. A stopped broker stays down.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`]; [`ClusterError::Broker`] if the broker had already ended by itself;
    /// [`ClusterError::Deadline`].
    pub async fn kill(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.end(id, End::Die).await
    }

    /// Ends a broker as SIGTERM does: it hands leadership over, answers what it can, syncs, and tells its
    /// clients and peers. A stopped broker stays down.
    ///
    /// # Errors
    ///
    /// As [`Cluster::kill`].
    pub async fn terminate(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.end(id, End::Stop).await
    }

    /// Starts a stopped broker again, with its old directory and port. Waits until it has read its log.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`]; [`ClusterError::Running`]; [`ClusterError::Broker`] if the broker does
    /// not start.
    pub async fn restart(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.clear(id)?;
        {
            let mut seats = self.seats();
            let slot = seats.get_mut(&id).ok_or_else(|| self.no_such_broker(id))?;
            if matches!(slot, Slot::Taken(_)) {
                return Err(ClusterError::Running { id });
            }
            // What was sent to the dead broker is lost.
            if let Some(socket) = self.sockets.get(&id) {
                while socket.recv(&mut [0]).is_ok() {}
            }
            *slot = Slot::Taken(self.seat(id)?);
        }
        self.serving(&[id]).await
    }

    /// Pauses a broker as SIGSTOP does, and waits until its thread blocks. Datagrams for the broker wait in
    /// its socket, as long as there is room.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`], [`ClusterError::NotRunning`] or [`ClusterError::Deadline`].
    pub async fn pause(&self, id: BrokerId) -> Result<(), ClusterError> {
        let stands = self.running(id, Seat::pause)?;
        match timeout(self.deadline, stands).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ClusterError::NotRunning { id }),
            Err(_) => Err(self.too_late(&format!("broker {id} to stand still"))),
        }
    }

    /// Lets a paused broker go on. Has no effect on a broker that is not paused.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`] or [`ClusterError::NotRunning`].
    pub fn resume(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.running(id, Seat::resume)
    }

    /// Cuts these brokers off from all others. Clients can still reach both sides. A new partition replaces
    /// the previous one. It lasts until [`Cluster::heal`], also through restarts.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn partition(&self, island: &[BrokerId]) -> Result<(), ClusterError> {
        if let Some(stranger) = island.iter().find(|id| !self.configs.contains_key(id)) {
            return Err(self.no_such_broker(*stranger));
        }
        self.network.set_island(island);
        Ok(())
    }

    /// Ends the partition. Lost datagrams stay lost, but QUIC and Raft send their content again.
    pub fn heal(&self) {
        self.network.set_island(&[]);
    }

    /// Sets whether everything that this broker sends to clients is lost. The requests of clients still
    /// arrive, and the broker still executes them.
    ///
    /// QUIC resends data until it is acknowledged. So a lost answer arrives late, once `lost` is false again.
    /// The answer never arrives if the broker is killed first, or if the client gives up the connection. A
    /// client does that after [`IDLE_TIMEOUT`](transport::IDLE_TIMEOUT).
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn drop_replies(&self, id: BrokerId, lost: bool) -> Result<(), ClusterError> {
        if !self.configs.contains_key(&id) {
            return Err(self.no_such_broker(id));
        }
        self.network.set_muted(id, lost);
        Ok(())
    }

    /// Stops all brokers at the same time, as SIGTERM does, and waits for them.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Broker`] if a broker had ended by itself. [`ClusterError::Deadline`] if a broker does
    /// not end in time; the cluster is then killed.
    pub async fn stop(self) -> Result<(), ClusterError> {
        for slot in self.seats().values() {
            if let Slot::Taken(seat) = slot {
                seat.end(End::Stop);
            }
        }
        let mut outcome = Ok(());
        for id in self.brokers() {
            outcome = outcome.and(self.ended(id).await);
        }
        outcome
    }

    async fn end(&self, id: BrokerId, how: End) -> Result<(), ClusterError> {
        if !self.configs.contains_key(&id) {
            return Err(self.no_such_broker(id));
        }
        if let Some(Slot::Taken(seat)) = self.seats().get(&id) {
            seat.end(how);
        }
        self.ended(id).await
    }

    /// Waits until a broker that was told to end has ended, and then frees its slot.
    async fn ended(&self, id: BrokerId) -> Result<(), ClusterError> {
        let how = |states: &States| match states.get(&id) {
            Some(State::Ended(ended)) => Some(Ok(ended.clone())),
            Some(State::Opening | State::Serving(..)) => None,
            None => Some(Ok(Ok(()))),
        };
        let ended = self.wait(&format!("broker {id} to end"), how).await?;
        self.clear(id)?;
        ended.map_err(|source| ClusterError::Broker { id, source })
    }

    /// Waits until these brokers serve.
    async fn serving(&self, ids: &[BrokerId]) -> Result<(), ClusterError> {
        let all = |statuses: &BTreeMap<_, _>| ids.iter().all(|id| statuses.contains_key(id)).then_some(());
        self.find("brokers to read their logs", all).await
    }

    /// Waits until `look` finds something in the states of the brokers. Fails if a broker has failed.
    async fn find<T>(
        &self,
        what: &str,
        mut look: impl FnMut(&BTreeMap<BrokerId, Status>) -> Option<T>,
    ) -> Result<T, ClusterError> {
        let look = |states: &States| match board::failure(states) {
            Some((id, source)) => Some(Err(ClusterError::Broker { id, source })),
            None => look(&board::statuses(states)).map(Ok),
        };
        self.wait(what, look).await
    }

    async fn wait<T>(
        &self,
        what: &str,
        mut look: impl FnMut(&States) -> Option<Result<T, ClusterError>>,
    ) -> Result<T, ClusterError> {
        let mut watched = self.board.watch();
        let found = async {
            loop {
                // Copy the states, because the caller may take other locks while it looks at them.
                let states = watched.borrow_and_update().clone();
                if let Some(found) = look(&states) {
                    return found;
                }
                watched.changed().await.expect("the board is this cluster's own");
            }
        };
        timeout(self.deadline, found).await.unwrap_or_else(|_| Err(self.too_late(what)))
    }

    /// Starts a thread for a broker.
    fn seat(&self, id: BrokerId) -> Result<Seat, ClusterError> {
        let start = Start {
            id,
            config: self.configs[&id].clone(),
            network: Arc::clone(&self.network),
            board: Arc::clone(&self.board),
            socket: self.sockets.get(&id).cloned(),
        };
        Seat::start(start).map_err(|source| ClusterError::Thread { id, source })
    }

    /// If the thread of a broker has ended, frees its slot.
    fn clear(&self, id: BrokerId) -> Result<(), ClusterError> {
        let mut seats = self.seats();
        let slot = seats.get_mut(&id).ok_or_else(|| self.no_such_broker(id))?;
        if !matches!(self.board.state(id), Some(State::Ended(_))) {
            return Ok(());
        }
        if let Slot::Taken(seat) = std::mem::replace(slot, Slot::Free)
            && seat.join(JOIN_TIMEOUT).is_err()
        {
            return Err(self.too_late(&format!("the thread of broker {id} to end")));
        }
        self.board.clear(id);
        Ok(())
    }

    fn running<T>(&self, id: BrokerId, act: impl FnOnce(&Seat) -> T) -> Result<T, ClusterError> {
        match self.seats().get(&id) {
            Some(Slot::Taken(seat)) => Ok(act(seat)),
            Some(Slot::Free) => Err(ClusterError::NotRunning { id }),
            None => Err(self.no_such_broker(id)),
        }
    }

    fn is_paused(&self, id: BrokerId) -> bool {
        matches!(self.seats().get(&id), Some(Slot::Taken(seat)) if seat.is_paused())
    }

    fn no_such_broker(&self, id: BrokerId) -> ClusterError {
        ClusterError::NoSuchBroker { id, count: self.configs.len() }
    }

    fn too_late(&self, what: &str) -> ClusterError {
        let said = board::describe(&self.board.watch().borrow());
        ClusterError::Deadline { what: what.to_owned(), waited: self.deadline, said }
    }

    fn seats(&self) -> MutexGuard<'_, BTreeMap<BrokerId, Slot>> {
        self.seats.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let seats = std::mem::take(&mut *self.seats());
        let running: Vec<_> = seats
            .into_iter()
            .filter_map(|(id, slot)| match slot {
                Slot::Taken(seat) => Some((id, seat)),
                Slot::Free => None,
            })
            .collect();
        for (_, seat) in &running {
            seat.end(End::Die);
        }
        let until = Instant::now() + DROP_TIMEOUT;
        for (id, seat) in running {
            if seat.join(until.saturating_duration_since(Instant::now())).is_err() {
                tracing::error!(broker = %id, "its thread does not end: its disk may not answer");
            }
        }
    }
}
