//! Checks the fencing tokens of writes to fenced scopes (`fences.rs`).
//!
//! Only the leader checks tokens, when it admits a request. The log holds only what the leader has admitted.
//!
//! A token is a revision, so any client can guess it. It is therefore valid only from the principal that holds the
//! fence, and from those with the rule `fence SCOPE`.

use std::collections::BTreeSet;

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{AclPermission, FenceScope, ProducerId, Rejection, Token};

use super::{fences::FenceHolder, kv::KeyWrite};
use crate::{
    cluster::authorization::{Principal, RequiredPermission},
    ops::{EntryEffect, LoggedOp},
    state_machine::StateMachine,
};

impl StateMachine {
    /// Checks that a principal with these fencing tokens may write all of `effects`.
    ///
    /// # Errors
    /// Returns [`Rejection::FencingTokenRequired`] if an effect writes to a fenced scope without its current token or
    /// after its lease has ended, or takes over a held fence without its token. Returns
    /// [`Rejection::PermissionDenied`] if the principal uses the token of a fence that another principal holds, or
    /// removes such a fence, without the rule `fence SCOPE`.
    pub fn check_fencing_tokens(
        &self,
        principal: &Principal,
        effects: &[EntryEffect],
        tokens: &[Token],
    ) -> Result<(), Rejection> {
        inject_bug!(TokensIgnored, return Ok(()));
        // A release removes only what no held fence protects, and must work for a client that has fenced the log.
        if self.fences.len() == 0 || matches!(effects.first(), Some(EntryEffect::Release(_))) {
            return Ok(());
        }

        let granted = effects.iter().flat_map(|effect| match effect {
            EntryEffect::Commit(done) => &done.op.fence_changes[..],
            _ => &[],
        });
        let granted: Vec<_> = granted.collect();
        for (scope, lease) in &granted {
            let Some(holder) =
                self.fences.holder(scope).filter(|holder| self.sessions.is_alive(holder.lease))
            else {
                continue;
            };
            if lease.is_some_and(|it| it != holder.lease) && !tokens.contains(&holder.token) {
                return Err(self.token_required(principal, scope, holder.token, true));
            }
            self.check_may_act_as_holder(principal, scope, holder.lease)?;
        }

        let granted: BTreeSet<_> = granted.into_iter().map(|(scope, _)| scope).collect();
        for scope in effects.iter().flat_map(|effect| self.fenced_scopes_written_by(effect)) {
            let FenceHolder { token, lease, .. } = self.fences.holder(scope).expect("the scope is fenced");
            let is_held = self.sessions.is_alive(lease);
            // An operator can retire the name of a finished election. A deposed writer sends its old token, and cannot.
            let is_finished = !is_held && tokens.is_empty() && matches!(scope, FenceScope::Producer(_));
            let is_granted =
                granted.contains(scope) || is_finished && matches!(effects, [EntryEffect::Retire(_)]);
            let may_write = is_granted || is_held && tokens.contains(&token);
            inject_bug!(FenceLostWithLease if !is_held, continue);
            if !may_write {
                return Err(self.token_required(principal, scope, token, is_held));
            }
            if !is_granted {
                self.check_may_act_as_holder(principal, scope, lease)?;
            }
        }
        Ok(())
    }

    /// Checks that the principal owns the lease that holds a fence, or has the rule `fence SCOPE`.
    fn check_may_act_as_holder(
        &self,
        principal: &Principal,
        scope: &FenceScope,
        lease: ProducerId,
    ) -> Result<(), Rejection> {
        self.check_access(principal, &[RequiredPermission::Producer(lease)]).or_else(|_| {
            self.check_access(principal, &[RequiredPermission::Grant(AclPermission::Fence(scope.clone()))])
        })
    }

    /// Returns the rejection of a write without the token. It has the token only if the principal may look it up.
    fn token_required(
        &self,
        principal: &Principal,
        scope: &FenceScope,
        token: Token,
        is_held: bool,
    ) -> Rejection {
        let may_look_up =
            self.check_access(principal, &[RequiredPermission::for_fence_lookup(scope)]).is_ok();
        let token = if may_look_up { token } else { Token(0) };
        Rejection::FencingTokenRequired { scope: scope.clone(), token, is_held }
    }

    /// Checks that no effect relies on a lease whose TTL has passed, but whose expiry the leader has failed to write.
    ///
    /// # Errors
    /// Returns [`Rejection::FencingTokenRequired`] for a write to a scope that such a lease has fenced, and
    /// [`Rejection::NoSuchLease`] for a key or a fence that would be attached to it.
    pub fn check_leases_not_expired(
        &self,
        effects: &[EntryEffect],
        is_expired: impl Fn(ProducerId) -> bool,
    ) -> Result<(), Rejection> {
        for effect in effects {
            for scope in self.fenced_scopes_written_by(effect) {
                if let Some(FenceHolder { token, .. }) =
                    self.fences.holder(scope).filter(|it| is_expired(it.lease))
                {
                    return Err(Rejection::FencingTokenRequired {
                        scope: scope.clone(),
                        token,
                        is_held: false,
                    });
                }
            }

            let EntryEffect::Commit(LoggedOp { op: commit, .. }) = effect else { continue };
            let of_keys = commit.key_writes.iter().filter_map(|written| match written {
                KeyWrite::Put { lease, .. } => *lease,
                KeyWrite::Delete { .. } => None,
            });
            let mut leases = of_keys.chain(commit.fence_changes.iter().filter_map(|(_, lease)| *lease));
            if let Some(lease) = leases.find(|lease| is_expired(*lease)) {
                return Err(Rejection::NoSuchLease { lease: lease.into() });
            }
        }
        Ok(())
    }

    /// Returns the fenced scopes that an effect writes to.
    fn fenced_scopes_written_by(&self, effect: &EntryEffect) -> Vec<&FenceScope> {
        let producer = |name: &str| {
            self.fences.scope_for_producer(name).into_iter().chain(self.fences.whole_log_scope()).collect()
        };
        let named = |id| self.producers.name(id).map(producer);
        let records = |id, topic: Option<&str>| {
            let mut scopes: Vec<_> =
                named(id).unwrap_or_else(|| self.fences.whole_log_scope().into_iter().collect());
            scopes.extend(topic.and_then(|name| self.fences.scope_for_topic(name)));
            scopes
        };
        match effect {
            EntryEffect::Append(done) => records(done.op.batch.producer(), done.op.batch.topic()),
            EntryEffect::StageBatch(done) => {
                let batch = done.op.batch();
                records(batch.producer(), batch.topic())
            }
            EntryEffect::Placement(done) => records(done.op.producer(), done.op.topic_name(self)),
            EntryEffect::ChangeTopic(done) => self
                .fences
                .scope_for_topic(&done.op.name)
                .or(self.fences.whole_log_scope())
                .into_iter()
                .collect(),
            EntryEffect::OpenProducer(done) => producer(&done.op.name),
            EntryEffect::Resolve(done) => named(done.op.producer).unwrap_or_default(),
            EntryEffect::Retire(done) => named(done.op.producer).unwrap_or_default(),
            EntryEffect::Commit(done) => {
                let name = self.producers.name(done.op.producer);
                let of_name = name.and_then(|name| self.fences.scope_for_producer(name));
                of_name.into_iter().chain(self.fences.scopes_for_commit(&done.op)).collect()
            }
            _ => Vec::new(),
        }
    }
}
