//! The audit lists which client changed rules, members or schedules, or removed something for ever.
//!
//! ```text
//!   entry   | what a client asked for | a note about it |      both or neither
//! ```
//!
//! The leader writes the note directly behind the change, as a transaction of its own. So a change that is repeated, or
//! that a new leader has not got, needs no thought. Notes are keys: all brokers have them, and so has a backup.
//!
//! What the leader does by itself, such as a trim by age, is in no note.

use sequor_protocol::{AUDIT, AUDITED_MAX, Audited, ChangeMember, Keys, MemberChange, RULES, Step};

use super::access::{Asker, is_of};
use crate::keys::kv::Written;
use crate::machine::Machine;
use crate::ops::{Commit, Done, Effect, Operation};

/// Changes of one request that are noted one by one. Count.
const CHANGES_MAX: usize = 50;
/// Longest name in a note. Bytes.
const NAME_BYTES_MAX: usize = 255;
/// Most that the notes about one request take in an entry. Bytes.
const NOTES_BYTES_MAX: usize = 3 * (CHANGES_MAX + 1) * (NAME_BYTES_MAX + 64);

/// Keys whose changes are noted.
struct Noted {
    prefix: &'static [u8],
    /// How many names follow.
    names: usize,
    /// What it is called when a key is added, changed or removed.
    words: [Option<&'static str>; 3],
}

const NOTED: [Noted; 3] = [
    Noted { prefix: RULES, names: 2, words: [Some("rule given"), None, Some("rule taken")] },
    Noted {
        prefix: b"\0cron\0\0schedule\0",
        names: 1,
        words: [Some("schedule added"), Some("schedule changed"), Some("schedule removed")],
    },
    Noted { prefix: b"\0position\0", names: 1, words: [None, None, Some("group removed")] },
];

/// Something that was done, and to what.
type Change = (&'static str, String);

/// What one request changes: the first changes, and the number of all others.
#[derive(Debug, Default)]
pub struct Changes {
    first: Vec<Change>,
    others: usize,
}

impl Extend<Change> for Changes {
    fn extend<I: IntoIterator<Item = Change>>(&mut self, changes: I) {
        let mut changes = changes.into_iter();
        self.first.extend(changes.by_ref().take(CHANGES_MAX - self.first.len()));
        self.others += changes.count();
    }
}

impl Operation {
    /// Most that notes about it take in an entry. Bytes.
    pub fn notes_bytes_max(&self) -> usize {
        let may_be_noted = match self {
            Self::Transact(transaction) => {
                let branches = [&transaction.asked.then, &transaction.asked.otherwise];
                branches.into_iter().flat_map(|branch| &branch.steps).any(|step| match step {
                    Step::Put { key, .. } | Step::Add { key, .. } => key.starts_with(b"\0"),
                    Step::Delete { keys: Keys::One(key) | Keys::Between { from: key, .. }, .. } => {
                        key.first().is_none_or(|first| *first == 0)
                    }
                    Step::Unguard(_) => true,
                    Step::Get(_) | Step::Guard { .. } => false,
                })
            }
            Self::Append(_) | Self::KeepAlive(_) => false,
            _ => true,
        };
        if may_be_noted { NOTES_BYTES_MAX } else { 0 }
    }
}

impl Machine {
    /// What is to be noted of these effects, which are yet to be applied.
    pub fn audited(&self, asker: &Asker, effects: &[Effect]) -> Changes {
        let mut changes = Changes::default();
        for effect in effects {
            let change = match effect {
                Effect::Commit(done) => {
                    done.op.written.iter().for_each(|written| self.note_keys(written, &mut changes));
                    let unguarded = done.op.guards.iter().filter(|(_, lease)| lease.is_none());
                    changes.extend(unguarded.map(|(scope, _)| ("guard removed", scope.to_string())));
                    continue;
                }
                Effect::Trim(Done { op, .. }) if op.before > self.first => {
                    Some(("log trimmed", format!("before offset {}", op.before)))
                }
                Effect::ChangeMember(Done { op: ChangeMember { member, change }, .. }) => match change {
                    MemberChange::Add { address, .. } => {
                        Some(("broker added", format!("{member} at {address}")))
                    }
                    MemberChange::Promote => Some(("broker made a voter", member.to_string())),
                    MemberChange::Remove => Some(("broker removed", member.to_string())),
                    MemberChange::Move { address } => {
                        Some(("broker moved", format!("{member} to {address}")))
                    }
                    // That is in no entry.
                    MemberChange::Lead => None,
                },
                Effect::Retire(Done { op, .. }) => {
                    let name = self.producers.name(op.producer).map(ToString::to_string);
                    let change = if op.forget { "producer removed" } else { "producer retired" };
                    name.map(|name| (change, name))
                }
                Effect::EndSession(Done { op, .. }) => {
                    let instance = self.sessions.instance(op.session);
                    let is_foreign = instance.is_some_and(|instance| !is_of(instance, asker));
                    is_foreign.then(|| ("lease revoked", op.session.to_string()))
                }
                _ => None,
            };
            changes.extend(change);
        }
        changes
    }

    fn note_keys(&self, written: &Written, changes: &mut Changes) {
        let is_noted = |key: &[u8]| NOTED.iter().any(|noted| key.starts_with(noted.prefix));
        let (keys, [added, changed, removed]) = match written {
            Written::Put { key, .. } | Written::Delete { keys: Keys::One(key), .. } if !is_noted(key) => {
                return;
            }
            Written::Put { key, version, .. } => {
                (&Keys::One(key.clone()), [*version == 1, *version > 1, false])
            }
            Written::Delete { keys, .. } => (keys, [false, false, true]),
        };
        for Noted { prefix, names, words } in NOTED {
            let Some(common) = Keys::prefix(prefix).common(keys) else { continue };
            let word =
                words.into_iter().zip([added, changed, removed]).find_map(|(word, is)| word.filter(|_| is));
            let Some(word) = word else { continue };
            let there = match common {
                Keys::One(key) => vec![key],
                Keys::Between { ref from, ref until } => {
                    let keys = self.kv.select(&common, self.kv.revision(), false).map(|(key, _)| key);
                    let listed: Vec<_> = keys.take(CHANGES_MAX - changes.first.len()).collect();
                    changes.others += self.kv.count(from, until.as_deref()) - listed.len();
                    listed
                }
            };
            for key in there {
                let rest = String::from_utf8_lossy(&key[prefix.len()..]);
                let found: Vec<_> = rest.trim_end_matches('\0').split('\0').collect();
                changes.extend((found.len() == names).then(|| (word, found.join(": "))));
            }
        }
    }

    /// The effect that notes what a client has changed. If there are too many notes, the oldest ones go.
    #[must_use]
    pub fn note(&self, asker: &Asker, at_ms: i64, changes: Changes) -> Option<Effect> {
        let Changes { first: mut changes, others } = changes;
        changes.extend((others > 0).then(|| ("and others", format!("{others} more"))));
        if changes.is_empty() {
            return None;
        }
        let kv = &self.kv;
        let (at, notes) = (kv.revision(), Keys::prefix(AUDIT));
        let (mut written, mut values) = (Vec::new(), Vec::new());
        for (number, (change, of)) in (0..).zip(&changes) {
            let (client, change, of) = (shortened(&asker.name), (*change).to_owned(), shortened(of));
            let audited = Audited { at_ms, client, change, of, gateway: asker.gateway().map(shortened) };
            let value = postcard::to_stdvec(&audited).expect("it has a form");
            let bytes = u32::try_from(value.len()).expect("its names are short");
            let key = Audited::key(at.plus(1), number);
            written.push(Written::Put { key, bytes, created: at.plus(1), version: 1, lease: None });
            values.extend(value);
        }
        let Keys::Between { from, until } = &notes else { unreachable!("a prefix is an interval") };
        let surplus = (kv.count(from, until.as_deref()) + changes.len()).saturating_sub(AUDITED_MAX);
        let oldest = kv.live_from(AUDIT).take(surplus).map(|(key, _)| key);
        written.extend(oldest.map(|key| Written::Delete { keys: Keys::One(key), count: 1 }));
        let commit = Commit::unasked(at, written, values.into());
        let note = Effect::Commit(Done { op: commit, stamp: () });
        debug_assert!(note.bytes() <= NOTES_BYTES_MAX, "room was kept for the notes");
        Some(note)
    }
}

fn shortened(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
}
