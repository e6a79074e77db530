//! A cluster in memory, in virtual time. Your program uses it like a real cluster. With the same seed, every
//! run is the same.
//!
//! ```
//! use std::time::Duration;
//! use sequor_broker::testing::simulate;
//! use sequor_client::Record;
//!
//! // In a plain `#[test]`: no runtime, no port, no file, no thread.
//! let took = simulate(7, 3, |cluster| async move {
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
//!     tokio::time::sleep(Duration::from_secs(3600)).await;                    // a moment
//!     Ok::<_, Box<dyn std::error::Error>>(cluster.elapsed())
//! });
//! assert!(took.unwrap() > Duration::from_secs(3600));
//! ```
//!
//! The brokers run in the project's own simulator. Their decisions come from the code of `sequor serve`, and
//! they write the real log to disks in memory. The client is the normal [`Client`](sequor_client::Client).
//! Only the code that moves bytes is missing: QUIC, TLS, files and threads. To test with that code, use
//! [`Cluster`](super::Cluster), whose methods have the same names.
//!
//! # Time
//!
//! The program runs on tokio's paused clock. When no task has work to do, the clock jumps to the next timer,
//! whether that is a millisecond or a day away. So use [`tokio::time`], not [`std::time`] or
//! [`std::thread::sleep`]. Do not change the clock itself (`tokio::time::advance`, `resume`). The program
//! sees whole milliseconds, like all timers of tokio. Between brokers, and on the way to them, time has
//! microseconds.
//!
//! The simulator skips periods in which the brokers would exchange only heartbeats. So idle time is cheap, but
//! not free: each timer of a client still fires, and each renewal of a lease is an entry. Nothing is skipped
//! while a link is cut. `examples/month.rs` measures a month. Unoptimised code takes ten times as long, so add
//! this to your `Cargo.toml`:
//!
//! ```toml
//! [profile.dev.package."*"]
//! opt-level = 2
//! ```
//!
//! # The same seed
//!
//! The seed decides the delays of the network and of the disks, the elections, what a power cut loses, and
//! all randomness of the clients. [`SimulatedCluster::trace`] is a checksum of everything that happened, so
//! you can compare two runs. A run is only as repeatable as your program. These things make a program differ
//! from run to run:
//!
//! * threads, `tokio::task::spawn_blocking`, the machine's clocks, the order in a `HashMap`;
//! * `tokio::select!` without `biased;`, because tokio randomly chooses the branch that it checks first.
//!   tokio also randomly chooses the order in which several waiters of one `tokio::sync::watch` wake up.
//!
//! Meanwhile, the judges of the simulator check the promises of sequor. They look for two leaders in one
//! term, for confirmed entries that a majority does not have on disk, and for two different histories. If a
//! promise is broken, the simulation panics and names it. That is a bug in sequor.
//!
//! # Faults
//!
//! | method | effect |
//! |---|---|
//! | [`kill`], [`kill_leader`], [`restart`] | the process dies; after the restart it recovers what it had written |
//! | [`cut_power`] | the power fails: each sector that was not synced is kept or lost |
//! | [`terminate`] | the broker hands leadership over |
//! | [`pause`], [`resume`] | the broker wakes up after the other brokers have gone on without it |
//! | [`partition`], [`cut_link`], [`heal`] | brokers cannot reach each other, in both directions or in one |
//! | [`set_weather`] | the network delays, loses or doubles messages |
//! | [`drop_replies`] | the broker writes the record, but its answer is lost |
//! | [`break_connections`] | all clients must reconnect |
//! | [`hang_disk`], [`fill_disk`] | a disk takes seconds, or is full |
//! | [`jump_clock`] | the clock jumps, as after a virtual machine was suspended |
//! | [`SimulatedProcess::freeze`], [`SimulatedProcess::cut_off`] | a *client* stands still, or has no network |
//! | [`SimulatedProcess::expire_certificate`] | a client keeps its connections, and gets no new one |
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
//! [`set_weather`]: SimulatedCluster::set_weather
//! [`drop_replies`]: SimulatedCluster::drop_replies
//! [`break_connections`]: SimulatedCluster::break_connections
//! [`hang_disk`]: SimulatedCluster::hang_disk
//! [`fill_disk`]: SimulatedCluster::fill_disk
//! [`jump_clock`]: SimulatedCluster::jump_clock
//!
//! | file | what it holds |
//! |---|---|
//! | `cluster.rs` | the cluster as the program sees it |
//! | `process.rs` | a part of the program that can be frozen or cut off |
//! | `condition.rs` | what has befallen such a part |
//! | `stage.rs` | connects the world and the program: one lock, and tokio's clock |
//! | `wire.rs` | the connections between clients and brokers |
//! | `weather.rs` | the quality of the network |

mod cluster;
mod condition;
mod process;
mod stage;
mod weather;
mod wire;

use std::{sync::Arc, time::Duration};

use sequor_protocol::limits::MEMBERS_MAX;

use self::stage::{Curtain, Stage};
pub use self::{cluster::SimulatedCluster, process::SimulatedProcess, weather::Weather};
use crate::core::Keep;

/// Default limit of virtual time for a program. A program that runs longer probably waits for something that
/// never comes.
const LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Runs a program against a cluster with this number of brokers. The seed decides everything random. See the
/// [module](self).
///
/// The brokers start together with the program, and elect a leader within about a second of virtual time.
/// They end with the program, and so do all tasks that the program has spawned. Returns the result of the
/// program.
///
/// # Panics
///
/// If the program panics (this prints the seed), if it has not ended after a virtual week, or if a promise is
/// broken. Also with less than 1 or more than [`MEMBERS_MAX`] brokers. Also when called in a tokio runtime:
/// use `#[test]`, not `#[tokio::test]`.
pub fn simulate<T, P>(seed: u64, brokers: u64, program: impl FnOnce(SimulatedCluster) -> P) -> T
where
    P: Future<Output = T>,
{
    Simulation::new(seed).brokers(brokers).run(program)
}

/// The settings of a simulation. Use this to change the defaults of [`simulate`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `run`"]
pub struct Simulation {
    seed: u64,
    brokers: u64,
    limit: Duration,
    keep: Keep,
}

impl Simulation {
    /// A simulation with this seed and three brokers.
    pub fn new(seed: u64) -> Self {
        Self { seed, brokers: 3, limit: LIMIT, keep: Keep::default() }
    }

    /// The number of brokers, from 1 to [`MEMBERS_MAX`].
    pub fn brokers(mut self, brokers: u64) -> Self {
        self.brokers = brokers;
        self
    }

    /// The longest virtual time for the program. After that, the simulation panics. Default: 7 days.
    pub fn limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Lets the brokers trim records that are older than this, in segments of 2 MiB. By default they keep all.
    pub fn keep(mut self, age: Duration) -> Self {
        self.keep.age_ms = Some(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        self
    }

    /// Runs the program.
    ///
    /// # Panics
    ///
    /// As [`simulate`].
    pub fn run<T, P>(self, program: impl FnOnce(SimulatedCluster) -> P) -> T
    where
        P: Future<Output = T>,
    {
        let Self { seed, brokers, limit, keep } = self;
        assert!((1..=MEMBERS_MAX as u64).contains(&brokers), "a cluster has 1 to {MEMBERS_MAX} brokers");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O takes nothing of the system");
        let stage = {
            let _clock = runtime.enter();
            Arc::new(Stage::new(seed, brokers, keep))
        };
        // Dropped before the runtime, which then drops the remaining tasks of the program.
        let curtain = Curtain::new(Arc::clone(&stage));
        let outcome = runtime.block_on(async {
            let program = Box::pin(program(SimulatedCluster::new(Arc::clone(&stage))));
            tokio::select! {
                biased;
                over = stage.run(limit) => Err(over),
                outcome = program => Ok(outcome),
            }
        });
        let outcome = outcome.unwrap_or_else(|over| panic!("{over}"));
        drop(curtain);
        outcome
    }
}
