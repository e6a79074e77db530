//! Guards: in a guarded scope, only the holder of a token may write.
//!
//! A transaction can guard a scope for a lease. The token is the revision of that transaction. The leader then
//! refuses every write in the scope that does not carry the token. This also stops a holder that was frozen and does
//! not know that its lease has ended.
//!
//! The scope stays guarded when the lease ends. From then on nobody may write there, until a transaction guards the
//! scope again or removes the guard. While the lease is alive, only a client that carries the token can guard the
//! scope for another lease.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;
use sequor_protocol::limits::GUARDS_MAX;
use sequor_protocol::{self as wire, Guard, Keys, Limited, ProducerId, Refusal, Revision, Scope, Token};
use serde::{Deserialize, Serialize};

use super::commit::Commit;
use super::key_ranges::KeyRanges;
use super::kv::Written;
use crate::leases::sessions::Sessions;
use crate::page::page;
use crate::tally::Tally;
use crate::work;

/// The holder of a guarded scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(super) token: Token,
    pub(super) lease: ProducerId,
}

/// All guards. A clone is O(1).
///
/// Invariant: no two scopes overlap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guards {
    by_scope: OrdMap<Scope, Holder>,
    tally: Tally,
}

impl Guards {
    /// Checks whether one transaction may guard all these scopes.
    ///
    /// # Errors
    /// [`Refusal::GuardOverlaps`], or [`Refusal::TooMany`].
    pub(crate) fn judge(&self, scopes: &[&Scope]) -> Result<(), Refusal> {
        // The existing scopes, with the new ones that were checked.
        let (mut all, mut seen) = (self.by_scope.clone(), BTreeSet::new());
        for &scope in scopes {
            work::spend_on(scope.name_bytes());
            let is_new = !all.contains_key(scope);
            let is_repeated = !seen.insert(scope);
            let by = if is_new { overlapping(&all, scope) } else { is_repeated.then_some(scope) };
            if let Some(by) = by {
                return Err(Refusal::GuardOverlaps { scope: scope.clone(), by: by.clone() });
            }
            if is_new && all.len() >= GUARDS_MAX {
                return Err(Refusal::TooMany { of: Limited::Guards, limit: GUARDS_MAX as u64 });
            }
            if is_new {
                all.insert(scope.clone(), Holder { token: Token(0), lease: ProducerId(0) });
            }
        }
        Ok(())
    }

    /// Guards a scope for this lease. Without a lease, removes the guard.
    pub(crate) fn absorb(&mut self, scope: &Scope, lease: Option<ProducerId>, token: Token) {
        let before = match lease {
            Some(lease) => self.by_scope.insert(scope.clone(), Holder { token, lease }),
            None => self.by_scope.remove(scope),
        };
        if let Some(before) = before {
            self.tally -= tally_of(scope, before);
        }
        if let Some(now) = self.by_scope.get(scope) {
            self.tally += tally_of(scope, *now);
        }
    }

    /// The guard that covers a key.
    fn of_key(&self, key: &[u8]) -> Option<&Scope> {
        if key.first() == Some(&0) {
            return None;
        }
        // Guards do not overlap. So only the last guard at or below the key can cover it.
        let up_to = ..=Scope::Prefix(Bytes::copy_from_slice(key));
        let last = self.by_scope.range(up_to).next_back().map(|(scope, _)| scope);
        last.filter(|scope| matches!(scope, Scope::Prefix(prefix) if key.starts_with(prefix)))
    }

    /// The guards that cover any key of these intervals.
    fn of_intervals(&self, intervals: &[Keys]) -> Vec<&Scope> {
        let mut deleted = KeyRanges::default();
        intervals.iter().for_each(|keys| deleted.add_keys(keys));
        let mut guards: Vec<_> = self.of_everything().into_iter().collect();
        for (from, until) in deleted.iter() {
            let later = self.by_scope.range((Bound::Excluded(Scope::Prefix(from.clone())), Bound::Unbounded));
            let inside = later.map(|(scope, _)| scope).take_while(
                |scope| matches!(scope, Scope::Prefix(prefix) if until.is_none_or(|until| prefix < until)),
            );
            guards.extend(self.of_key(from).into_iter().chain(inside));
        }
        work::spend(guards.len() as u64);
        guards
    }

    pub(super) fn of_producer(&self, name: &str) -> Option<&Scope> {
        self.by_scope.get_key_value(&Scope::Producer(name.to_owned())).map(|(scope, _)| scope)
    }

    pub(super) fn of_everything(&self) -> Option<&Scope> {
        self.by_scope.get_key_value(&Scope::Log).map(|(scope, _)| scope)
    }

    /// All guards that cover a key that a commit writes.
    pub(super) fn of_commit(&self, commit: &Commit) -> Vec<&Scope> {
        let (mut guards, mut intervals) = (Vec::new(), Vec::new());
        for written in &commit.written {
            match written {
                Written::Put { key, .. } | Written::Delete { keys: Keys::One(key), .. } => {
                    let is_reserved = key.first() == Some(&0);
                    guards.extend(self.of_key(key).or_else(|| self.of_everything().filter(|_| !is_reserved)));
                }
                // Reserved keys are in no scope.
                Written::Delete { keys, .. } => intervals.extend(keys.common(&Keys::all())),
            }
        }
        if !intervals.is_empty() {
            guards.extend(self.of_intervals(&intervals));
        }
        guards
    }

    /// The holder of a scope, if that is guarded.
    pub(super) fn holder(&self, scope: &Scope) -> Option<Holder> {
        self.by_scope.get(scope).copied()
    }

    /// A page of the guards, for display. It begins with the scope `from`, or behind it if that is not guarded.
    pub(crate) fn list(&self, from: Option<&Scope>, limit: u32, sessions: &Sessions) -> wire::Guards {
        let from = from.map_or(Bound::Unbounded, Bound::Included);
        let (shown, next) =
            page(self.by_scope.range::<_, Scope>((from, Bound::Unbounded)), limit, |(scope, _)| {
                scope.name_bytes()
            });
        let show = |(scope, holder): (&Scope, &Holder)| {
            let is_held = sessions.lives(holder.lease);
            Guard { scope: scope.clone(), token: holder.token, lease: holder.lease, is_held }
        };
        wire::Guards {
            guards: shown.into_iter().map(show).collect(),
            next: next.map(|(scope, _)| scope.clone()),
        }
    }

    /// Number of guards.
    pub(crate) fn len(&self) -> usize {
        self.by_scope.len()
    }

    /// The hash of all guards.
    pub(crate) fn tally(&self) -> Tally {
        self.tally
    }

    /// All guards, for a checkpoint.
    pub(crate) fn images(&self) -> Vec<(Scope, Holder)> {
        self.by_scope.iter().map(|(scope, holder)| (scope.clone(), *holder)).collect()
    }

    /// Reads the guards from a checkpoint.
    pub(crate) fn from_images(images: Vec<(Scope, Holder)>) -> Self {
        let mut guards = Self::default();
        images
            .into_iter()
            .for_each(|(scope, Holder { token, lease })| guards.absorb(&scope, Some(lease), token));
        guards
    }
}

/// The scope of `all` that overlaps `scope`. The scopes of `all` do not overlap each other, so only the neighbours of
/// `scope` are candidates. If `all` has the whole log, that is its only scope.
fn overlapping<'a>(all: &'a OrdMap<Scope, Holder>, scope: &Scope) -> Option<&'a Scope> {
    let neighbours = all.get_prev(scope).into_iter().chain(all.get_next(scope));
    neighbours.map(|(other, _)| other).find(|other| other.overlaps(scope))
}

/// The token for the guards of a transaction: the revision that the transaction creates.
pub(crate) fn token_after(at: Revision) -> Token {
    let at = if sequor_wal::bugs::is_planted("token-reused") { Revision(at.0 & !31) } else { at };
    Token(at.plus(1).0)
}

fn tally_of(scope: &Scope, Holder { token, lease }: Holder) -> Tally {
    let scope = postcard::to_stdvec(scope).expect("it came as such");
    Tally::of([Tally::of_bytes(&scope).0, token.0, lease.0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guard_on_a_key_is_found() {
        let mut guards = Guards::default();
        let prefix = |prefix: &'static str| Scope::Prefix(prefix.into());
        for scope in [prefix("a/"), prefix("c"), Scope::Producer("p".into())] {
            guards.judge(&[&scope]).unwrap();
            guards.absorb(&scope, Some(ProducerId(1)), Token(7));
        }
        for (key, guard) in [("a/", "a/"), ("a/b", "a/"), ("c", "c"), ("cc", "c")] {
            assert_eq!(guards.of_key(key.as_bytes()), Some(&prefix(guard)), "{key}");
        }
        for key in ["", "a", "a0", "b", "d", "\0a/"] {
            assert_eq!(guards.of_key(key.as_bytes()), None, "{key}");
        }
        let between =
            |from: &'static str, until: &'static str| guards.of_intervals(&[Keys::between(from, until)]);
        assert_eq!(between("a/x", "b"), [&prefix("a/")], "a part of it");
        assert!(between("b", "c").is_empty());
        assert_eq!(between("", "d"), [&prefix("a/"), &prefix("c")]);
        for overlapping in [prefix("a/b"), prefix(""), Scope::Log] {
            assert!(guards.judge(&[&overlapping]).is_err(), "{overlapping}");
        }
        assert!(guards.judge(&[&prefix("c")]).is_ok(), "who takes over guards the same");
        guards.absorb(&prefix("c"), None, Token(8));
        assert_eq!(guards.of_key(b"c"), None);
    }
}
