//! Deterministic simulation: a cluster in memory and in virtual time, which your program uses like a real cluster. The
//! same seed reproduces the same run.
//!
//! ```
//! use std::time::Duration;
//! use sequor_sim::simulate;
//! use sequor_client::Record;
//!
//! // In a plain `#[test]`: no runtime, no port, no file, no thread.
//! let elapsed = simulate(7, 3, |cluster| async move {
//!     let client = cluster.client().await?;
//!     let producer = client.producer("orders").open().await?;
//!     producer.append(Record::new("first")).await?;
//!
//!     let leader = cluster.leader().await?;
//!     cluster.kill(leader)?;
//!     let receipt = producer.append(Record::new("second")).await?;            // another broker has taken over
//!     assert_eq!(receipt.first_offset.0, 1);
//!
//!     cluster.restart(leader)?;
//!     tokio::time::sleep(Duration::from_secs(3600)).await;                    // virtual time: returns at once
//!     Ok::<_, Box<dyn std::error::Error>>(cluster.elapsed())
//! });
//! assert!(elapsed.unwrap() > Duration::from_secs(3600));
//! ```
//!
//! The brokers run in the project's own simulator. They execute the same core as `sequor serve`, and write the real log
//! format to in-memory disks. The client is the normal [`Client`](sequor_client::Client). Only the I/O layer is left
//! out: QUIC, TLS, files and threads. To include that layer, use [`Cluster`](sequor_broker::testing::Cluster), whose
//! methods have the same names.
//!
//! # Time
//!
//! The program runs on tokio's paused clock. When all tasks are idle, the clock jumps to the next timer, whether that
//! is a millisecond or a day away. So use [`tokio::time`], not [`std::time`] or [`std::thread::sleep`]. Do not change
//! the clock itself (`tokio::time::advance`, `resume`). The program sees whole milliseconds, like all tokio timers. The
//! simulated brokers and network have microsecond resolution.
//!
//! The simulator skips periods in which the brokers would exchange only heartbeats. Idle time is therefore cheap, but
//! not free: each timer of a client still fires, and each lease renewal is a request. Nothing is skipped while a link
//! is cut. `examples/month.rs` measures the cost of a simulated month. Unoptimised code takes ten times as long, so add
//! this to your `Cargo.toml`:
//!
//! ```toml
//! [profile.dev.package."*"]
//! opt-level = 2
//! ```
//!
//! # Determinism
//!
//! The seed determines the network and disk latencies, the elections, what a power cut loses, and all randomness in the
//! clients. [`SimulatedCluster::trace_checksum`] is a checksum of everything that happened, so you can compare two
//! runs. A run is only as deterministic as your program. Avoid these sources of nondeterminism:
//!
//! * threads, `tokio::task::spawn_blocking`, the system clocks, the iteration order of a `HashMap`;
//! * `tokio::select!` without `biased;`, because tokio randomly chooses the branch that it checks first. tokio also
//!   randomly chooses the order in which several waiters of one `tokio::sync::watch` wake up.
//!
//! During the run, the simulator checks sequor's invariants. It looks for two leaders in one term, for committed
//! entries that are not durable on a quorum, and for diverging logs. On a violation, the simulation panics and
//! describes it. That is a bug in sequor.
//!
//! # Faults
//!
//! | method | effect |
//! |---|---|
//! | [`kill`], [`kill_leader`], [`restart`] | the process crashes; a restart recovers what it had written |
//! | [`cut_power`] | the power fails: each sector that was not synced is kept or lost |
//! | [`terminate`] | the broker transfers leadership and shuts down |
//! | [`pause`], [`resume`] | the broker freezes while the other brokers continue without it |
//! | [`partition`], [`cut_link`], [`heal`] | brokers cannot reach each other, in both directions or in one |
//! | [`set_network_profile`] | the network delays, drops or duplicates messages |
//! | [`drop_replies`] | the broker writes the record, but its response is lost |
//! | [`break_connections`] | all clients must reconnect |
//! | [`hang_disk`], [`fill_disk`] | a disk takes seconds, or is full |
//! | [`jump_clock`] | the clock jumps, as after a virtual machine was suspended |
//! | [`SimulatedProcess::freeze`], [`SimulatedProcess::cut_off`] | a *client* freezes, or loses its network |
//! | [`SimulatedProcess::set_certificate_expired`] | a client keeps its connections, but cannot open new ones |
//!
//! [`kill`]: SimulatedCluster::kill
//! [`kill_leader`]: SimulatedCluster::kill_leader
//! [`restart`]: SimulatedCluster::restart
//! [`cut_power`]: SimulatedCluster::cut_power
//! [`terminate`]: SimulatedCluster::terminate
//! [`pause`]: SimulatedCluster::pause
//! [`resume`]: SimulatedCluster::resume
//! [`partition`]: SimulatedCluster::partition
//! [`cut_link`]: SimulatedCluster::cut_link
//! [`heal`]: SimulatedCluster::heal
//! [`set_network_profile`]: SimulatedCluster::set_network_profile
//! [`drop_replies`]: SimulatedCluster::drop_replies
//! [`break_connections`]: SimulatedCluster::break_connections
//! [`hang_disk`]: SimulatedCluster::hang_disk
//! [`fill_disk`]: SimulatedCluster::fill_disk
//! [`jump_clock`]: SimulatedCluster::jump_clock
//!
//! | file | contents |
//! |---|---|
//! | `cluster.rs` | the cluster as the program sees it |
//! | `client_process.rs` | a part of the program that can be frozen or cut off |
//! | `process_faults.rs` | the faults that currently affect such a process |
//! | `simulator_handle.rs` | connects the simulated world to the program: one lock, and tokio's clock |
//! | `transport.rs` | the connections between clients and brokers |
//! | `network_profile.rs` | the latency and fault rates of the network |

mod client_process;
mod cluster;
mod network_profile;
mod process_faults;
mod simulator_handle;
mod transport;

use std::{pin::Pin, sync::Arc, time::Duration};

use sequor_protocol::TopicRetention;
use sequor_protocol::limits::MEMBERS_MAX;

use self::simulator_handle::{ShutdownGuard, SimulationBridge};
pub use self::{
    client_process::SimulatedProcess, cluster::SimulatedCluster, network_profile::NetworkProfile,
};
use crate::embedded_cluster::EmbeddedSettings;

/// Default limit of virtual time for a program. A program that runs longer is probably stuck.
const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Runs `program` against a simulated cluster with this number of brokers, and returns its result. The seed determines
/// all randomness. The [module documentation](self) has an example.
///
/// The brokers start together with the program, and elect a leader within about a second of virtual time. They stop
/// when the program returns, and so do all tasks that the program has spawned.
///
/// # Panics
///
/// Panics if the program panics (the seed is printed), if it has not finished after a virtual week, or if an invariant
/// is violated. Also panics with fewer than 1 or more than [`MEMBERS_MAX`] brokers, or when called inside a tokio
/// runtime: use `#[test]`, not `#[tokio::test]`.
pub fn simulate<T, P>(seed: u64, brokers: u64, program: impl FnOnce(SimulatedCluster) -> P) -> T
where
    P: Future<Output = T>,
{
    SimulationBuilder::new(seed).brokers(brokers).run(program)
}

type BoxedProgram<'a> = Box<dyn FnOnce(SimulatedCluster) -> Pin<Box<dyn Future<Output = ()> + 'a>> + 'a>;

/// A builder for a simulation. Use it to change the defaults of [`simulate`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `run`"]
pub struct SimulationBuilder {
    seed: u64,
    time_limit: Duration,
    settings: EmbeddedSettings,
}

impl SimulationBuilder {
    /// Creates a simulation with this seed and three brokers.
    pub fn new(seed: u64) -> Self {
        let settings = EmbeddedSettings {
            broker_count: 3,
            retention: TopicRetention::FOREVER,
            network: NetworkProfile::default().to_conditions(),
            has_production_timers: false,
        };
        Self { seed, time_limit: DEFAULT_TIME_LIMIT, settings }
    }

    /// Sets the number of brokers, from 1 to [`MEMBERS_MAX`].
    pub fn brokers(mut self, brokers: u64) -> Self {
        self.settings.broker_count = brokers;
        self
    }

    /// Sets the maximum virtual time of the program, after which the simulation panics. Default: 7 days.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Sets the cluster's default retention to this age. By default, topics keep all records.
    pub fn retention(mut self, age: Duration) -> Self {
        let age_ms = Some(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        self.settings.retention = TopicRetention::Own { age_ms, bytes: None };
        self
    }

    /// Sets the profile with which the network starts. [`SimulatedCluster::set_network_profile`] changes it later.
    pub fn network_profile(mut self, profile: &NetworkProfile) -> Self {
        self.settings.network = profile.to_conditions();
        self
    }

    /// Gives the brokers the default timers of `sequor serve`: a heartbeat every 30 ms, and a minimum election timeout
    /// of 150 ms. Otherwise they have the 50 and 500 ms of test clusters, which take less work to simulate.
    pub fn production_timers(mut self) -> Self {
        self.settings.has_production_timers = true;
        self
    }

    /// Runs the program.
    ///
    /// # Panics
    ///
    /// Panics in the same cases as [`simulate`].
    pub fn run<T, P>(self, program: impl FnOnce(SimulatedCluster) -> P) -> T
    where
        P: Future<Output = T>,
    {
        let mut output = None;
        let slot = &mut output;
        self.run_boxed(Box::new(|cluster| Box::pin(async move { *slot = Some(program(cluster).await) })));
        output.expect("the program has finished")
    }

    /// The non-generic part of `run`, so that the runtime is not compiled once for each test.
    fn run_boxed(self, program: BoxedProgram<'_>) {
        let Self { seed, time_limit, settings } = self;
        assert!(
            (1..=MEMBERS_MAX as u64).contains(&settings.broker_count),
            "a cluster has 1 to {MEMBERS_MAX} brokers"
        );

        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs no system resources");
        let bridge = {
            let _clock = runtime.enter();
            Arc::new(SimulationBridge::new(seed, settings))
        };

        // This guard is dropped before the runtime, which then drops the remaining tasks of the program.
        let shutdown_guard = ShutdownGuard::new(Arc::clone(&bridge));
        runtime.block_on(async {
            tokio::select! {
                biased;
                failure = bridge.run_until_failure(time_limit) => panic!("{failure}"),
                () = program(SimulatedCluster::new(Arc::clone(&bridge))) => {}
            }
        });
        drop(shutdown_guard);
    }
}
