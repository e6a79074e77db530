//! The fencing tokens of a client, and the selection of those that a request needs.
//!
//! A request carries only the tokens of the fenced scopes that it writes to, so the number of locks that a client holds
//! does not affect its other requests. The selection mirrors the leader's check in
//! `broker/state/src/keys/fencing_tokens.rs`. It is not needed for safety, because the leader rejects a write that
//! lacks a token.
//!
//! A request never carries a token that the client acquired after the request was submitted. Otherwise, if the client
//! lost a lock and acquired it again, a retry of an old write could use the new token and overwrite the writes of the
//! holder in between.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use crate::protocol::{
    FenceScope, InvalidRequestPart, KeyRange, Op, Rejection, Request, StageRequest, StagedAction, Token,
    batch::Batch,
    limits::{TOKENS_MAX, UNSCOPED_TOKENS_MAX, check_limit},
    parent_or_own_name,
};

/// The fencing tokens that a client holds, indexed by scope.
///
/// Invariant: each token of `held` is in `by_scope` under each of its scopes, or in `unscoped` if it has none.
#[derive(Debug, Default)]
pub(super) struct FencingTokens {
    held: BTreeMap<Token, HeldToken>,
    /// The tokens of each scope. A lost lock keeps its token here until it is dropped, so scopes can overlap, and can
    /// have several tokens.
    by_scope: BTreeMap<FenceScope, BTreeSet<Token>>,
    /// Tokens that another process has passed on. The client does not know their scopes.
    unscoped: BTreeSet<Token>,
}

#[derive(Debug)]
struct HeldToken {
    /// The value of the core's handle counter when the token was added. It orders the token relative to requests.
    added_at_handle: u64,
    scopes: Vec<FenceScope>,
}

impl FencingTokens {
    /// Adds a token, unless it is already present. Empty `scopes` mean that the scopes are unknown.
    pub(super) fn insert(
        &mut self,
        token: Token,
        scopes: Vec<FenceScope>,
        since: u64,
    ) -> Result<(), Rejection> {
        if self.held.contains_key(&token) {
            return Ok(());
        }

        if scopes.is_empty() {
            check_limit(InvalidRequestPart::UnscopedTokens, self.unscoped.len() + 1, UNSCOPED_TOKENS_MAX)?;
            self.unscoped.insert(token);
        }
        for scope in &scopes {
            self.by_scope.entry(scope.clone()).or_default().insert(token);
        }
        self.held.insert(token, HeldToken { added_at_handle: since, scopes });
        Ok(())
    }

    pub(super) fn remove(&mut self, token: Token) {
        self.unscoped.remove(&token);
        for scope in self.held.remove(&token).into_iter().flat_map(|held| held.scopes) {
            if self.by_scope.get_mut(&scope).is_some_and(|tokens| tokens.remove(&token) && tokens.is_empty())
            {
                self.by_scope.remove(&scope);
            }
        }
    }

    /// Returns the token cutoff that excludes all tokens above `newest`: the value of the core's handle counter just
    /// before the first of them was added. Returns `None` if there is no such token.
    pub(super) fn cutoff_excluding_newer(&self, newest: Token) -> Option<u64> {
        self.held.range((Excluded(newest), Unbounded)).map(|(_, held)| held.added_at_handle - 1).min()
    }

    /// All tokens that may belong to a scope: its own, and those with unknown scopes.
    pub(super) fn candidates_for_scope(&self, scope: &FenceScope) -> impl Iterator<Item = Token> {
        self.by_scope.get(scope).into_iter().flatten().chain(&self.unscoped).copied()
    }

    /// Returns the newest token that the client held for a scope when the core's handle counter was `as_of`. The leader
    /// accepts no older token.
    pub(super) fn newest_for_scope(&self, scope: &FenceScope, as_of: u64) -> Option<Token> {
        self.by_scope
            .get(scope)?
            .iter()
            .rev()
            .copied()
            .find(|token| self.held[token].added_at_handle <= as_of)
    }

    /// Returns the fencing tokens that a request needs, in ascending order. `as_of` is the core's handle counter when
    /// the request was submitted, and `producer` is the scope of the named producer that sends it. The search stops
    /// once it has found more than [`TOKENS_MAX`].
    pub(super) fn required_for_request(
        &self,
        request: &Request,
        producer: Option<&FenceScope>,
        as_of: u64,
    ) -> Vec<Token> {
        if self.held.is_empty() || !can_be_fenced(request) {
            return Vec::new();
        }

        let mut found: BTreeSet<_> =
            self.unscoped.iter().copied().filter(|token| self.held[token].added_at_handle <= as_of).collect();
        let mut add = |scope: &FenceScope| {
            found.extend(self.newest_for_scope(scope, as_of));
            (found.len() <= TOKENS_MAX).then_some(())
        };
        let _is_complete = self.visit_request_scopes(request, producer, &mut add);
        found.into_iter().collect()
    }

    /// Calls `visit` with each scope that can cover the request, until it returns `None`.
    fn visit_request_scopes(
        &self,
        request: &Request,
        producer: Option<&FenceScope>,
        visit: &mut impl FnMut(&FenceScope) -> Option<()>,
    ) -> Option<()> {
        [&FenceScope::Log].into_iter().chain(producer).try_for_each(&mut *visit)?;
        let transaction = match request {
            Request::Txn(transaction) => transaction,
            Request::OpenProducer(open) => return visit(&FenceScope::Producer(open.name.clone())),
            Request::Append(append) | Request::Stage(StageRequest { append, .. }) => {
                return self.batch_topic_scope(&append.batch).iter().try_for_each(visit);
            }
            Request::ChangeTopic(change) => {
                return visit(&FenceScope::Topic(parent_or_own_name(&change.name).to_owned()));
            }
            _ => return Some(()),
        };
        let batches = transaction.then.batches.iter().chain(&transaction.otherwise.batches);
        batches.filter_map(|batch| self.batch_topic_scope(batch)).try_for_each(|scope| visit(&scope))?;

        for op in transaction.then.ops.iter().chain(&transaction.otherwise.ops) {
            match op {
                Op::Put { key, .. } | Op::Add { key, .. } | Op::Delete { keys: KeyRange::One(key), .. } => {
                    self.scopes_covering(key).try_for_each(&mut *visit)?;
                }
                Op::Delete { keys: keys @ KeyRange::Between { from, .. }, .. } => {
                    let later =
                        self.by_scope.range(FenceScope::Prefix(from.clone())..).map(|(scope, _)| scope);
                    let inside =
                        later.take_while(|it| matches!(it, FenceScope::Prefix(it) if keys.contains(it)));
                    self.scopes_covering(from).chain(inside).try_for_each(&mut *visit)?;
                }
                // Taking over a fence whose lease is alive requires its token.
                Op::Fence { scope, .. } => visit(scope)?,
                // Only the brokers know the topics of the staged records.
                Op::Staged(_, StagedAction::Commit) => {
                    self.by_scope
                        .keys()
                        .filter(|it| matches!(it, FenceScope::Topic(_)))
                        .try_for_each(&mut *visit)?;
                }
                Op::Get(_) | Op::Unfence(_) | Op::Staged(..) => {}
            }
        }
        Some(())
    }

    /// Returns the scope of a batch's topic, if the client holds a token for any topic.
    fn batch_topic_scope(&self, batch: &Bytes) -> Option<FenceScope> {
        self.by_scope.range(FenceScope::Topic(String::new())..).next()?;
        Some(FenceScope::Topic(
            parent_or_own_name(Batch::parse_trusted(batch.clone()).ok()?.topic()?).to_owned(),
        ))
    }

    /// The scopes that are prefixes of a key, the longest first.
    fn scopes_covering(&self, key: &Bytes) -> impl Iterator<Item = &FenceScope> {
        // An upper bound for the length of the remaining prefixes.
        let mut longest = Some(key.len());
        std::iter::from_fn(move || {
            loop {
                let up_to = ..=FenceScope::Prefix(key.slice(..longest?));
                let (scope @ FenceScope::Prefix(prefix), _) = self.by_scope.range(up_to).next_back()? else {
                    return None;
                };
                let common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
                if common == prefix.len() {
                    longest = common.checked_sub(1);
                    return Some(scope);
                }
                longest = Some(common);
            }
        })
    }
}

/// Whether the leader checks the fencing tokens of such a request.
fn can_be_fenced(request: &Request) -> bool {
    match request {
        Request::Append(_)
        | Request::Stage(_)
        | Request::Txn(_)
        | Request::OpenProducer(_)
        | Request::Retire(_)
        | Request::ChangeTopic(_) => true,
        Request::Resolve(resolve) => resolve.abort,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        core::Transaction,
        protocol::{Epoch, GetEndRequest, KeepAliveRequest, ProducerId, Sequence},
    };

    fn prefix_scope(prefix: impl Into<Bytes>) -> FenceScope {
        FenceScope::Prefix(prefix.into())
    }

    /// Returns a token set in which token `n` fences the scope at index `n`, and was added at key counter `n`.
    fn tokens_for_scopes(scopes: impl IntoIterator<Item = FenceScope>) -> FencingTokens {
        let mut tokens = FencingTokens::default();
        (0..).zip(scopes).for_each(|(n, scope)| tokens.insert(Token(n), vec![scope], n).unwrap());
        tokens
    }

    fn txn_request(transaction: Transaction) -> Request {
        transaction.into_request(ProducerId(1), Epoch(1), Sequence(0)).into()
    }

    fn required_tokens(tokens: &FencingTokens, op: Op) -> Vec<u64> {
        let needed =
            tokens.required_for_request(&txn_request(Transaction::new().otherwise(op)), None, u64::MAX);
        needed.into_iter().map(|token| token.0).collect()
    }

    #[test]
    fn write_gets_only_the_tokens_of_the_prefixes_it_touches() {
        let words = ["", "a", "aa", "aab", "ab", "aba", "abb", "b", "ba", "bb"];
        for subset in 0..1_u32 << words.len() {
            let held: Vec<_> = (0..words.len()).filter(|n| subset >> n & 1 == 1).map(|n| words[n]).collect();
            let tokens = tokens_for_scopes(held.iter().copied().map(prefix_scope));
            let tokens_where = |is_needed: &dyn Fn(&str) -> bool| -> Vec<u64> {
                (0..).zip(&held).filter(|(_, held)| is_needed(held)).map(|(n, _)| n).collect()
            };

            for key in words {
                assert_eq!(
                    required_tokens(&tokens, Op::put(key, "")),
                    tokens_where(&|held| key.starts_with(held))
                );
                let keys = KeyRange::between(key, "ba");
                let touched = tokens_where(&|held| key.starts_with(held) || keys.contains(held.as_bytes()));
                assert_eq!(required_tokens(&tokens, Op::delete(keys)), touched, "{held:?} from {key:?}");
            }
        }
    }

    #[test]
    fn reads_and_lease_renewals_get_no_token() {
        let mut tokens = tokens_for_scopes([FenceScope::Log]);
        tokens.insert(Token(7), Vec::new(), 1).unwrap();
        assert_eq!(required_tokens(&tokens, Op::put("a", "")), [0, 7]);
        for request in
            [GetEndRequest::current().into(), KeepAliveRequest { sessions: vec![ProducerId(1)] }.into()]
        {
            assert_eq!(tokens.required_for_request(&request, None, u64::MAX), []);
        }
    }

    #[test]
    fn write_gets_the_newest_token_that_predates_it() {
        let mut tokens = tokens_for_scopes([prefix_scope("a"), prefix_scope("a"), prefix_scope("a")]);
        let put = txn_request(Transaction::new().then(Op::put("a", "")));
        assert_eq!(tokens.required_for_request(&put, None, 1), [Token(1)]);
        assert_eq!(tokens.required_for_request(&put, None, 2), [Token(2)]);
        (0..3).for_each(|n| tokens.remove(Token(n)));
        assert!(tokens.held.is_empty() && tokens.by_scope.is_empty());
    }

    #[test]
    fn token_search_stops_above_the_per_request_limit() {
        let tokens = tokens_for_scopes((0..10_000).map(|n| prefix_scope(format!("{n}/"))));
        assert_eq!(required_tokens(&tokens, Op::put("4711/a", "")), [4711]);
        assert_eq!(required_tokens(&tokens, Op::delete(KeyRange::all())).len(), TOKENS_MAX + 1);
    }
}
