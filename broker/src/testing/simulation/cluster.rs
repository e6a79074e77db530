//! The simulated cluster as a program sees it: starts and stops brokers, injects faults, and shows the status
//! of each broker.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use sequor_client::{Client, Config, ConnectError};
use sequor_protocol::{BrokerId, Status};
use tokio::time::timeout;

use super::{process::SimulatedProcess, stage::Stage, weather::Weather};
use crate::{
    sim::embedded::{Embedded, Ending},
    testing::{
        board::{self, State},
        error::ClusterError,
    },
};

/// Longest wait for any operation of a cluster, in virtual time.
const DEADLINE: Duration = Duration::from_secs(30);
/// Longest time for which a disk can hang or by which a clock can jump.
const FAULT_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

/// A cluster in memory, in virtual time. The [module](super) explains it and has an example.
///
/// Cloning is cheap, and all clones are the same cluster. All methods take `&self`, so one task can inject
/// faults while another task appends. Use the cluster only in the program that [`simulate`](super::simulate)
/// runs; it ends with that program. All times are virtual.
#[derive(Clone, Debug)]
pub struct SimulatedCluster {
    stage: Arc<Stage>,
}

impl SimulatedCluster {
    pub(super) fn new(stage: Arc<Stage>) -> Self {
        Self { stage }
    }

    /// The configuration with which [`Client::connect`] reaches this cluster. It works nowhere else. You may
    /// change its deadline and limits; `tls` and `mtu` have no effect here.
    #[must_use]
    pub fn client_config(&self) -> Config {
        self.process().client_config()
    }

    /// A new process, whose clients and tasks can be frozen or cut off.
    #[must_use]
    pub fn process(&self) -> SimulatedProcess {
        SimulatedProcess::new(Arc::clone(&self.stage))
    }

    /// Makes a new client with the default limits.
    ///
    /// # Errors
    ///
    /// [`ConnectError::Unreachable`] if no broker answers for 30 s.
    pub async fn client(&self) -> Result<Client, ConnectError> {
        Client::connect(&self.client_config()).await
    }

    /// The ids of all brokers in ascending order from 1, running or not.
    #[must_use]
    pub fn brokers(&self) -> Vec<BrokerId> {
        self.stage.with(|world| world.members().iter().map(|member| member.id).collect())
    }

    /// Time since the beginning of the simulation.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.stage.elapsed()
    }

    /// Checksum of everything that has happened so far: the time of each event, each random number, and every
    /// byte between clients and brokers. Two runs of the same program with the same seed have the same
    /// checksum.
    #[must_use]
    pub fn trace(&self) -> u32 {
        self.stage.with(|world| world.trace())
    }

    /// The status of a broker; `None` while it is down.
    #[must_use]
    pub fn status(&self, id: BrokerId) -> Option<Status> {
        self.stage.with(|world| statuses(world).remove(&id))
    }

    /// Waits for a broker that leads and that a majority follows. It ignores a paused leader, and a leader
    /// that a partition has cut off but that has not noticed it yet.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Deadline`] after 30 s.
    pub async fn leader(&self) -> Result<BrokerId, ClusterError> {
        self.wait("a leader", leader).await
    }

    /// Waits until the statuses of the brokers fulfil a condition, for example that one of them has applied
    /// the log up to some offset. The error names the condition by the text `what`.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Deadline`] after 30 s.
    pub async fn wait_until(
        &self,
        what: &str,
        mut condition: impl FnMut(&BTreeMap<BrokerId, Status>) -> bool,
    ) -> Result<(), ClusterError> {
        self.wait(what, |world| condition(&statuses(world)).then_some(())).await
    }

    /// Ends a broker at once, as SIGKILL does. Everything it has written stays, synced or not. The broker
    /// stays down until [`SimulatedCluster::restart`]. A stopped broker stays down.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn kill(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.end(id, Ending::Kill)
    }

    /// Waits for a leader and kills it. Returns its id.
    ///
    /// # Errors
    ///
    /// As [`SimulatedCluster::leader`].
    pub async fn kill_leader(&self) -> Result<BrokerId, ClusterError> {
        let leader = self.leader().await?;
        self.kill(leader)?;
        Ok(leader)
    }

    /// Cuts the power of a broker's machine. The broker ends. Of all data that was written but not synced,
    /// each sector of 512 bytes is kept or lost, as the seed decides. If the broker was already killed, this
    /// also affects what it wrote before. To simulate a power failure of a whole site, cut the power of all
    /// brokers.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn cut_power(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.end(id, Ending::PowerCut)
    }

    /// Ends a broker as SIGTERM does: it hands leadership over, syncs, and ends within about half a second. A
    /// stopped broker stays down.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`]; [`ClusterError::Deadline`] after 30 s, if the broker is paused.
    pub async fn terminate(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.end(id, Ending::Terminate)?;
        self.wait(&format!("broker {id} to end"), |world| (!world.runs(id.0)).then_some(())).await
    }

    /// Starts a stopped broker again from its disk. The broker has read its log when this returns.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`]; [`ClusterError::Running`].
    pub fn restart(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.known(id)?;
        if self.runs(id) {
            return Err(ClusterError::Running { id });
        }
        self.stage.strike(|world| world.start(id.0));
        Ok(())
    }

    /// Pauses a broker as SIGSTOP does. Messages for the broker wait.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`] or [`ClusterError::NotRunning`].
    pub fn pause(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.running(id)?;
        self.stage.with(|world| world.pause(id.0));
        Ok(())
    }

    /// Lets a paused broker go on. Has no effect on a broker that is not paused.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`] or [`ClusterError::NotRunning`].
    pub fn resume(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.running(id)?;
        self.stage.strike(|world| world.resume(id.0));
        Ok(())
    }

    /// Cuts these brokers off from all others. Clients can still reach both sides. A new partition replaces
    /// everything that was cut before. It lasts until [`SimulatedCluster::heal`], also through restarts.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn partition(&self, island: &[BrokerId]) -> Result<(), ClusterError> {
        island.iter().try_for_each(|id| self.known(*id))?;
        let (inside, outside): (Vec<_>, Vec<_>) =
            self.brokers().into_iter().partition(|id| island.contains(id));
        self.stage.with(|world| {
            world.heal();
            for (one, other) in inside.iter().flat_map(|one| outside.iter().map(move |other| (one, other))) {
                world.cut(one.0, other.0);
                world.cut(other.0, one.0);
            }
        });
        Ok(())
    }

    /// Loses everything that the broker `from` sends to the broker `to`. The other direction still works.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn cut_link(&self, from: BrokerId, to: BrokerId) -> Result<(), ClusterError> {
        self.known(from)?;
        self.known(to)?;
        self.stage.with(|world| world.cut(from.0, to.0));
        Ok(())
    }

    /// Repairs all links. Lost messages stay lost, but Raft sends them again.
    pub fn heal(&self) {
        self.stage.with(Embedded::heal);
    }

    /// Changes the network for all messages that are sent from now on.
    pub fn set_weather(&self, weather: &Weather) {
        self.stage.with(|world| world.change(weather.of_world()));
    }

    /// Sets whether everything that this broker sends to clients is lost. The requests of clients still
    /// arrive, and the broker still executes them.
    ///
    /// A lost answer arrives late, once `lost` is false again. It never arrives if the broker ends first, or
    /// if `lost` was true for more than 5 s: a connection that was silent for that long is given up.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn drop_replies(&self, id: BrokerId, lost: bool) -> Result<(), ClusterError> {
        self.known(id)?;
        self.stage.with(|world| world.mute(id.0, lost));
        Ok(())
    }

    /// Breaks all connections of all clients. Everything on its way is lost. The clients reconnect by
    /// themselves.
    pub fn break_connections(&self) {
        self.stage.with(Embedded::break_connections);
    }

    /// For the given time, each write and each sync of a broker's disk takes from 50 ms to 2 s.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn hang_disk(&self, id: BrokerId, time: Duration) -> Result<(), ClusterError> {
        self.known(id)?;
        self.stage.with(|world| world.hang(id.0, micros(time)));
        Ok(())
    }

    /// Sets whether a broker's disk has no room for another segment of 2 MiB. The broker still has two spare
    /// segments as a reserve.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn fill_disk(&self, id: BrokerId, is_full: bool) -> Result<(), ClusterError> {
        self.known(id)?;
        self.stage.with(|world| world.fill(id.0, is_full));
        Ok(())
    }

    /// Lets a broker's monotonic clock jump forwards by the given time, and its wall clock by up to a day in
    /// either direction. If the broker leads, it ends all sessions that, by its clock, nobody has kept alive
    /// in time.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoSuchBroker`].
    pub fn jump_clock(&self, id: BrokerId, by: Duration) -> Result<(), ClusterError> {
        self.known(id)?;
        self.stage.with(|world| world.jump(id.0, micros(by)));
        Ok(())
    }

    fn end(&self, id: BrokerId, ending: Ending) -> Result<(), ClusterError> {
        self.known(id)?;
        self.stage.strike(|world| world.end(id.0, ending));
        Ok(())
    }

    async fn wait<T>(
        &self,
        what: &str,
        look: impl FnMut(&mut Embedded) -> Option<T>,
    ) -> Result<T, ClusterError> {
        timeout(DEADLINE, self.stage.wait(look)).await.map_err(|_| {
            let serving =
                |(status, readiness): (Status, _)| (status.id, State::Serving(status.into(), readiness));
            let said = self.stage.with(|world| world.said().map(serving).collect());
            let said = board::describe(&said);
            ClusterError::Deadline { what: what.to_owned(), waited: DEADLINE, said }
        })
    }

    fn known(&self, id: BrokerId) -> Result<(), ClusterError> {
        let count = self.brokers().len();
        match (1..=count as u64).contains(&id.0) {
            true => Ok(()),
            false => Err(ClusterError::NoSuchBroker { id, count }),
        }
    }

    fn runs(&self, id: BrokerId) -> bool {
        self.stage.with(|world| world.runs(id.0))
    }

    fn running(&self, id: BrokerId) -> Result<(), ClusterError> {
        self.known(id)?;
        if self.runs(id) { Ok(()) } else { Err(ClusterError::NotRunning { id }) }
    }
}

fn statuses(world: &Embedded) -> BTreeMap<BrokerId, Status> {
    world.statuses().map(|status| (status.id, status)).collect()
}

fn leader(world: &mut Embedded) -> Option<BrokerId> {
    let members = world.members().len();
    let mut awake = statuses(world);
    awake.retain(|id, _| !world.is_paused(id.0));
    board::leader(&awake, members, |one, other| world.connects(one.0, other.0))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.min(FAULT_MAX).as_micros()).expect("a century has fewer than 2^64 microseconds")
}
