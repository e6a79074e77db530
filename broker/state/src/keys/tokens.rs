//! Whether the tokens of a client let it write in guarded scopes (`guards.rs`).
//!
//! Only the leader checks tokens, when it admits a request. The log holds only what the leader has admitted.

use std::collections::BTreeSet;

use sequor_protocol::{ProducerId, Refusal, Scope, Token};

use super::guards::Holder;
use super::kv::Written;
use crate::machine::Machine;
use crate::ops::{Done, Effect};

impl Machine {
    /// Checks whether a client that carries these tokens may write all these effects.
    ///
    /// # Errors
    /// [`Refusal::Guarded`].
    pub fn check_tokens(&self, effects: &[Effect], tokens: &[Token]) -> Result<(), Refusal> {
        if self.guards.len() == 0 || sequor_wal::bugs::is_planted("tokens-ignored") {
            return Ok(());
        }
        let granted = effects.iter().flat_map(|effect| match effect {
            Effect::Commit(done) => &done.op.guards[..],
            _ => &[],
        });
        let granted: Vec<_> = granted.collect();
        for (scope, lease) in &granted {
            let holder =
                self.guards.holder(scope).filter(|holder| lease.is_some_and(|it| it != holder.lease));
            if let Some(Holder { token, lease }) = holder
                && self.sessions.lives(lease)
                && !tokens.contains(&token)
            {
                return Err(Refusal::Guarded { scope: scope.clone(), token, is_held: true });
            }
        }
        let granted: BTreeSet<_> = granted.into_iter().map(|(scope, _)| scope).collect();
        for scope in effects.iter().flat_map(|effect| self.guards_on(effect)) {
            let Holder { token, lease } = self.guards.holder(scope).expect("it is guarded");
            let is_held = self.sessions.lives(lease);
            let is_granted = granted.contains(scope);
            let is_forgotten = sequor_wal::bugs::is_planted("guard-lost-with-lease") && !is_held;
            let may_write = is_granted || is_held && tokens.contains(&token) || is_forgotten;
            if !may_write {
                return Err(Refusal::Guarded { scope: scope.clone(), token, is_held });
            }
        }
        Ok(())
    }

    /// Checks that no effect relies on a lease that has expired, but that the leader has failed to end.
    ///
    /// # Errors
    /// Returns [`Refusal::Guarded`] for a write that the lease fences, and [`Refusal::NoSuchLease`] for a key or a
    /// guard that would be attached to it.
    pub fn check_not_expired(
        &self,
        effects: &[Effect],
        is_expired: impl Fn(ProducerId) -> bool,
    ) -> Result<(), Refusal> {
        for effect in effects {
            for scope in self.guards_on(effect) {
                if let Some(Holder { token, .. }) =
                    self.guards.holder(scope).filter(|it| is_expired(it.lease))
                {
                    return Err(Refusal::Guarded { scope: scope.clone(), token, is_held: false });
                }
            }
            let Effect::Commit(Done { op: commit, .. }) = effect else { continue };
            let of_keys = commit.written.iter().filter_map(|written| match written {
                Written::Put { lease, .. } => *lease,
                Written::Delete { .. } => None,
            });
            let mut leases = of_keys.chain(commit.guards.iter().filter_map(|(_, lease)| *lease));
            if let Some(lease) = leases.find(|lease| is_expired(*lease)) {
                return Err(Refusal::NoSuchLease { lease });
            }
        }
        Ok(())
    }

    /// The guards that cover what an effect writes.
    fn guards_on(&self, effect: &Effect) -> Vec<&Scope> {
        let producer = |name: &str| {
            self.guards.of_producer(name).into_iter().chain(self.guards.of_everything()).collect()
        };
        let named = |id| self.producers.name(id).map(|name| producer(name));
        match effect {
            Effect::Append(done) => named(done.op.batch.producer())
                .unwrap_or_else(|| self.guards.of_everything().into_iter().collect()),
            Effect::Open(done) => producer(&done.op.name),
            Effect::Resolve(done) => named(done.op.producer).unwrap_or_default(),
            Effect::Retire(done) => named(done.op.producer).unwrap_or_default(),
            Effect::Commit(done) => {
                let name = self.producers.name(done.op.producer);
                let of_name = name.and_then(|name| self.guards.of_producer(name));
                of_name.into_iter().chain(self.guards.of_commit(&done.op)).collect()
            }
            _ => Vec::new(),
        }
    }
}
