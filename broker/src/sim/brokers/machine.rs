//! One machine of the simulated world: a clock, a disk, and the broker that runs on them.

use std::sync::Arc;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;
use sequor_protocol::{BrokerId, ClusterId, Incarnation, Lineage};
use sequor_state::cluster::genesis::Genesis;
use sequor_wal::disk::memory::MemoryDisk;
use sequor_wal::{
    Checkpoint, CheckpointError, Damage, Disk, Gap, Haste, Identity, IdentityError, Index, Log, OpenError,
    Opened, Position, SpareOrder, SyncError, Ticket, TruncatedLog, Vote, VoteState, copies, installation,
    open_after, open_with,
};
use thiserror::Error;

use crate::sim::chance::{chance, within};
use super::clock::Clock;
use crate::sim::faults::files::{IDENTITY, VOTE};
use crate::sim::faults::rot::{self, Struck};
use crate::core::applied::snapshot::{Next, Snapshot, SnapshotReceiver};
use crate::core::time::Time;
use crate::core::{
    CHECKPOINTS_KEPT, CopyJob, Core, Keep, LostVote, Reading, SaveError, Settings, Start, Timing,
};

/// Longest time that a follower in a [`Build::SMALL`] waits for a leader before it starts an election.
/// Microseconds.
pub(in crate::sim) const ELECTION_TIMEOUT_US: u64 =
    2 * Build::SMALL.timing.election_ticks as u64 * Build::SMALL.tick_us;

/// Time that the disk needs for a write or a sync. Microseconds.
const DISK_US: (u64, u64) = (20, 400);
/// Extra time for a sync on a slow disk. It is longer than an election timeout. Microseconds.
const SLOW_SYNC_US: (u64, u64) = (200_000, 500_000);
/// Time that the disk needs while it hangs. Microseconds.
const HUNG_DISK_US: (u64, u64) = (50_000, 2_000_000);

/// The settings of a simulated broker: sizes of its log, timers, and retention.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct Build {
    /// Bytes.
    pub(in crate::sim) segment_bytes: u64,
    /// Bytes.
    pub(in crate::sim) block_bytes_max: usize,
    /// Microseconds.
    pub(in crate::sim) tick_us: u64,
    pub(in crate::sim) timing: Timing,
    pub(in crate::sim) keep: Keep,
}

impl Build {
    /// Small segments, so that a run often begins a new one. Small blocks, so that a backlog needs several
    /// tickets.
    pub(in crate::sim) const SMALL: Self = Self {
        segment_bytes: 48 << 10,
        block_bytes_max: 16 << 10,
        tick_us: 10_000,
        timing: Timing { heartbeat_ticks: 3, election_ticks: 15 },
        keep: Keep { bytes: None, age_ms: None },
    };

    /// The same timers, and segments that can hold the largest entry.
    pub(in crate::sim) const LARGE: Self = Self { segment_bytes: 2 << 20, block_bytes_max: 1 << 20, ..Self::SMALL };

    pub(in crate::sim) fn wal_settings(&self) -> sequor_wal::Settings {
        sequor_wal::Settings {
            segment_bytes: self.segment_bytes,
            block_bytes_max: self.block_bytes_max,
            ..sequor_wal::Settings::default()
        }
    }
}

/// Size of a piece of a log that comes from another broker. Bytes.
const PIECE_BYTES: usize = 16 << 10;
/// Entries between two checkpoints. Few, so that the beginning of the log often goes. Count.
const CHECKPOINT_ENTRIES: u64 = 60;
/// A checkpoint lists all segments. So a long log has to grow by one part in so many before the next one. Count.
const CHECKPOINT_SHARE: u64 = 256;

/// How a broker dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Death {
    /// The power fails. Each sector that was not synced is kept or lost.
    PowerCut,
    /// The process dies. Everything written stays, but some of it is still not synced.
    Kill,
}

/// What the disk of a broker has confirmed. No crash may take it away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::sim) struct Synced {
    /// The last confirmed entry when the broker died.
    pub(in crate::sim) last: Option<Position>,
    /// The last vote that is surely confirmed, or that a recovery reported as confirmed.
    pub(in crate::sim) vote: Vote,
}

/// A machine. See the file's header.
#[derive(Debug)]
pub(in crate::sim) struct Machine {
    pub(in crate::sim) id: u64,
    pub(in crate::sim) clock: Clock,
    build: Build,
    disk: MemoryDisk,
    genesis: Start,
    /// Entries between two checkpoints; `None` if the broker writes none.
    pub(in crate::sim) checkpoint_every: Option<u64>,
    /// The newest checkpoint, and the state for the next one.
    newest_checkpoint: Index,
    to_save: Option<Start>,
    /// Number of times that the broker was started. Events for an earlier life do not reach a later one.
    pub(in crate::sim) life: u64,
    pub(in crate::sim) core: Option<Core>,
    /// The broker is frozen, as after SIGSTOP.
    pub(in crate::sim) paused: bool,
    pub(in crate::sim) pass_due: bool,
    ticket: Option<Ticket>,
    spares: Vec<SpareOrder>,
    readings: Vec<Reading>,
    copy_jobs: Vec<CopyJob>,
    /// The entries that were confirmed but not applied when the broker was last alive.
    confirmed: Vec<Position>,
    /// If those entries could not be read, the last index that was confirmed.
    vouched_for: Index,
    synced: Synced,
    /// Every sync of this disk is slow.
    pub(in crate::sim) is_slow: bool,
    /// The broker is busy for as long as its work takes on a slow processor. Else it takes no time.
    pub(in crate::sim) is_slow_to_compute: bool,
    /// The disk hangs until this time.
    pub(in crate::sim) hangs_until: Time,
    /// Any disk operation before this time finishes just after it.
    pub(in crate::sim) thaws_at: Time,
    struck: Struck,
    /// The vote file as it was at the last start.
    older_vote: Vec<u8>,
    /// The broker does not belong to the cluster yet. Nobody starts it.
    pub(in crate::sim) is_stranger: bool,
    /// The broker found out that its disk has lost something, or that it was removed, and will not run again.
    pub(in crate::sim) lost: bool,
    /// The vote is lost, and this is what the broker knows without it.
    pub(in crate::sim) lost_vote: Option<LostVote>,
    /// The newest segments are lost, too.
    pub(in crate::sim) has_lost_end: bool,
    /// What has arrived of another broker's log, if this one left its core to get that.
    reception: Option<SnapshotReceiver>,
    /// A leader knows that the broker had entries which its disk has lost. The broker must find that out.
    pub(in crate::sim) forgetful: bool,
}

/// Why a broker does not start.
#[derive(Debug, Error)]
pub(in crate::sim) enum StartError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Log(#[from] OpenError),
    #[error(transparent)]
    Disk(#[from] SyncError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The vote is lost.
    #[error("{0}")]
    Vote(Damage, Box<LostVote>),
}

impl StartError {
    /// The file that the error blames, if it names one.
    pub(in crate::sim) fn blames(&self) -> Option<&str> {
        match self {
            Self::Identity(_) => Some(IDENTITY),
            Self::Log(OpenError::Damaged(damage) | OpenError::EndLost(damage)) | Self::Vote(damage, _) => {
                Some(&damage.file)
            }
            Self::Log(_) | Self::Disk(_) | Self::Checkpoint(_) => None,
        }
    }
}

impl Machine {
    /// A machine with a new data directory. Its broker is not started yet.
    pub(in crate::sim) fn new(id: u64, genesis: &Genesis, build: Build, clock: Clock) -> Self {
        let disk = MemoryDisk::new();
        Identity::create(&disk, &identity(id, None)).expect("the directory is empty");
        Self {
            id,
            clock,
            build,
            disk,
            genesis: Start::genesis(CLUSTER, genesis),
            checkpoint_every: Some(CHECKPOINT_ENTRIES),
            newest_checkpoint: 0,
            to_save: None,
            life: 0,
            core: None,
            paused: false,
            pass_due: false,
            ticket: None,
            spares: Vec::new(),
            readings: Vec::new(),
            copy_jobs: Vec::new(),
            confirmed: Vec::new(),
            vouched_for: 0,
            synced: Synced::default(),
            is_slow: false,
            is_slow_to_compute: false,
            hangs_until: Time(0),
            thaws_at: Time(0),
            struck: Struck::default(),
            older_vote: Vec::new(),
            is_stranger: false,
            lost: false,
            lost_vote: None,
            has_lost_end: false,
            reception: None,
            forgetful: false,
        }
    }

    /// Recovers the log and starts the broker.
    pub(in crate::sim) fn start(&mut self, random: &mut ChaCha8Rng, now: Time) -> Result<(), StartError> {
        debug_assert!(self.core.is_none(), "a machine runs one broker at a time");
        let seed = random.next_u64();
        let mut identity = Identity::load(&self.disk)?;
        if identity.incarnation.is_none() {
            identity.set_incarnation(&self.disk, incarnation(self.id))?;
        }
        let incarnation = Incarnation(identity.incarnation.unwrap_or_default());
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        self.reception = None;
        match installation::finish(&disk)? {
            // It need not hold what the old one had confirmed.
            true => self.synced.last = None,
            false => installation::discard(&disk)?,
        }
        let start = self.newest_state(&self.disk)?;
        // A real broker leaves rot in the segments of its table to the scrub. Here the start has to find it.
        let table = start.segments().filter(|_| self.struck.is_empty());
        let Opened { log, commit, vote } =
            open_with(table, start.position(), disk, &identity, self.build.wal_settings(), |_, _| {})?;
        let settings = self.settings(incarnation, seed);
        if let VoteState::Damaged(damage) = vote {
            let core = Core::new(settings, start, log, commit, Time(0));
            return Err(StartError::Vote(damage, core.recollect().into()));
        }
        self.struck.heal();
        self.older_vote = self.disk.image(VOTE).unwrap_or_default();
        self.life += 1;
        // In every second life, the page cache of the machine is cold. It stays cold, unlike a real one, so a trim by
        // age would never find the time of an entry there.
        self.disk.cool(self.life.is_multiple_of(2) && self.build.keep.age_ms.is_none());
        self.newest_checkpoint = start.index();
        assert!(
            log.first_index() <= start.log_begins_by(),
            "files are lost, or the checkpoint says so by mistake"
        );
        self.core = Some(Core::new(settings, start, log, commit, self.clock.read(now)));
        Ok(())
    }

    /// What a broker knows of the others without its log.
    pub(in crate::sim) fn knows_nothing(&self) -> LostVote {
        LostVote::of(BrokerId(self.id), &self.genesis)
    }

    /// What is left of a log without its newest segments.
    pub(in crate::sim) fn truncated(&self) -> TruncatedLog {
        let identity = identity(self.id, Some(incarnation(self.id)));
        let truncated = TruncatedLog::open(Arc::new(self.disk.clone()), &identity, self.build.wal_settings());
        truncated.expect("no disk fails in this profile")
    }

    /// Writes a new vote file, in the place of the damaged one.
    pub(in crate::sim) fn restore_vote(&mut self, vote: Vote) {
        // If the disk fails here, the start fails too, and the next one finds the same damage.
        if vote.create(&self.disk, incarnation(self.id)).is_ok() {
            self.struck.heal();
        }
    }

    /// The newest state from which the broker can continue.
    fn newest_state(&self, disk: &MemoryDisk) -> Result<Start, CheckpointError> {
        let newest = Checkpoint::load_latest(disk)?;
        let start = newest.map(|newest| Start::read(&newest).expect("it was written down whole"));
        Ok(start.unwrap_or_else(|| self.genesis.clone()))
    }

    fn settings(&self, incarnation: Incarnation, seed: u64) -> Settings {
        Settings {
            cluster: CLUSTER,
            lineage: LINEAGE,
            broker: BrokerId(self.id),
            incarnation,
            tick_us: self.build.tick_us,
            timing: self.build.timing,
            level: sequor_state::effect::LEVEL,
            keep: self.build.keep,
            seed,
        }
    }

    /// Ends the broker.
    pub(in crate::sim) fn die(&mut self, death: Death, random: &mut ChaCha8Rng) {
        let Some(core) = self.core.take() else { return self.lose_power_or_not(death, random) };
        let (durable, behind) = (core.log().durable(), core.applied_index());
        self.synced.last = core.log().position(durable).ok().flatten();
        // A failed disk answers no more requests. But what it keeps can still be read from its image, unless
        // it has rotted.
        let kept = self.disk.is_down().then(|| self.kept());
        let position = |index| match &kept {
            Some(log) => log.as_ref()?.position(index).ok().flatten(),
            None => core.log().position(index).ok().flatten(),
        };
        let confirmed: Option<Vec<_>> = (behind + 1..=durable).map(position).collect();
        self.vouched_for = if confirmed.is_none() { durable } else { 0 };
        self.confirmed = confirmed.unwrap_or_default();
        self.ticket = None;
        self.spares.clear();
        self.readings.clear();
        self.copy_jobs.clear();
        self.to_save = None;
        self.paused = false;
        self.pass_due = false;
        self.lose_power_or_not(death, random);
    }

    fn lose_power_or_not(&self, death: Death, random: &mut ChaCha8Rng) {
        let seed = random.next_u64();
        match death {
            Death::PowerCut => self.disk.crash(seed),
            Death::Kill => self.disk.kill(),
        }
    }

    /// Whether a fault of the disk has struck. The disk then fails until the next crash or kill.
    pub(in crate::sim) fn disk_is_down(&self) -> bool {
        self.disk.is_down()
    }

    /// Whether the disk is busy.
    #[cfg(feature = "virtual")]
    pub(in crate::sim) fn is_writing(&self) -> bool {
        self.ticket.is_some()
    }

    /// Whether the broker runs and is not frozen.
    pub(in crate::sim) fn is_awake(&self) -> bool {
        self.core.is_some() && !self.paused
    }

    /// Whether exactly this entry is confirmed on the disk, according to the broker, or to its last word when
    /// it was alive. Works only for an entry that the broker has not applied.
    pub(in crate::sim) fn holds(&self, entry: Position) -> bool {
        let Some(core) = &self.core else {
            return self.confirmed.contains(&entry) || entry.index <= self.vouched_for;
        };
        let found = core.log().position(entry.index).ok().flatten();
        core.log().durable() >= entry.index && found == Some(entry)
    }

    /// Whether that is true: whether a recovery finds the entry after a power failure that loses everything
    /// unsynced.
    pub(in crate::sim) fn would_keep(&self, entry: Position) -> bool {
        self.kept().is_some_and(|log| log.position(entry.index).ok().flatten() == Some(entry))
    }

    /// The log that a recovery finds after a power failure that loses everything unsynced.
    fn kept(&self) -> Option<Log> {
        let disk = self.disk.surely_kept();
        let identity = Identity::load(&disk).ok()?;
        let state = self.newest_state(&disk).ok()?.position();
        let settings = self.build.wal_settings();
        Some(open_after(state, Arc::new(disk), &identity, settings, |_, _| {}).ok()?.log)
    }

    /// What the disk had confirmed when the broker was last alive.
    pub(in crate::sim) fn synced(&self) -> Synced {
        self.synced
    }

    /// The disk of this machine.
    pub(in crate::sim) fn disk(&self) -> &MemoryDisk {
        &self.disk
    }

    /// Lowers the expectations for this disk: it has lost confirmed data, and nobody could notice. From now
    /// on, it must show only `shown`.
    pub(in crate::sim) fn settle_for(&mut self, shown: Synced) {
        self.synced = shown;
    }

    /// Takes the next piece of what another broker has on this disk: first a state, then the log that it needs.
    /// Returns whether there is more.
    pub(in crate::sim) fn receive(&mut self, other: &MemoryDisk) -> Result<bool, SyncError> {
        let next = match self.reception.take() {
            None => match Snapshot::newest(other) {
                Ok(Some(image)) if image.index > self.newest_checkpoint => {
                    let (disk, settings) = (Arc::new(self.disk.clone()), self.build.wal_settings());
                    let disk: Arc<dyn Disk> = disk;
                    image.take(&disk, &identity(self.id, Some(incarnation(self.id))), settings)?
                }
                _ => return Ok(false),
            },
            Some(reception) => {
                let gap = Gap { after: reception.reached, until: reception.until };
                match copies(other, gap, PIECE_BYTES) {
                    Ok(entries) if !entries.is_empty() => reception.take(entries)?,
                    _ => return Ok(false),
                }
            }
        };
        if let Next::Receive(reception) = next {
            self.reception = Some(reception);
        }
        Ok(self.reception.is_some())
    }

    /// Whether the next start uses the log of another broker.
    pub(in crate::sim) fn has_new_log(&self) -> bool {
        installation::is_pending(&self.disk).is_ok_and(|is_pending| is_pending)
    }

    /// Treats the vote from the start of the broker as confirmed. The core does the same, and acts on it.
    pub(in crate::sim) fn trust_vote(&mut self) {
        self.synced.vote = self.core.as_ref().map_or(self.synced.vote, |core| core.log().vote());
    }

    /// Takes the next ticket from the core. Returns how long the disk needs to write it.
    pub(in crate::sim) fn begin_disk_work(&mut self, random: &mut ChaCha8Rng, now: Time) -> Option<u64> {
        let local = self.clock.read(now);
        let core = self.core.as_mut()?;
        while let Some(order) = core.poll_spare(local) {
            self.spares.push(order);
        }
        self.readings.extend(std::iter::from_fn(|| core.poll_reading()));
        self.copy_jobs.extend(std::iter::from_fn(|| core.poll_copy_job()));
        let share = core.log().last_index().saturating_sub(core.log().first_index()) / CHECKPOINT_SHARE;
        if let Some(every) = self.checkpoint_every
            && self.to_save.is_none()
            && core.is_checkpoint_due(self.newest_checkpoint, every.max(share))
        {
            self.to_save = core.freeze().ok();
        }
        if self.ticket.is_some() {
            return None;
        }
        self.ticket = core.poll_ticket(local);
        let ticket = self.ticket.as_ref()?;
        // If a vote comes with a block, the vote is synced before the block is written.
        let syncs_vote = ticket.has_vote() && ticket.bytes() > 0;
        Some(self.disk_us(random, now) + if syncs_vote { self.slow_sync_us(random) } else { 0 })
    }

    /// Writes the ticket in progress. Returns how long the disk needs to sync it.
    pub(in crate::sim) fn write(&mut self, random: &mut ChaCha8Rng, now: Time) -> Result<u64, SyncError> {
        if let Some(ticket) = &self.ticket {
            ticket.write()?;
        }
        Ok(self.disk_us(random, now) + self.slow_sync_us(random))
    }

    /// Syncs the ticket in progress.
    pub(in crate::sim) fn sync(&mut self, now: Time) -> Result<(), SyncError> {
        if let (Some(ticket), Some(core)) = (self.ticket.take(), self.core.as_mut()) {
            core.handle_synced(self.clock.read(now), ticket.sync()?);
            let log = core.log();
            if log.durable_generation() == log.generation() {
                self.synced.vote = log.vote();
            }
        }
        Ok(())
    }

    /// Ends all faults of the disk. Damage that it has already done stays.
    pub(in crate::sim) fn calm_down(&mut self) {
        self.disk.fill(false);
        self.disk.forget_faults();
        self.core.iter_mut().for_each(|core| core.inject_panics("", 0));
        self.hangs_until = Time(0);
        self.thaws_at = Time(0);
    }

    /// Sets whether the disk is full.
    pub(in crate::sim) fn fill(&self, is_full: bool) {
        self.disk.fill(is_full);
    }

    /// Makes one of the next few writes or syncs fail.
    pub(in crate::sim) fn fail_disk(&self, random: &mut ChaCha8Rng) {
        let n = within(random, (1, 4));
        if chance(random, 500) {
            self.disk.fail_sync(n);
        } else {
            self.disk.fail_write(n);
        }
    }

    /// Damages confirmed data on the disk. Returns the kind of damage; `None` if there is nothing yet that
    /// may be damaged.
    pub(in crate::sim) fn rot(&mut self, random: &mut ChaCha8Rng) -> Option<&'static str> {
        debug_assert!(self.core.is_none(), "it is done to a disk at rest");
        let hit = rot::strike(&self.disk, &self.struck, &self.older_vote, random)?;
        let how = hit.how;
        self.struck.add(hit);
        Some(how)
    }

    /// The damage that the disk has done to confirmed data.
    pub(in crate::sim) fn struck(&self) -> &Struck {
        &self.struck
    }

    /// Whether the broker can read everything that it started with, and still has its identity.
    pub(in crate::sim) fn is_whole(&self) -> bool {
        let is_itself =
            Identity::load(&self.disk).is_ok_and(|it| it == identity(self.id, Some(incarnation(self.id))));
        let log = self.core.as_ref().map(Core::log);
        is_itself
            && log.is_some_and(|log| {
                (log.first_index()..=log.last_index()).all(|index| log.entry(index).is_ok())
            })
    }

    /// Whether the broker has orders for its threads.
    pub(in crate::sim) fn has_orders(&self) -> bool {
        !self.spares.is_empty() || self.is_reading() || !self.copy_jobs.is_empty() || self.to_save.is_some()
    }

    /// Whether data must be loaded into memory.
    pub(in crate::sim) fn is_reading(&self) -> bool {
        !self.readings.is_empty()
    }

    /// Makes the ordered segments, loads the requested data, writes a checkpoint, and removes what nobody needs.
    pub(in crate::sim) fn make_spares(&mut self, now: Time) -> Result<bool, SyncError> {
        let local = self.clock.read(now);
        let Some(core) = self.core.as_mut() else { return Ok(false) };
        let made = !self.spares.is_empty() || !self.readings.is_empty() || !self.copy_jobs.is_empty();
        for reading in self.readings.drain(..) {
            core.handle_read(&reading.run());
        }
        for copy_job in self.copy_jobs.drain(..) {
            core.handle_copy_job(local, copy_job.run());
        }
        if let Some(state) = self.to_save.take() {
            let saved = state.save(&self.disk, &Haste::at_once());
            assert!(
                !matches!(saved, Err(SaveError::State(_))),
                "a checkpoint cannot be read back: {saved:?}"
            );
            if let Ok((needs, _)) = saved
                && Checkpoint::prune(&self.disk, CHECKPOINTS_KEPT).is_ok()
            {
                self.newest_checkpoint = state.index();
                let removal = core.handle_checkpoint(needs);
                if let Some(removal) = removal {
                    core.handle_removed(removal.run()?);
                }
            }
        }
        for order in self.spares.drain(..) {
            core.handle_spare(local, order.run()?);
        }
        Ok(made)
    }

    /// The extra time for a sync, if the disk is slow.
    fn slow_sync_us(&self, random: &mut ChaCha8Rng) -> u64 {
        if self.is_slow { within(random, SLOW_SYNC_US) } else { 0 }
    }

    /// The time for a disk operation: usually short, sometimes long.
    fn disk_us(&self, random: &mut ChaCha8Rng, now: Time) -> u64 {
        let usual = within(random, DISK_US);
        let slow = chance(random, 5);
        let hung = within(random, HUNG_DISK_US);
        match now < self.hangs_until {
            _ if now < self.thaws_at => self.thaws_at.since(now) + usual,
            true => hung,
            false if slow => usual * 50,
            false => usual,
        }
    }
}

/// The identity of a broker, before or after its first start.
pub(in crate::sim) fn identity(id: u64, incarnation: Option<[u8; 16]>) -> Identity {
    Identity { cluster: CLUSTER.0, lineage: LINEAGE.0, broker: id, incarnation }
}

/// The incarnation that the broker draws at its first start.
pub(in crate::sim) fn incarnation(id: u64) -> [u8; 16] {
    u128::from(id).to_le_bytes()
}

/// The id of the simulated cluster.
pub(in crate::sim) const CLUSTER: ClusterId = ClusterId(*b"simulated world.");
/// The id of the cluster's history.
pub(in crate::sim) const LINEAGE: Lineage = Lineage(*b"the first lineag");

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;
    use sequor_wal::{Disk, Haste};

    use crate::sim::world::genesis;
    use super::*;

    #[test]
    fn a_lost_vote_that_could_not_be_written_again_is_still_lost() {
        let (mut random, now) = (ChaCha8Rng::seed_from_u64(1), Time(0));
        let mut machine = Machine::new(1, &genesis(1), Build::SMALL, Clock::right());
        machine.start(&mut random, now).unwrap();
        machine.die(Death::Kill, &mut random);
        machine.disk.overwrite(VOTE, 0, &[0; 16 << 10]);
        (0..2).for_each(|_| machine.struck.add(rot::Hit { file: VOTE.into(), how: "rot: zeros" }));
        machine.disk.fail_write(1);
        machine.restore_vote(Vote { term: 1, voted_for: 1 });
        machine.die(Death::PowerCut, &mut random);
        let refused = machine.start(&mut random, now).unwrap_err();
        assert!(machine.struck.excuses(refused.blames()), "{refused}, with {}", machine.struck);
        machine.restore_vote(Vote { term: 1, voted_for: 1 });
        machine.start(&mut random, now).unwrap();
    }

    #[test]
    fn a_disk_is_believed_to_keep_what_it_has_synced() {
        let (mut random, mut now) = (ChaCha8Rng::seed_from_u64(1), Time(0));
        let mut machine = Machine::new(1, &genesis(1), Build::SMALL, Clock::right());
        machine.start(&mut random, now).unwrap();
        // A single broker elects itself, and writes the first entry of its term.
        let entry = loop {
            now = now + Build::SMALL.tick_us;
            assert!(now < Time::from_ms(5_000), "it does not lead");
            let core = machine.core.as_mut().unwrap();
            core.handle_tick(now);
            core.pass(now, 0);
            let has_work = machine.begin_disk_work(&mut random, now).is_some();
            machine.make_spares(now).unwrap();
            if !has_work {
                continue;
            }
            machine.write(&mut random, now).unwrap();
            match machine.ticket.as_ref().and_then(Ticket::range) {
                Some((_, last)) => {
                    break machine.core.as_ref().unwrap().log().position(last).unwrap().unwrap();
                }
                None => machine.sync(now).unwrap(),
            }
        };
        assert!(!machine.holds(entry) && !machine.would_keep(entry), "it is written, and not synced");
        machine.sync(now).unwrap();
        assert!(machine.holds(entry) && machine.would_keep(entry));
        let other = Position { chain: entry.chain ^ 1, ..entry };
        assert!(!machine.holds(other) && !machine.would_keep(other));
        // The broker has not applied the entry when its disk fails, which also ends the broker.
        machine.disk.fail_sync(1);
        assert!(machine.disk.create("a", 512, &Haste::at_once()).is_err() && machine.disk_is_down());
        machine.die(Death::PowerCut, &mut random);
        assert!(machine.holds(entry) && machine.would_keep(entry) && !machine.holds(other));
    }
}
