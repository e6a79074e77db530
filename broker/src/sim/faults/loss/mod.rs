//! Losses: files of one broker that are lost or replaced by older ones. If a loss can be noticed, the broker
//! must notice it. If it cannot be noticed, it must do no harm.
//!
//! The simulator knows the effect of a loss from two sources: the disk as it was before, and what the
//! followers had told the leaders (`remains.rs`).
//!
//! | what remains | what must happen |
//! |---|---|
//! | contradicts itself | the broker refuses to start, twice in a row; it names the file, and changes no block |
//! | is less than the current leader has counted | the leader tells the broker, which stops and says why |
//! | could be the complete directory | the broker starts, all promises are kept, and its log is repaired |
//! | is all that matters: a spare is gone, or the older file is the same | the broker starts, and remembers all |
//!
//! If a broker refused to start, it gets its files back, as if an operator had found the right disk. Then it continues.
//! If it has lost its newest segments, it may also get them from the others (`recall.rs`). If a broker stopped while it
//! ran, it stays down. It may have sent messages since the loss that the old files do not know of.
//!
//! # Why an unnoticed loss does no harm here
//!
//! In general, an unnoticed loss does harm. A broker that forgot an entry can vote for a leader that never
//! had the entry. A broker that forgot a vote can vote twice. No code in that broker can prevent this,
//! because its disk looks exactly as it once did.
//!
//! So this profile keeps one condition, which an operator can keep, too: **a broker whose disk has lost
//! something comes back only when all others run, follow one leader, and have everything that this leader had
//! a while ago** ([`World::is_safe`]). Then:
//!
//! * All other brokers have on disk every entry that this broker ever acknowledged and that was or will be
//!   committed because of that. So it does no harm that the leader still counts this broker's copy. And a
//!   leader elected with this broker's vote has all these entries.
//! * All other brokers have left every term in which this broker ever voted, or follow the leader of that
//!   term. So no candidate of such a term remains. No message of that time is still on its way, because the
//!   broker was down for longer than any message takes.
//! * Everything that the broker says from now on depends only on what it has now. It is like any broker that
//!   was down for long.
//!
//! While the broker is away, its copies still count as durable. That is safe: it votes for nobody while it is
//! down, and to commit anything else, all brokers that share a copy with it must be there. Only one broker
//! loses files, and no other faults hit the disks. So one good copy of every committed entry remains, and a
//! majority of good disks.
//!
//! These losses cannot be noticed: the end of the newest segment, if no leader has counted it or another broker leads
//! since; and a vote, as long as no entry has its term. An older copy of the whole directory can hide both at
//! once.

mod remains;

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use rand_chacha::ChaCha8Rng;
use sequor_wal::disk::memory::MemoryDisk;
use sequor_wal::{Disk, IdentityError, Index, Position, Term};

use self::remains::{Files, Loss, Remains};
use crate::sim::chance::{chance, pick, within};
use crate::sim::brokers::cluster::slot;
use super::{Fault, Profile};
use super::files::{IDENTITY, VOTE, segment};
use crate::sim::checks::judge::{Violation, violated};
use super::lost::Lost;
use crate::sim::brokers::machine::{Death, Machine, StartError};
use crate::sim::world::{Event, WELL_WITHIN_US, World};
use crate::core::Core;
use crate::core::time::Time;

/// Most copies of a disk that are kept. Count.
const COPIES_MAX: usize = 3;
/// Time between two checks whether a broker may come back. Microseconds.
const LOOK_AGAIN_US: u64 = 50_000;
/// How long a broker is down after it got its files back. Microseconds.
const FOUND_AGAIN_US: u64 = 1_000;
/// How often the lost segment is one of the last ones, whose loss may go unnoticed. Per thousand.
const LATE_SEGMENT_PER_MILLE: u64 = 600;
/// How often the others replace the newest segments that a broker has lost. Otherwise they are found again. Per
/// thousand.
const REGAIN_PER_MILLE: u64 = 700;
/// How many segments count as the last ones: the spares, the active one, and the one before it. Count.
const LATE_SEGMENTS: u64 = 4;
/// How often a segment is chosen that has changed since the older copy, if there is one. Per thousand.
const CHANGED_PER_MILLE: u64 = 800;

/// A copy of a disk at some time.
#[derive(Clone, Debug)]
struct Copy {
    files: Files,
    remains: Remains,
}

/// A broker whose disk has lost something, and that has not come back yet.
#[derive(Debug)]
struct Away {
    broker: u64,
    what: Lost,
    loss: Loss,
    /// The disk before the loss.
    before: Copy,
    /// The latest term in which it may have voted.
    voted: Term,
    /// The leader at the last check, and the last entry that it had.
    seen: Option<Leader>,
}

/// The broker that all running brokers follow.
#[derive(Clone, Copy, Debug)]
struct Leader {
    id: u64,
    term: Term,
    last: Position,
}

/// A broker whose leader must tell it that it has lost entries.
#[derive(Clone, Copy, Debug)]
struct Telling {
    leader: Leader,
    /// Since when no other fault has hit a broker.
    since: Time,
    counted: Index,
    left: Index,
}

/// Everything that the simulator knows about losses. See the file's header.
#[derive(Debug, Default)]
pub(in crate::sim) struct Losses {
    is_on: bool,
    copies: Vec<Copy>,
    /// The last index that a broker has acknowledged to the leader of a term.
    counted: BTreeMap<(Term, u64), Index>,
    away: Option<Away>,
    telling: Option<Telling>,
    /// The broker that lost files, and when it last came back with less than it had.
    came_back: Option<(u64, Time)>,
    /// When a fault last hit a broker.
    disturbed: Time,
}

impl Losses {
    pub(in crate::sim) fn new(profile: Profile) -> Self {
        Self { is_on: profile == Profile::Loss, ..Self::default() }
    }

    /// Whether a broker must not be started now.
    pub(in crate::sim) fn keep_away(&self, broker: u64) -> bool {
        self.away.as_ref().is_some_and(|away| away.broker == broker)
    }

    /// Whether all noticeable losses were noticed.
    pub(in crate::sim) fn are_told(&self) -> bool {
        self.telling.is_none()
    }

    /// Whether a broker was running at a time, and has not come back from a loss since.
    pub(in crate::sim) fn is_settled(&self, broker: u64, at: Time) -> bool {
        let is_late = self.came_back.is_some_and(|(struck, back)| struck == broker && back > at);
        !is_late && !self.keep_away(broker)
    }

    /// Notes a message from a follower to a broker.
    pub(in crate::sim) fn counts(&mut self, core: &Core, from: u64, message: &Message) {
        let is_told = self.is_on
            && message.get_msg_type() == MessageType::MsgAppendResponse
            && !message.reject
            && core.leads()
            && core.status().term == message.term;
        if is_told {
            let counted = self.counted.entry((message.term, from)).or_default();
            *counted = message.index.max(*counted);
        }
    }

    /// Notes a fault, or the end of one.
    pub(in crate::sim) fn note(&mut self, now: Time, fault: Fault) {
        let disturbs = matches!(
            fault,
            Fault::Die { .. }
                | Fault::DieAll { .. }
                | Fault::Stop { .. }
                | Fault::Pause { .. }
                | Fault::BreakLink { .. }
                | Fault::Lose { .. }
        );
        if disturbs {
            self.disturbed = now;
        }
    }
}

impl World {
    /// Copies everything that a broker's disk has confirmed.
    pub(in crate::sim) fn remember(&mut self, broker: u64) {
        if self.machine(broker).lost || self.losses.keep_away(broker) {
            return;
        }
        let copy = Copy::of(self.machine(broker).disk(), MemoryDisk::durable_image);
        let copies = &mut self.losses.copies;
        if copies.len() == COPIES_MAX {
            copies.remove(0);
        }
        copies.push(copy);
    }

    /// Kills a broker, and applies a loss to its disk.
    pub(in crate::sim) fn lose_files(
        &mut self,
        broker: u64,
        what: Lost,
        death: Death,
        down_us: u64,
    ) -> Result<(), Violation> {
        if self.machine(broker).lost || self.machine(broker).forgetful || self.losses.away.is_some() {
            return Ok(());
        }
        self.die(broker, death, Some(down_us))?;
        let machine = &self.machines[slot(broker)];
        let before = Copy::of(machine.disk(), MemoryDisk::image);
        let Some(after) = before.without(what, &self.losses.copies, &mut self.random) else {
            // If the broker was running, it is started again all the same.
            return Ok(());
        };
        put(&after.files, machine.disk());
        self.reached.note(Fault::Lose { broker, what, death, down_us }.name());
        let loss = before.remains.judge(&after.remains);
        let voted = before.remains.vote.map_or(0, |vote| vote.term);
        self.losses.away = Some(Away { broker, what, loss, before, voted, seen: None });
        self.after(down_us, Event::ComeBack { broker });
        Ok(())
    }

    /// Starts a broker whose disk has lost something, if that is safe by now.
    pub(in crate::sim) fn come_back(&mut self, broker: u64) -> Result<(), Violation> {
        let Some(mut away) = self.losses.away.take() else { return Ok(()) };
        match away.loss.clone() {
            Loss::Nothing => {
                self.reached.note(away.what.when_nothing_is_lost());
                self.start(broker)
            }
            Loss::Contradiction { file } => {
                self.must_refuse(broker, &file, &away)?;
                if away.what == Lost::End && chance(&mut self.random, REGAIN_PER_MILLE) {
                    // The blocks of the new segments lie elsewhere than in the copies.
                    self.losses.copies.clear();
                    self.lose_end(broker);
                    return Ok(());
                }
                put(&away.before.files, self.machine(broker).disk());
                self.after(FOUND_AGAIN_US, Event::Start { broker });
                Ok(())
            }
            Loss::Unseen { left, shown } => {
                let Some(leader) = self.is_safe(&mut away) else {
                    self.losses.away = Some(away);
                    self.after(LOOK_AGAIN_US, Event::ComeBack { broker });
                    return Ok(());
                };
                // Other copies belong to a history that may not continue from here.
                self.losses.copies.clear();
                self.losses.came_back = Some((broker, self.now));
                self.machine(broker).settle_for(shown);
                let counted = self.losses.counted.get(&(leader.term, broker)).copied().unwrap_or_default();
                if counted > left {
                    self.machine(broker).forgetful = true;
                    self.losses.telling = Some(Telling { leader, since: self.now, counted, left });
                } else {
                    self.reached.note(away.what.when_nobody_knows(left < away.before.remains.last()));
                }
                self.start(broker)?;
                if counted > left {
                    self.after(WELL_WITHIN_US, Event::Told { broker });
                }
                Ok(())
            }
        }
    }

    /// Checks a disk whose remains contradict themselves at this file: every start must fail, and must not
    /// make the damage worse.
    fn must_refuse(&mut self, broker: u64, file: &str, away: &Away) -> Result<(), Violation> {
        let (what, remains) = (away.what, &away.before.remains);
        let left = files_of(self.machine(broker).disk(), MemoryDisk::image);
        for _ in 0..2 {
            match self.machines[slot(broker)].start(&mut self.random, self.now) {
                Ok(()) => {
                    return violated(format!(
                        "broker {broker} starts, and {file} is not what it was: {what:?}"
                    ));
                }
                Err(error) if names(&error, file) => {}
                Err(error) => {
                    return violated(format!(
                        "broker {broker} does not start, but not because of {file} ({what:?}): {error}"
                    ));
                }
            }
            let found = files_of(self.machine(broker).disk(), MemoryDisk::image);
            if let Some(changed) = first_change(remains, &left, &found) {
                return violated(format!("broker {broker} does not start ({what:?}), and changes {changed}"));
            }
        }
        self.reached.note(what.when_refused());
        Ok(())
    }

    /// Whether a broker may come back with less than it had. All others must run, and must follow one leader.
    /// The term of that leader must not be earlier than any term in which the broker voted. All others must
    /// have everything that the leader had at the last check.
    fn is_safe(&self, away: &mut Away) -> Option<Leader> {
        let others: Vec<&Machine> =
            self.machines.iter().filter(|machine| machine.id != away.broker).collect();
        let cores: Vec<&Core> = others
            .iter()
            .filter(|machine| machine.is_awake())
            .filter_map(|machine| machine.core.as_ref())
            .collect();
        let status = cores.iter().find(|core| core.leads()).map(|core| (core.status(), core.log().last()));
        let leader = status.map(|(status, last)| Leader { id: status.id.0, term: status.term, last });
        let before = std::mem::replace(&mut away.seen, leader);
        let (leader, before) = (leader?, before?);
        let has_all = |core: &&Core| {
            core.leader().is_some_and(|followed| followed.0 == leader.id)
                && core.status().term == leader.term
                && core.log().durable() >= before.last.index
                && core.log().position(before.last.index).ok().flatten() == Some(before.last)
        };
        let is_safe = cores.len() == others.len()
            && (before.id, before.term) == (leader.id, leader.term)
            && leader.term >= away.voted
            && cores.iter().all(has_all);
        is_safe.then_some(leader)
    }

    /// Notes that a broker has stopped because its disk has lost something. It stays down.
    pub(in crate::sim) fn stop_for_loss(&mut self, broker: u64) -> Result<(), Violation> {
        self.reached.note("stopped: a leader knew of more");
        let machine = self.machine(broker);
        machine.lost = true;
        machine.forgetful = false;
        self.losses.telling = None;
        self.die(broker, Death::Kill, Some(0))
    }

    /// Checks that the leader has told a broker of its lost entries. The broker has run with that leader for
    /// a while.
    pub(in crate::sim) fn must_be_told(&mut self, broker: u64) -> Result<(), Violation> {
        let now = self.now;
        let Some(Telling { leader, since, counted, left }) = self.losses.telling else { return Ok(()) };
        let leads = |core: &Core| core.leads() && core.status().term == leader.term;
        if !self.core(leader.id).is_some_and(|core| leads(core)) {
            // The new leader has not counted the broker's entries yet, so it simply repairs the log.
            self.reached.note("not told: another broker leads");
            self.losses.telling = None;
            return Ok(());
        }
        if self.losses.disturbed > since || !self.is_awake(broker) {
            self.losses.telling = Some(Telling { leader, since: now, counted, left });
            self.after(WELL_WITHIN_US, Event::Told { broker });
            return Ok(());
        }
        let status = self.core(broker).map(|core| core.status());
        violated(format!(
            "broker {broker} has lost what it had behind entry {left}, its leader {} has counted {counted}, and it still \
             runs: {status:?}",
            leader.id
        ))
    }
}

impl Copy {
    /// Copies the files of a disk, as `image` shows them.
    fn of(disk: &MemoryDisk, image: impl Fn(&MemoryDisk, &str) -> Option<Vec<u8>>) -> Self {
        let files = files_of(disk, image);
        let another = MemoryDisk::new();
        put(&files, &another);
        Self { remains: Remains::read(&another), files }
    }

    /// Applies a loss to this copy. `None` if there is nothing yet that can be lost in this way.
    fn without(&self, what: Lost, copies: &[Self], random: &mut ChaCha8Rng) -> Option<Self> {
        let mut after = self.clone();
        match what {
            Lost::Segment => {
                let id = self.pick_segment(random)?;
                after.files.remove(&segment(id));
                after.remains.segments.remove(&id);
                after.remains.torn.remove(&id);
                return Some(after);
            }
            Lost::End => {
                let first = self.pick_segment(random)?;
                for id in after.remains.segments.split_off(&first).into_keys() {
                    after.files.remove(&segment(id));
                    after.remains.torn.remove(&id);
                }
                return Some(after);
            }
            Lost::Vote => {
                after.files.remove(VOTE)?;
                (after.remains.vote, after.remains.newest) = (None, 0);
                return Some(after);
            }
            Lost::Identity => {
                after.files.remove(IDENTITY)?;
                after.remains.has_identity = false;
                return Some(after);
            }
            Lost::OlderSegment | Lost::OlderVote | Lost::OlderIdentity | Lost::OlderDirectory => {}
        }
        if copies.is_empty() {
            return None;
        }
        let older = pick(random, copies);
        match what {
            Lost::OlderDirectory => return Some(older.clone()),
            Lost::OlderVote => {
                after.files.insert(VOTE.into(), older.files.get(VOTE)?.clone());
                (after.remains.vote, after.remains.newest) = (older.remains.vote, older.remains.newest);
            }
            Lost::OlderIdentity => {
                after.files.insert(IDENTITY.into(), older.files.get(IDENTITY)?.clone());
            }
            _ => {
                let id = self.pick_common(older, random)?;
                after.files.insert(segment(id), older.files.get(&segment(id))?.clone());
                after.remains.segments.insert(id, older.remains.segments.get(&id)?.clone());
                match older.remains.torn.get(&id) {
                    Some(due) => after.remains.torn.insert(id, *due),
                    None => after.remains.torn.remove(&id),
                };
            }
        }
        Some(after)
    }

    fn pick_segment(&self, random: &mut ChaCha8Rng) -> Option<u64> {
        let highest = *self.remains.segments.keys().next_back()?;
        let is_late = chance(random, LATE_SEGMENT_PER_MILLE);
        let back = within(random, (0, if is_late { LATE_SEGMENTS.min(highest) - 1 } else { highest - 1 }));
        Some(highest - back)
    }

    /// Picks a segment that also exists in the older copy.
    fn pick_common(&self, older: &Self, random: &mut ChaCha8Rng) -> Option<u64> {
        let (now, then) = (&self.remains.segments, &older.remains.segments);
        let common: Vec<u64> = now.keys().copied().filter(|id| then.contains_key(id)).collect();
        let changed: Vec<u64> = common.iter().copied().filter(|id| now.get(id) != then.get(id)).collect();
        let wants_change = chance(random, CHANGED_PER_MILLE);
        let from = if wants_change && !changed.is_empty() { &changed } else { &common };
        (!from.is_empty()).then(|| *pick(random, from))
    }
}

/// The files of a disk, as `image` shows them.
fn files_of(disk: &MemoryDisk, image: impl Fn(&MemoryDisk, &str) -> Option<Vec<u8>>) -> Files {
    let names = disk.list().expect("no disk fails in this profile");
    names.into_iter().filter_map(|name| Some((name.clone(), image(disk, &name)?))).collect()
}

/// Replaces all files of a disk by these.
fn put(files: &Files, disk: &MemoryDisk) {
    const WHY: &str = "no disk fails in this profile";
    let there = files_of(disk, MemoryDisk::image);
    for name in there.keys().filter(|name| !files.contains_key(*name)) {
        disk.remove(name).expect(WHY);
    }
    for (name, bytes) in files.iter().filter(|(name, bytes)| there.get(*name) != Some(bytes)) {
        disk.replace(name, bytes).expect(WHY);
    }
}

/// Whether the error blames this file for the refused start.
fn names(error: &StartError, file: &str) -> bool {
    let is_of_its_kind = match error {
        StartError::Identity(error) => matches!(error, IdentityError::NotInitialised),
        StartError::Log(_) => file != VOTE,
        StartError::Vote(..) => file == VOTE,
        StartError::Disk(_) | StartError::Checkpoint(_) => false,
    };
    is_of_its_kind && error.blames() == Some(file)
}

/// The first forbidden change that a refused start has made. Two changes are allowed: it may remove spares,
/// and it may put an empty file in the place of a missing vote file.
fn first_change(remains: &Remains, left: &Files, found: &Files) -> Option<String> {
    let is_kept = |name: &&String| match found.get(*name) {
        Some(bytes) => {
            left.get(*name) == Some(bytes) || (*name == VOTE && bytes.is_empty() && !left.contains_key(VOTE))
        }
        None => remains.is_spare(name),
    };
    left.keys().chain(found.keys()).find(|name| !is_kept(name)).cloned()
}
