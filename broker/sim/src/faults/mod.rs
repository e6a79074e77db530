//! The fault schedule of a simulation run. The seed determines the schedule before the run starts.
//!
//! Each seed enables a random subset of the fault kinds (swarm testing), and about a quarter of the time is fault-free.
//! Under constant faults, a cluster would never reach the interesting states.

pub(super) mod bit_rot;
pub(super) mod data_dir_file_names;
pub(super) mod file_loss;
pub(super) mod file_loss_kind;
mod tail_damage;

use file_loss_kind::FileLossKind;
use rand_chacha::{ChaCha8Rng, rand_core::Rng};
use sequor_broker::core::time::MonotonicTime;

use super::{
    brokers::machine::CrashKind,
    network::NetworkConditions,
    random::{chance_per_mille, pick, random_in_range},
};

/// A fault to inject, or the end of a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A broker crashes, and restarts after `down_us` microseconds.
    Crash { broker: u64, crash_kind: CrashKind, down_us: u64 },
    /// A follower is killed, and restarts after `down_us` microseconds.
    CrashFollower { down_us: u64 },
    /// All brokers crash at the same moment.
    CrashAll { crash_kind: CrashKind, down_us: u64 },
    /// A broker shuts down gracefully: it transfers leadership and writes a sync marker for its last block. It restarts
    /// after `down_us` microseconds.
    Stop { broker: u64, down_us: u64 },
    /// A broker is paused for `for_us` microseconds, as by SIGSTOP.
    Pause { broker: u64, for_us: u64 },
    /// A broker is starved of CPU for `for_us` microseconds: it repeatedly waits up to `wait_us` for a short time
    /// slice.
    Starve { broker: u64, wait_us: u64, for_us: u64 },
    /// A broker is partitioned from its peers, in one or both directions.
    Isolate { broker: u64, inbound: bool, outbound: bool },
    /// One link between two brokers is cut, in one direction.
    CutLink { from: u64, to: u64 },
    /// A connection between two brokers breaks. All messages in flight are lost, and both brokers are notified.
    BreakLink { from: u64, to: u64 },
    /// All links work again.
    Heal,
    /// The latency and loss rate of the network change.
    ChangeNetwork(NetworkConditions),
    /// A broker's clocks jump. The monotonic clock jumps forwards by `by_us` microseconds.
    JumpClock { broker: u64, by_us: u64 },
    /// A broker's disk has no space for another segment.
    FillDisk { broker: u64 },
    /// All disks have free space again.
    FreeDisks,
    /// One of the next writes or syncs of a broker's disk fails.
    FailDisk { broker: u64 },
    /// A broker's disk hangs for `for_us` microseconds.
    HangDisk { broker: u64, for_us: u64 },
    /// A disk that all brokers share hangs for `for_us` microseconds, and then completes all pending operations at
    /// once.
    HangAllDisks { for_us: u64 },
    /// A broker crashes, bit rot corrupts synced data on its disk, and the broker restarts.
    BitRot { broker: u64, down_us: u64 },
    /// An operator copies the disk of a running broker.
    CopyDisk { broker: u64 },
    /// A broker crashes, files on its disk are lost or replaced by older versions, and the broker restarts.
    LoseFiles { broker: u64, kind: FileLossKind, crash_kind: CrashKind, down_us: u64 },
    /// The power of all brokers fails, and the end of one broker's log is damaged.
    DamageTail { broker: u64 },
    /// A client's connections break.
    ResetClient { client: usize },
    /// The connections of all clients break `times` times in a row.
    RetryStorm { times: u64 },
    /// All traffic from a client to a broker is dropped if `inbound` is set; otherwise all traffic from the broker to
    /// the client.
    CutClient { client: usize, broker: u64, inbound: bool },
    /// A client sends invalid bytes.
    SendGarbage { client: usize },
    /// A client crashes, and a successor starts under the same producer name.
    ReplaceClient { client: usize },
    /// A client freezes, and a successor takes over its producer name. The first client then wakes up and continues to
    /// write.
    Zombie { client: usize, for_us: u64 },
    /// A client retires its producer name, and continues under a new name.
    Retire { client: usize },
    /// A client freezes for `for_us` microseconds.
    PauseClient { client: usize, for_us: u64 },
    /// A client's clocks jump. The monotonic clock jumps forwards by `by_us` microseconds.
    JumpClientClock { client: usize, by_us: u64 },
    /// The next `count` operations with this name panic in the leader, after they have changed its speculative state.
    Panic { operation: &'static str, count: u32 },
}

impl Fault {
    /// Returns the label of the fault in the coverage counters.
    pub(super) fn coverage_label(self) -> &'static str {
        match self {
            Self::Crash { .. } => "fault: broker crashed",
            Self::CrashFollower { .. } => "fault: follower crashed",
            Self::CrashAll { .. } => "fault: all brokers crashed",
            Self::Stop { .. } => "fault: graceful shutdown",
            Self::Pause { .. } => "fault: broker paused",
            Self::Starve { .. } => "fault: CPU starved",
            Self::Isolate { .. } => "fault: broker isolated",
            Self::CutLink { .. } => "fault: link cut",
            Self::BreakLink { .. } => "fault: peer connection broken",
            Self::Heal => "network healed",
            Self::ChangeNetwork(_) => "network changed",
            Self::JumpClock { .. } => "fault: broker clock jumped",
            Self::FillDisk { .. } => "fault: disk filled",
            Self::FreeDisks => "disk space freed",
            Self::FailDisk { .. } => "fault: disk error scheduled",
            Self::HangDisk { .. } => "fault: disk hung",
            Self::HangAllDisks { .. } => "fault: all disks hung",
            Self::BitRot { .. } => "fault: bit rot",
            Self::CopyDisk { .. } => "disk copied",
            Self::LoseFiles { .. } => "fault: files lost",
            Self::DamageTail { .. } => "fault: tail damaged",
            Self::ResetClient { .. } => "fault: client connections reset",
            Self::RetryStorm { .. } => "fault: retry storm",
            Self::CutClient { .. } => "fault: client partitioned",
            Self::SendGarbage { .. } => "fault: garbage sent",
            Self::ReplaceClient { .. } => "fault: client replaced",
            Self::Zombie { .. } => "fault: zombie producer",
            Self::Retire { .. } => "fault: producer retired",
            Self::PauseClient { .. } => "fault: client paused",
            Self::JumpClientClock { .. } => "fault: client clock jumped",
            Self::Panic { .. } => "fault: panic scheduled",
        }
    }
}

/// The kinds of faults that a run may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultProfile {
    /// No faults: the network only delays messages.
    Quiet,
    /// A random subset of all faults.
    Swarm,
    /// Files of one broker are lost or replaced by older versions, or the end of its log is damaged. No other disk
    /// faults are injected.
    Loss,
    /// Brokers join, leave and replace other brokers. A random subset of the other faults is injected too.
    Members,
    /// CPUs are slow and shared, and clients send large requests. The brokers and their network have no faults, so a
    /// leader election would be spurious.
    Busy,
    /// One client also sends requests at the documented limits. A random subset of all faults is injected, and
    /// operations panic.
    Limits,
    /// The brokers' uplinks have little bandwidth, and one client imports bulk data. The only fault is a follower that
    /// restarts and catches up. No election may result, no entry may be queued twice, and small writes must stay fast.
    Narrow,
    /// The links and the clients of `Narrow`, with short queues, reordering and a random subset of all faults.
    Congested,
    /// Short runs with many staged transactions, trims and restores. The faults are those of `Swarm`, and always
    /// include bit rot and long downtimes.
    Transactions,
    /// Short runs on volumes that the retained records can fill, with the faults of `Swarm`. In most runs, no client
    /// trims the log.
    Space,
}

/// The faults of a run, ordered by time.
#[derive(Clone, Debug)]
pub struct FaultSchedule(pub(super) Vec<(MonotonicTime, Fault)>);

impl FaultSchedule {
    /// Returns the number of faults.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the schedule has no faults.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a copy of the schedule without the faults in `range`.
    #[must_use]
    pub fn without_range(&self, range: std::ops::Range<usize>) -> Self {
        let mut faults = self.0.clone();
        faults.drain(range);
        Self(faults)
    }

    /// Returns one line of text per fault, with its time and its kind.
    pub fn display_lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(at, fault)| format!("{:>9.3} s  {fault:?}", at.0 as f64 / 1e6))
    }
}

/// Generates the random fault schedule of a run.
pub(super) fn random_schedule(
    random: &mut ChaCha8Rng,
    profile: FaultProfile,
    brokers: u64,
    clients: usize,
    until: MonotonicTime,
) -> FaultSchedule {
    let mut schedule = Vec::new();
    if profile == FaultProfile::Quiet {
        return FaultSchedule(schedule);
    }
    if profile == FaultProfile::Loss {
        return file_loss_schedule(random, brokers, clients, until);
    }

    if profile == FaultProfile::Busy {
        return cpu_starvation_schedule(random, brokers, clients, until);
    }
    if profile == FaultProfile::Narrow {
        return follower_catch_up_schedule(random);
    }
    if profile == FaultProfile::Congested {
        return congestion_schedule(random, brokers, clients, until);
    }

    let mut kinds = random_fault_kinds(random);
    if profile == FaultProfile::Transactions {
        kinds.extend([LONG_DOWNTIME, BIT_ROT]);
    }
    let mut now = MonotonicTime::from_ms(random_in_range(random, (100, 600)));
    while now < until {
        if chance_per_mille(random, FAULT_FREE_PER_MILLE) {
            schedule.extend(
                [Fault::Heal, Fault::ChangeNetwork(NetworkConditions::HEALTHY), Fault::FreeDisks]
                    .map(|calm| (now, calm)),
            );
            now = now + 1000 * random_in_range(random, FAULT_FREE_MS);
        } else if !kinds.is_empty() {
            let kind = *pick(random, &kinds);
            schedule.push((now, random_fault(random, kind, brokers, clients)));
        }

        if profile == FaultProfile::Limits && chance_per_mille(random, PANICS_PER_MILLE) {
            let operation = *pick(random, &PANICKING_OPERATIONS);
            let count = random_in_range(random, (1, 3)) as u32;
            schedule.push((now, Fault::Panic { operation, count }));
        }
        now = now + 1000 * random_in_range(random, FAULT_INTERVAL_MS);
    }
    FaultSchedule(schedule)
}

/// In [`FaultProfile::Limits`]: the probability, per mille, that a panic is injected after a fault.
const PANICS_PER_MILLE: u64 = 100;
const PANICKING_OPERATIONS: [&str; 5] = ["Append", "Txn", "OpenProducer", "Trim", "Retention"];
/// Time between two faults, in milliseconds.
const FAULT_INTERVAL_MS: (u64, u64) = (20, 900);
/// Probability, per mille, that the schedule ends all faults instead of adding one. Together with `FAULT_FREE_MS`, this
/// leaves a quarter of the time fault-free.
const FAULT_FREE_PER_MILLE: u64 = 150;
/// Length of a fault-free period in milliseconds, in addition to `FAULT_INTERVAL_MS`.
const FAULT_FREE_MS: (u64, u64) = (100, 700);
const FAULT_KINDS: usize = 23;
const LONG_DOWNTIME: usize = 1;
const BIT_ROT: usize = 17;
/// The fault kinds that do no lasting damage to disks or to the links between brokers.
const TRANSIENT_KINDS: [usize; 15] = [0, 1, 2, 3, SLOW_NETWORK, 7, 8, 9, 10, 12, 13, 18, 20, 21, 22];
/// The fault kinds that affect only clients.
const CLIENT_KINDS: [usize; 8] = [7, 8, 9, 10, 18, 20, 21, 22];
/// In [`FaultProfile::Busy`]: the share of runs, per mille, with CPU starvation.
const STARVED_PER_MILLE: u64 = 700;
const CPU_WAIT_MAX_MS: (u64, u64) = (20, 300);
const STARVED_PERIOD_MS: (u64, u64) = (3_000, 12_000);
const UNSTARVED_PERIOD_MS: (u64, u64) = (100, 10_000);
/// In [`FaultProfile::Narrow`]: when the follower crashes, in milliseconds.
const CATCH_UP_CRASH_AT_MS: (u64, u64) = (4_000, 8_000);
/// In [`FaultProfile::Narrow`]: the follower's downtime, in milliseconds. Its peers notice the crash before it ends.
const CATCH_UP_DOWNTIME_MS: (u64, u64) = (1_500, 4_000);
/// The index of the fault kind that changes the network conditions. In [`FaultProfile::Loss`], it only adds latency.
const SLOW_NETWORK: usize = 6;
/// Downtime of a broker after a file loss, in milliseconds. It is long enough that none of the broker's messages is
/// still in flight.
const FILE_LOSS_DOWNTIME_MS: (u64, u64) = (100, 2_500);
/// A downtime so short that the broker's peers hardly notice it, in milliseconds.
const SHORT_DOWNTIME_MS: (u64, u64) = (100, 300);
/// How long a peer is partitioned before a broker loses its newest segments, and after its restart, in microseconds.
const PEER_LAG_US: u64 = 300_000;
/// Fault-free time after a file loss, in milliseconds. The broker needs it to restart, detect the loss and be repaired.
const FAULT_FREE_AFTER_LOSS_MS: (u64, u64) = (5_000, 8_000);
/// Minimum time between the last file loss and the end of the fault phase, in microseconds.
const LAST_LOSS_BEFORE_END_US: u64 = 9_000_000;

fn random_fault_kinds(random: &mut ChaCha8Rng) -> Vec<usize> {
    (0..FAULT_KINDS).filter(|_| chance_per_mille(random, 400)).collect()
}

/// Generates a schedule of file losses for one broker. Between the losses it injects only `TRANSIENT_KINDS`, so that
/// the simulator always knows which broker has which data.
fn file_loss_schedule(
    random: &mut ChaCha8Rng,
    brokers: u64,
    clients: usize,
    until: MonotonicTime,
) -> FaultSchedule {
    let victim = random_in_range(random, (1, brokers));
    let kinds: Vec<usize> =
        TRANSIENT_KINDS.iter().copied().filter(|_| chance_per_mille(random, 400)).collect();
    let mut schedule = Vec::new();
    let calm = |now| [Fault::Heal, Fault::ChangeNetwork(NetworkConditions::HEALTHY)].map(|calm| (now, calm));

    let mut now = MonotonicTime::from_ms(random_in_range(random, (1_000, 3_000)));
    while now < until {
        match random_in_range(random, (0, 11)) {
            0 => {
                schedule.extend(calm(now));
                now = now + 1000 * random_in_range(random, (100, 1_500));
            }
            1..=3 => schedule.push((now, Fault::CopyDisk { broker: victim })),
            4..=6 if now + LAST_LOSS_BEFORE_END_US < until => {
                schedule.extend(calm(now));
                let loss = random_file_loss(random, victim);
                if let Fault::LoseFiles { kind: FileLossKind::NewestSegments, down_us, .. } = loss {
                    // One peer lacks committed entries when the victim asks its peers for the end of the log.
                    let broker = random_other_broker(victim, brokers, random);
                    schedule.push((now, Fault::Isolate { broker, inbound: true, outbound: false }));
                    now = now + PEER_LAG_US;
                    schedule.push((now, loss));
                    schedule.push((now + down_us + PEER_LAG_US, Fault::Heal));
                } else {
                    schedule.push((now, loss));
                }
                now = now + 1000 * random_in_range(random, FAULT_FREE_AFTER_LOSS_MS);
            }
            7 | 8 if now + LAST_LOSS_BEFORE_END_US < until => {
                schedule.extend(calm(now));
                let lagging = (victim..victim + brokers / 2).map(|before| before % brokers + 1);
                schedule.extend(
                    lagging.map(|broker| (now, Fault::Isolate { broker, inbound: true, outbound: true })),
                );
                now = now + random_in_range(random, (0, 3 * PEER_LAG_US));
                schedule
                    .extend([(now, Fault::DamageTail { broker: victim }), (now + PEER_LAG_US, Fault::Heal)]);
                now = now + 1000 * random_in_range(random, FAULT_FREE_AFTER_LOSS_MS);
            }
            _ if !kinds.is_empty() => {
                let kind = *pick(random, &kinds);
                let fault = match kind {
                    SLOW_NETWORK => Fault::ChangeNetwork(NetworkConditions::random_slow(random)),
                    kind => random_fault(random, kind, brokers, clients),
                };
                schedule.push((now, fault));
            }
            _ => {}
        }
        now = now + 1000 * random_in_range(random, FAULT_INTERVAL_MS);
    }
    FaultSchedule(schedule)
}

/// Generates a schedule of CPU starvation, mixed with client faults. The first period starves all brokers, so that they
/// measure how long they may have to wait.
fn cpu_starvation_schedule(
    random: &mut ChaCha8Rng,
    brokers: u64,
    clients: usize,
    until: MonotonicTime,
) -> FaultSchedule {
    let mut schedule = Vec::new();
    if chance_per_mille(random, STARVED_PER_MILLE) {
        let wait_us = 1000 * random_in_range(random, CPU_WAIT_MAX_MS);
        let mut now = MonotonicTime::from_ms(random_in_range(random, (0, 2_000)));
        while now < until {
            let for_us = 1000 * random_in_range(random, STARVED_PERIOD_MS);
            let is_first = schedule.is_empty();
            let waiting = (1..=brokers).filter(|_| is_first || chance_per_mille(random, 500));
            schedule.extend(waiting.map(|broker| (now, Fault::Starve { broker, wait_us, for_us })));
            now = now + for_us + 1000 * random_in_range(random, UNSTARVED_PERIOD_MS);
        }
    }

    let kinds: Vec<usize> = CLIENT_KINDS.iter().copied().filter(|_| chance_per_mille(random, 400)).collect();
    let mut now = MonotonicTime::from_ms(random_in_range(random, FAULT_INTERVAL_MS));
    while now < until && !kinds.is_empty() {
        let kind = *pick(random, &kinds);
        schedule.push((now, random_fault(random, kind, brokers, clients)));
        now = now + 1000 * random_in_range(random, FAULT_INTERVAL_MS);
    }

    schedule.sort_by_key(|(at, _)| *at);
    FaultSchedule(schedule)
}

/// Generates a schedule in which a follower catches up over a narrow uplink.
fn follower_catch_up_schedule(random: &mut ChaCha8Rng) -> FaultSchedule {
    let crash_at = MonotonicTime::from_ms(random_in_range(random, CATCH_UP_CRASH_AT_MS));
    let down_us = 1000 * random_in_range(random, CATCH_UP_DOWNTIME_MS);
    FaultSchedule(vec![
        (MonotonicTime(0), Fault::ChangeNetwork(NetworkConditions::random_low_bandwidth(random))),
        (crash_at, Fault::CrashFollower { down_us }),
    ])
}

/// Generates a schedule of [`FaultProfile::Swarm`] in which the network is always congested.
fn congestion_schedule(
    random: &mut ChaCha8Rng,
    brokers: u64,
    clients: usize,
    until: MonotonicTime,
) -> FaultSchedule {
    let FaultSchedule(mut faults) = random_schedule(random, FaultProfile::Swarm, brokers, clients, until);
    faults.insert(0, (MonotonicTime(0), Fault::ChangeNetwork(NetworkConditions::HEALTHY)));
    for (_, fault) in &mut faults {
        if let Fault::ChangeNetwork(conditions) = fault {
            *conditions = conditions.with_congestion(random);
        }
    }
    FaultSchedule(faults)
}

fn random_file_loss(random: &mut ChaCha8Rng, broker: u64) -> Fault {
    let crash_kind = *pick(random, &[CrashKind::PowerCut, CrashKind::Kill]);
    let is_short = chance_per_mille(random, 500);
    let down_us =
        1000 * random_in_range(random, if is_short { SHORT_DOWNTIME_MS } else { FILE_LOSS_DOWNTIME_MS });
    Fault::LoseFiles { broker, kind: FileLossKind::random(random), crash_kind, down_us }
}

/// Returns a random broker other than `broker`, if there is one.
fn random_other_broker(broker: u64, brokers: u64, random: &mut ChaCha8Rng) -> u64 {
    (broker + random_in_range(random, (0, brokers.max(2) - 2))) % brokers + 1
}

fn random_fault(random: &mut ChaCha8Rng, kind: usize, brokers: u64, clients: usize) -> Fault {
    let broker = random_in_range(random, (1, brokers));
    let other = random_other_broker(broker, brokers, random);
    let client = usize::try_from(random.next_u64() % clients as u64).expect("below the number of clients");
    let crash_kind = *pick(random, &[CrashKind::PowerCut, CrashKind::Kill]);
    let down_us = 1000 * random_in_range(random, (1, 1500));

    match kind {
        0 => Fault::Crash { broker, crash_kind, down_us },
        // A long downtime: the peers may have trimmed the entries that the broker needs next.
        LONG_DOWNTIME => {
            Fault::Crash { broker, crash_kind, down_us: down_us * random_in_range(random, (1, 16)) }
        }
        2 => Fault::CrashAll { crash_kind, down_us },
        3 => Fault::Pause { broker, for_us: down_us },
        4 => {
            let inbound = chance_per_mille(random, 700);
            Fault::Isolate { broker, inbound, outbound: !inbound || chance_per_mille(random, 500) }
        }
        5 => Fault::CutLink { from: broker, to: other },
        6 => Fault::ChangeNetwork(NetworkConditions::random_faulty(random)),
        7 => Fault::ResetClient { client },
        8 => Fault::ReplaceClient { client },
        9 => Fault::Zombie { client, for_us: down_us * 2 },
        10 => Fault::Retire { client },
        11 => Fault::FillDisk { broker },
        12 => Fault::Stop { broker, down_us },
        13 => Fault::BreakLink { from: broker, to: other },
        14 => Fault::JumpClock { broker, by_us: down_us },
        15 => Fault::FailDisk { broker },
        16 if down_us.is_multiple_of(3) => Fault::HangAllDisks { for_us: down_us },
        16 => Fault::HangDisk { broker, for_us: down_us },
        // After a long downtime, the peers may have trimmed the corrupt entries.
        BIT_ROT => Fault::BitRot { broker, down_us: down_us * pick(random, &[1, 1, 4, 16]) },
        18 => Fault::RetryStorm { times: random_in_range(random, (2, 12)) },
        19 => Fault::CutClient { client, broker, inbound: chance_per_mille(random, 500) },
        20 => Fault::SendGarbage { client },
        21 => Fault::PauseClient { client, for_us: down_us },
        _ => Fault::JumpClientClock { client, by_us: down_us },
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;

    use super::*;

    #[test]
    fn a_quarter_of_the_time_is_fault_free() {
        const SEEDS: u64 = 200;

        let until = MonotonicTime::from_ms(60_000);
        let mut quiet_us = 0;
        for seed in 0..SEEDS {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let FaultSchedule(faults) = random_schedule(&mut random, FaultProfile::Swarm, 3, 3, until);
            // Sum the fault-free periods: the time from each point at which all faults end to the next fault.
            let times = faults.iter().zip(faults.iter().skip(1));
            quiet_us += times
                .filter(|((_, fault), _)| matches!(fault, Fault::FreeDisks))
                .map(|((since, _), (next, _))| next.micros_since(*since))
                .sum::<u64>();
        }

        let per_mille = 1000 * quiet_us / (SEEDS * until.0);
        assert!((220..280).contains(&per_mille), "{per_mille} per mille");
    }
}
