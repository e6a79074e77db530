//! The faults of a run, and their times. The seed decides this schedule before the run begins.
//!
//! Each seed enables a random subset of the faults, and about a quarter of the time has no faults. If
//! everything went wrong all the time, a cluster would never reach the interesting states.

pub(super) mod rot;
pub(super) mod loss;
pub(super) mod lost;
pub(super) mod files;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;

use super::chance::{chance, pick, within};
use lost::Lost;
use super::brokers::machine::Death;
use super::network::Weather;
use crate::core::time::Time;

/// One fault, or the end of one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A broker dies, and starts again after this many microseconds.
    Die { broker: u64, death: Death, down_us: u64 },
    /// All brokers die at the same moment.
    DieAll { death: Death, down_us: u64 },
    /// A broker is told to stop. It hands leadership over, writes a sync marker for its last block, and is
    /// started again later.
    Stop { broker: u64, down_us: u64 },
    /// A broker freezes for this many microseconds.
    Pause { broker: u64, for_us: u64 },
    /// A broker shares its processor with others for this many microseconds: again and again, it waits up to `wait_us`
    /// until it may work for a moment.
    Starve { broker: u64, wait_us: u64, for_us: u64 },
    /// A broker is cut off from its peers, in one or both directions.
    Isolate { broker: u64, inward: bool, outward: bool },
    /// One link between two brokers is cut, in one direction.
    CutLink { from: u64, to: u64 },
    /// A connection between two brokers breaks. All messages on their way are lost, and both brokers learn of
    /// it.
    BreakLink { from: u64, to: u64 },
    /// All links work again.
    Heal,
    /// The quality of the network changes.
    Change(Weather),
    /// A broker's clocks jump, the monotonic clock forwards by this many microseconds.
    Jump { broker: u64, by_us: u64 },
    /// A broker's disk has no room for another segment.
    Fill { broker: u64 },
    /// All disks have room again.
    Free,
    /// One of the next writes or syncs of a broker's disk fails.
    FailDisk { broker: u64 },
    /// A broker's disk hangs for this many microseconds.
    Hang { broker: u64, for_us: u64 },
    /// A disk that all brokers share hangs for this many microseconds. Then it answers all of them at the
    /// same time.
    HangAll { for_us: u64 },
    /// A broker dies, its disk damages confirmed data, and the broker is started again.
    Rot { broker: u64, down_us: u64 },
    /// An operator copies the disk of a running broker.
    Remember { broker: u64 },
    /// A broker dies, files on its disk are lost or replaced by older ones, and the broker is started again.
    Lose { broker: u64, what: Lost, death: Death, down_us: u64 },
    /// A client's connections break.
    Reset { client: usize },
    /// The connections of all clients break, this many times in a row.
    Storm { times: u64 },
    /// Everything from a client to a broker is lost if `inward`; otherwise everything from the broker to the
    /// client.
    CutClient { client: usize, broker: u64, inward: bool },
    /// A client sends invalid bytes.
    Garble { client: usize },
    /// A client dies, and a successor starts under the same name.
    Replace { client: usize },
    /// A client freezes, and an heir takes over its name. Then the client wakes up, and continues as if
    /// nothing had happened.
    Zombie { client: usize, for_us: u64 },
    /// A client closes its name for ever, and continues with another one.
    Retire { client: usize },
    /// A client freezes for this many microseconds.
    PauseClient { client: usize, for_us: u64 },
    /// A client's clocks jump, the monotonic clock forwards by this many microseconds.
    JumpClient { client: usize, by_us: u64 },
    /// The next operations with this name panic in the leader, after they have changed its draft.
    Panic { operation: &'static str, count: u32 },
}

impl Fault {
    /// The name of the fault in the counts.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Die { .. } => "fault: one dies",
            Self::DieAll { .. } => "fault: all die",
            Self::Stop { .. } => "fault: told to stop",
            Self::Pause { .. } => "fault: paused",
            Self::Starve { .. } => "fault: processor shared",
            Self::Isolate { .. } => "fault: isolated",
            Self::CutLink { .. } => "fault: link cut",
            Self::BreakLink { .. } => "fault: connection of peers broken",
            Self::Heal => "links mended",
            Self::Change(_) => "network changed",
            Self::Jump { .. } => "fault: clock jumped",
            Self::Fill { .. } => "fault: disk filled",
            Self::Free => "disks freed",
            Self::FailDisk { .. } => "fault: disk to fail",
            Self::Hang { .. } => "fault: disk hung",
            Self::HangAll { .. } => "fault: all disks hung",
            Self::Rot { .. } => "disk rotten",
            Self::Remember { .. } => "disk copied",
            Self::Lose { .. } => "fault: files lost",
            Self::Reset { .. } => "fault: client reset",
            Self::Storm { .. } => "fault: retry storm",
            Self::CutClient { .. } => "fault: client cut off",
            Self::Garble { .. } => "fault: garbage sent",
            Self::Replace { .. } => "fault: client replaced",
            Self::Zombie { .. } => "fault: client frozen, and followed",
            Self::Retire { .. } => "fault: name retired",
            Self::PauseClient { .. } => "fault: client paused",
            Self::JumpClient { .. } => "fault: client's clock jumped",
            Self::Panic { .. } => "fault: operation to panic",
        }
    }
}

/// The kinds of faults that a run may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// No faults: the network only delays messages.
    Quiet,
    /// A random subset of all faults.
    Swarm,
    /// Files of one broker are lost or replaced by older ones. Nothing else happens to disks.
    Loss,
    /// Brokers join, leave, and take the place of others. A random subset of the other faults happens, too.
    Members,
    /// Processors are slow and shared, and clients ask for much at once. Brokers and their network stay whole, so
    /// nobody has a reason to elect another leader.
    Busy,
    /// One client also sends requests at the documented limits. A random subset of all faults happens, and
    /// operations panic.
    Limits,
}

/// All faults of a run, in the order of time.
#[derive(Clone, Debug)]
pub struct Script(pub(super) Vec<(Time, Fault)>);

impl Script {
    /// How many faults there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the script has no faults.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A copy of the script without the faults in this range.
    #[must_use]
    pub fn without(&self, range: std::ops::Range<usize>) -> Self {
        let mut faults = self.0.clone();
        faults.drain(range);
        Self(faults)
    }

    /// One line of text for each fault: its time and its kind.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(at, fault)| format!("{:>9.3} s  {fault:?}", at.0 as f64 / 1e6))
    }
}

/// Draws the faults of a run.
pub(super) fn schedule(
    random: &mut ChaCha8Rng,
    profile: Profile,
    brokers: u64,
    clients: usize,
    until: Time,
) -> Script {
    let mut schedule = Vec::new();
    if profile == Profile::Quiet {
        return Script(schedule);
    }
    if profile == Profile::Loss {
        return losses(random, brokers, clients, until);
    }
    if profile == Profile::Busy {
        return waits(random, brokers, clients, until);
    }
    let mut kinds = enabled_kinds(random);
    if profile == Profile::Members {
        // A majority of good disks has to be left, and who is in a majority changes.
        kinds.retain(|kind| *kind != ROT);
    }
    let mut now = Time::from_ms(within(random, (100, 600)));
    while now < until {
        if chance(random, CALMS_PER_MILLE) {
            schedule.extend([Fault::Heal, Fault::Change(Weather::CALM), Fault::Free].map(|calm| (now, calm)));
            now = now + 1000 * within(random, CALM_MS);
        } else if !kinds.is_empty() {
            let kind = *pick(random, &kinds);
            schedule.push((now, draw(random, kind, brokers, clients)));
        }
        if profile == Profile::Limits && chance(random, PANICS_PER_MILLE) {
            let (operation, count) = (*pick(random, &PANICKING), within(random, (1, 3)) as u32);
            schedule.push((now, Fault::Panic { operation, count }));
        }
        now = now + 1000 * within(random, STEP_MS);
    }
    Script(schedule)
}

/// In the profile [`Profile::Limits`]: how many steps also inject a panic (per thousand), and into which operations.
const PANICS_PER_MILLE: u64 = 100;
const PANICKING: [&str; 5] = ["Append", "Transact", "Open", "Trim", "Retention"];
/// Time between two faults. Milliseconds.
const STEP_MS: (u64, u64) = (20, 900);
/// How often a step ends all faults instead of adding one. Per thousand. Together with the length of the
/// calm, this leaves a quarter of the time without faults.
const CALMS_PER_MILLE: u64 = 150;
/// Length of a calm, in addition to a normal step. Milliseconds.
const CALM_MS: (u64, u64) = (100, 700);
const KINDS: usize = 23;
const ROT: usize = 17;
/// The kinds of faults that do no lasting harm to disks or to the links between brokers.
const GENTLE_KINDS: [usize; 15] = [0, 1, 2, 3, SLOW_NETWORK, 7, 8, 9, 10, 12, 13, 18, 20, 21, 22];
/// The kinds of faults that befall only clients.
const KINDS_OF_CLIENTS: [usize; 8] = [7, 8, 9, 10, 18, 20, 21, 22];
/// In the profile [`Profile::Busy`]: how many worlds have a shared processor (per thousand), the longest wait for it,
/// how long it is shared, and for how long it is not. Milliseconds.
const SHARED_PER_MILLE: u64 = 700;
const WAIT_MS: (u64, u64) = (20, 300);
const SHARED_MS: (u64, u64) = (3_000, 12_000);
const ALONE_MS: (u64, u64) = (100, 10_000);
/// In the profile [`Profile::Loss`], a change of the network only makes it slower.
const SLOW_NETWORK: usize = 6;
/// How long a broker is down after a loss. The time is long enough that none of its messages is still on its
/// way. Milliseconds.
const DOWN_FOR_LOSS_MS: (u64, u64) = (100, 2_500);
/// How long the broker is down if its peers should hardly notice it. Milliseconds.
const SHORTLY_DOWN_MS: (u64, u64) = (100, 300);
/// Time without other faults after a loss. The broker needs it to come back, to learn of the loss, and to be
/// repaired. Milliseconds.
const CALM_AFTER_LOSS_MS: (u64, u64) = (5_000, 8_000);
/// The last loss happens at least this long before the end of the faults. Microseconds.
const LAST_LOSS_BEFORE_END_US: u64 = 9_000_000;

fn enabled_kinds(random: &mut ChaCha8Rng) -> Vec<usize> {
    (0..KINDS).filter(|_| chance(random, 400)).collect()
}

/// Draws losses for one broker. Between them, draws only faults after which it is still provable which broker
/// has which data.
fn losses(random: &mut ChaCha8Rng, brokers: u64, clients: usize, until: Time) -> Script {
    let victim = within(random, (1, brokers));
    let kinds: Vec<usize> = GENTLE_KINDS.iter().copied().filter(|_| chance(random, 400)).collect();
    let mut schedule = Vec::new();
    let calm = |now| [Fault::Heal, Fault::Change(Weather::CALM)].map(|calm| (now, calm));
    let mut now = Time::from_ms(within(random, (1_000, 3_000)));
    while now < until {
        match within(random, (0, 9)) {
            0 => {
                schedule.extend(calm(now));
                now = now + 1000 * within(random, (100, 1_500));
            }
            1..=3 => schedule.push((now, Fault::Remember { broker: victim })),
            4..=6 if now + LAST_LOSS_BEFORE_END_US < until => {
                schedule.extend(calm(now));
                schedule.push((now, draw_loss(random, victim)));
                now = now + 1000 * within(random, CALM_AFTER_LOSS_MS);
            }
            _ if !kinds.is_empty() => {
                let kind = *pick(random, &kinds);
                let fault = match kind {
                    SLOW_NETWORK => Fault::Change(Weather::slow(random)),
                    kind => draw(random, kind, brokers, clients),
                };
                schedule.push((now, fault));
            }
            _ => {}
        }
        now = now + 1000 * within(random, STEP_MS);
    }
    Script(schedule)
}

/// Draws when which brokers share their processor. At first all of them do, so that they find out how long they may
/// have to wait. Meanwhile, clients have their own faults.
fn waits(random: &mut ChaCha8Rng, brokers: u64, clients: usize, until: Time) -> Script {
    let mut schedule = Vec::new();
    if chance(random, SHARED_PER_MILLE) {
        let wait_us = 1000 * within(random, WAIT_MS);
        let mut now = Time::from_ms(within(random, (0, 2_000)));
        while now < until {
            let for_us = 1000 * within(random, SHARED_MS);
            let is_first = schedule.is_empty();
            let waiting = (1..=brokers).filter(|_| is_first || chance(random, 500));
            schedule.extend(waiting.map(|broker| (now, Fault::Starve { broker, wait_us, for_us })));
            now = now + for_us + 1000 * within(random, ALONE_MS);
        }
    }
    let kinds: Vec<usize> = KINDS_OF_CLIENTS.iter().copied().filter(|_| chance(random, 400)).collect();
    let mut now = Time::from_ms(within(random, STEP_MS));
    while now < until && !kinds.is_empty() {
        let kind = *pick(random, &kinds);
        schedule.push((now, draw(random, kind, brokers, clients)));
        now = now + 1000 * within(random, STEP_MS);
    }
    schedule.sort_by_key(|(at, _)| *at);
    Script(schedule)
}

fn draw_loss(random: &mut ChaCha8Rng, broker: u64) -> Fault {
    let death = *pick(random, &[Death::PowerCut, Death::Kill]);
    let is_short = chance(random, 500);
    let down_us = 1000 * within(random, if is_short { SHORTLY_DOWN_MS } else { DOWN_FOR_LOSS_MS });
    Fault::Lose { broker, what: Lost::draw(random), death, down_us }
}

/// A random broker other than this one, if there is one.
fn other_than(broker: u64, brokers: u64, random: &mut ChaCha8Rng) -> u64 {
    (broker + within(random, (0, brokers.max(2) - 2))) % brokers + 1
}

fn draw(random: &mut ChaCha8Rng, kind: usize, brokers: u64, clients: usize) -> Fault {
    let broker = within(random, (1, brokers));
    let other = other_than(broker, brokers, random);
    let client = usize::try_from(random.next_u64() % clients as u64).expect("below the number of clients");
    let death = *pick(random, &[Death::PowerCut, Death::Kill]);
    let down_us = 1000 * within(random, (1, 1500));
    match kind {
        0 => Fault::Die { broker, death, down_us },
        // Sometimes the others have removed by then what it needs next.
        1 => Fault::Die { broker, death, down_us: down_us * within(random, (1, 16)) },
        2 => Fault::DieAll { death, down_us },
        3 => Fault::Pause { broker, for_us: down_us },
        4 => {
            let inward = chance(random, 700);
            Fault::Isolate { broker, inward, outward: !inward || chance(random, 500) }
        }
        5 => Fault::CutLink { from: broker, to: other },
        6 => Fault::Change(Weather::draw(random)),
        7 => Fault::Reset { client },
        8 => Fault::Replace { client },
        9 => Fault::Zombie { client, for_us: down_us * 2 },
        10 => Fault::Retire { client },
        11 => Fault::Fill { broker },
        12 => Fault::Stop { broker, down_us },
        13 => Fault::BreakLink { from: broker, to: other },
        14 => Fault::Jump { broker, by_us: down_us },
        15 => Fault::FailDisk { broker },
        16 if down_us.is_multiple_of(3) => Fault::HangAll { for_us: down_us },
        16 => Fault::Hang { broker, for_us: down_us },
        ROT => Fault::Rot { broker, down_us },
        18 => Fault::Storm { times: within(random, (2, 12)) },
        19 => Fault::CutClient { client, broker, inward: chance(random, 500) },
        20 => Fault::Garble { client },
        21 => Fault::PauseClient { client, for_us: down_us },
        _ => Fault::JumpClient { client, by_us: down_us },
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;

    use super::*;

    #[test]
    fn a_quarter_of_the_time_is_quiet() {
        const SEEDS: u64 = 200;
        let until = Time::from_ms(60_000);
        let mut quiet_us = 0;
        for seed in 0..SEEDS {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let Script(faults) = schedule(&mut random, Profile::Swarm, 3, 3, until);
            // The time from each calm to the next fault.
            let times = faults.iter().zip(faults.iter().skip(1));
            quiet_us += times
                .filter(|((_, fault), _)| matches!(fault, Fault::Free))
                .map(|((since, _), (next, _))| next.since(*since))
                .sum::<u64>();
        }
        let per_mille = 1000 * quiet_us / (SEEDS * until.0);
        assert!((220..280).contains(&per_mille), "{per_mille} of a thousand");
    }
}
