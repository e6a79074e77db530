//! Coverage: which states a run has reached, and how often. If the simulator never reaches a rare path, it
//! proves nothing about that path.
//!
//! When a part of the simulator sees something interesting, it notes that under a name. Each profile has a
//! list of expected names below. At the end, a run of many seeds fails if it has missed one of them.

use std::collections::BTreeMap;

use sequor_client::core::{Event as News, Failure, Fate};
use sequor_protocol::{Refusal, Resolved, Response};
use sequor_state::ops::Effect;

use super::faults::Profile;

/// The states that a run of a thousand seeds must reach at least once each.
const fn expected(profile: Profile) -> &'static [&'static str] {
    match profile {
        Profile::Quiet => QUIET,
        Profile::Swarm => SWARM,
        Profile::Loss => LOSS,
        Profile::Members => MEMBERS,
        Profile::Busy => BUSY,
        Profile::Limits => LIMITS,
    }
}

const QUIET: &[&str] = &["acked", "elected", "told who leads", "wrote Append"];

const BUSY: &[&str] = &[
    "acked",
    "busy for longer than a heartbeat",
    "elected",
    "fault: processor shared",
    "five brokers",
    "fault: retry storm",
    "wrote Append",
    "wrote Commit",
];

const LIMITS: &[&str] = &[
    "acked",
    "elected",
    "fault: all die",
    "panic contained",
    "restarted from a written state",
    "wrote Commit",
    "wrote EndSession",
    "wrote Trim",
];

const MEMBERS: &[&str] = &[
    "acked",
    "elected",
    "fault: all die",
    "fault: isolated",
    "fault: one dies",
    "leadership transferred",
    "member added",
    "member added to replace another",
    "member promoted",
    "member removed",
    "removed while it was away",
    "restarted from a written state",
    "stopped because it was removed",
    "told of other members",
    "wrote Append",
];

const LOSS: &[&str] = &[
    "acked",
    "elected",
    "five brokers",
    "got the newest segments back",
    "interrupted while it got its log back",
    "no start: a segment is as it was",
    "no start: a segment is gone",
    "no start: the identity is gone",
    "no start: the newest segments are gone",
    "no start: the vote is as it was",
    "no start: the vote is gone",
    "nobody knows: entries and votes are gone",
    "nobody knows: entries are gone",
    "nothing lost: a segment is as it was",
    "nothing lost: a spare is gone",
    "nothing lost: all spares are gone",
    "nothing lost: everything is as it was",
    "nothing lost: the identity is as it was",
    "nothing lost: the vote is as it was",
    "fault: files lost",
    "fault: paused",
    "power cut",
    "process killed",
    "stopped: a leader knew of more",
    "wrote Append",
];

const SWARM: &[&str] = &[
    "acked",
    "a condition did not hold",
    "a transaction was carried out before",
    "a watcher started over",
    "accepted early",
    "all disks slow",
    "answered as a duplicate",
    "answered as scattered",
    "broker hung up on garbage",
    "conflict cut the log",
    "cut by the library",
    "disk error",
    "disk full",
    "disk rotten",
    "disks asked themselves",
    "elected",
    "fault: all die",
    "fault: all disks hung",
    "fault: client cut off",
    "fault: client frozen, and followed",
    "fault: client replaced",
    "fault: client paused",
    "fault: client reset",
    "fault: client's clock jumped",
    "fault: clock jumped",
    "fault: connection of peers broken",
    "fault: disk filled",
    "fault: disk hung",
    "fault: disk to fail",
    "fault: garbage sent",
    "fault: isolated",
    "fault: link cut",
    "fault: name retired",
    "fault: one dies",
    "fault: paused",
    "fault: retry storm",
    "fault: told to stop",
    "five brokers",
    "found damage and refused to start",
    "found no damage in rot",
    "handed over",
    "lost between client and broker",
    "most disks slow",
    "network changed",
    "one broker",
    "peer queue full",
    "power cut",
    "process killed",
    "read what was not in memory",
    "refused: already committed",
    "refused: deadline passed",
    "refused: fenced",
    "refused: full",
    "refused: not leader",
    "refused: outcome unknown",
    "refused: partly committed",
    "refused: retired",
    "refused: sealed",
    "refused: sequence gap",
    "refused: session expired",
    "refused: unavailable",
    "resolved",
    "resolved as sealed",
    "restarted from a written state",
    "rot: a bit",
    "rot: a sector of any file",
    "rot: an older vote",
    "rot: another sector",
    "rot: zeros",
    "told that it is fenced",
    "told who leads",
    "unknown to its caller",
    "unsynced entries lost",
    "wrote Append",
    "wrote Commit",
    "wrote EndSession",
    "wrote KeepAlive",
    "wrote Retain",
    "wrote Retire",
    "wrote Resolve",
];

/// How often each state was reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reached(BTreeMap<&'static str, u64>);

impl Reached {
    /// Counts a state.
    pub(super) fn note(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (what, often) in &other.0 {
            *self.0.entry(what).or_default() += often;
        }
    }

    /// The states that a thousand seeds of this profile should reach, but that this run has missed.
    pub fn missing(&self, profile: Profile) -> impl Iterator<Item = &'static str> {
        expected(profile).iter().copied().filter(|what| !self.0.contains_key(what))
    }

    /// All reached states with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(what, often)| (*what, *often))
    }

    /// Notes the kind of an answer to a client.
    pub(super) fn note_response(&mut self, response: &Response) {
        match response {
            Response::Appended(appended) if !appended.rest.is_empty() => self.note("answered as scattered"),
            Response::Appended(appended) if appended.duplicate => self.note("answered as a duplicate"),
            Response::Accepted(_) => self.note("accepted early"),
            Response::Refused(refusal) => self.note_refusal(refusal),
            _ => {}
        }
    }

    fn note_refusal(&mut self, refusal: &Refusal) {
        self.note(match refusal {
            Refusal::NotLeader { .. } => "refused: not leader",
            Refusal::Unavailable => "refused: unavailable",
            Refusal::OutcomeUnknown => "refused: outcome unknown",
            Refusal::DeadlinePassed { .. } => "refused: deadline passed",
            Refusal::Fenced { .. } => "refused: fenced",
            Refusal::SequenceGap { .. } => "refused: sequence gap",
            Refusal::AlreadyCommitted { .. } => "refused: already committed",
            Refusal::PartlyCommitted { .. } => "refused: partly committed",
            Refusal::Sealed { .. } => "refused: sealed",
            Refusal::Retired => "refused: retired",
            Refusal::SessionExpired => "refused: session expired",
            Refusal::Full { .. } => "refused: full",
            _ => "refused otherwise",
        });
    }

    /// Notes what the client library tells its client.
    pub(super) fn note_news(&mut self, news: &News) {
        match news {
            News::Concluded { fate, .. } => self.note_fate(fate),
            News::Changes { changes, .. } if changes.begins => self.note("a watcher started over"),
            News::Answered { response: Response::Resolved(Resolved::Sealed), .. } => {
                self.note("resolved as sealed");
            }
            News::Answered { response: Response::Resolved(_), .. } => self.note("resolved"),
            _ => {}
        }
    }

    fn note_fate(&mut self, fate: &Fate) {
        match fate {
            Fate::Written(_) => self.note("acked"),
            Fate::Unknown { .. } => self.note("unknown to its caller"),
            Fate::Transacted(done) if done.duplicate => self.note("a transaction was carried out before"),
            Fate::Transacted(done) if done.unmet.is_some() => self.note("a condition did not hold"),
            Fate::Failed(Failure::Refused(Refusal::Fenced { .. })) => self.note("told that it is fenced"),
            _ => {}
        }
    }

    /// Notes the kind of an effect in the log.
    pub(super) fn note_effect(&mut self, effect: &Effect) {
        self.note(effect.written());
    }
}
