//! The fencing tokens of a client, and which of them a request needs.
//!
//! A request carries only the tokens of the guarded scopes that it writes to, so the number of locks that a client
//! holds does not affect its other requests. The selection mirrors the leader's check in
//! `broker/state/src/keys/tokens.rs`. It is not needed for safety: the leader rejects a write that lacks a token.
//!
//! A request never carries a token that the client got after it accepted the request. Otherwise a retry of a write from
//! an earlier hold of a lock could overwrite what the holder in between has written.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use crate::protocol::{
    Field, Keys, Refusal, Request, Scope, Step, Token,
    limits::{TOKENS_MAX, UNSCOPED_TOKENS_MAX, within},
};

/// Invariant: each token of `held` is in `by_scope` under each of its scopes, or in `unscoped` if it has none.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    held: BTreeMap<Token, Held>,
    /// A lost lock keeps its token here until it is dropped. So scopes can overlap, and can have several tokens.
    by_scope: BTreeMap<Scope, BTreeSet<Token>>,
    /// Tokens that another process has passed on. The client does not know their scopes.
    unscoped: BTreeSet<Token>,
}

#[derive(Debug)]
struct Held {
    /// The session's newest key when the token was added.
    since: u64,
    scopes: Vec<Scope>,
}

impl Tokens {
    /// Adds a token, unless it is there already. Empty `scopes` mean that they are not known.
    pub(super) fn insert(&mut self, token: Token, scopes: Vec<Scope>, since: u64) -> Result<(), Refusal> {
        if self.held.contains_key(&token) {
            return Ok(());
        }
        if scopes.is_empty() {
            within(Field::UnscopedTokens, self.unscoped.len() + 1, UNSCOPED_TOKENS_MAX)?;
            self.unscoped.insert(token);
        }
        for scope in &scopes {
            self.by_scope.entry(scope.clone()).or_default().insert(token);
        }
        self.held.insert(token, Held { since, scopes });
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

    /// The session's last key before the first token above `newest` was added. `None` if there is no such token.
    pub(super) fn key_before_any_above(&self, newest: Token) -> Option<u64> {
        self.held.range((Excluded(newest), Unbounded)).map(|(_, held)| held.since - 1).min()
    }

    /// All tokens that may belong to a scope: its own, and those with unknown scopes.
    pub(super) fn candidates(&self, scope: &Scope) -> impl Iterator<Item = Token> {
        self.by_scope.get(scope).into_iter().flatten().chain(&self.unscoped).copied()
    }

    /// The newest token of a scope that the client had at the key `as_of`. The leader accepts no older one.
    pub(super) fn of_scope(&self, scope: &Scope, as_of: u64) -> Option<Token> {
        self.by_scope.get(scope)?.iter().rev().copied().find(|token| self.held[token].since <= as_of)
    }

    /// The tokens for a request that the client accepted at the key `as_of`, in ascending order. `producer` is the
    /// scope of the named producer that sends it. The search stops once it has found more than [`TOKENS_MAX`].
    pub(super) fn needed(&self, request: &Request, producer: Option<&Scope>, as_of: u64) -> Vec<Token> {
        if self.held.is_empty() || !can_be_guarded(request) {
            return Vec::new();
        }
        let mut found: BTreeSet<_> =
            self.unscoped.iter().copied().filter(|token| self.held[token].since <= as_of).collect();
        let mut add = |scope: &Scope| {
            found.extend(self.of_scope(scope, as_of));
            (found.len() <= TOKENS_MAX).then_some(())
        };
        let _is_complete = self.visit_scopes(request, producer, &mut add);
        found.into_iter().collect()
    }

    /// Calls `visit` with each scope that can cover the request, until it returns `None`.
    fn visit_scopes(
        &self,
        request: &Request,
        producer: Option<&Scope>,
        visit: &mut impl FnMut(&Scope) -> Option<()>,
    ) -> Option<()> {
        [&Scope::Log].into_iter().chain(producer).try_for_each(&mut *visit)?;
        let transaction = match request {
            Request::Transact(transaction) => transaction,
            Request::Open(open) => return visit(&Scope::Producer(open.name.clone())),
            _ => return Some(()),
        };
        for step in transaction.then.steps.iter().chain(&transaction.otherwise.steps) {
            match step {
                Step::Put { key, .. } | Step::Add { key, .. } | Step::Delete { keys: Keys::One(key), .. } => {
                    self.covering(key).try_for_each(&mut *visit)?;
                }
                Step::Delete { keys: keys @ Keys::Between { from, .. }, .. } => {
                    let later = self.by_scope.range(Scope::Prefix(from.clone())..).map(|(scope, _)| scope);
                    let inside = later.take_while(|it| matches!(it, Scope::Prefix(it) if keys.contains(it)));
                    self.covering(from).chain(inside).try_for_each(&mut *visit)?;
                }
                // To take over a guard whose lease is alive needs its token.
                Step::Guard { scope, .. } => visit(scope)?,
                Step::Get(_) | Step::Unguard(_) => {}
            }
        }
        Some(())
    }

    /// The scopes that are prefixes of a key, the longest first.
    fn covering(&self, key: &Bytes) -> impl Iterator<Item = &Scope> {
        // No prefix that is still to be found is longer than this.
        let mut longest = Some(key.len());
        std::iter::from_fn(move || {
            loop {
                let up_to = ..=Scope::Prefix(key.slice(..longest?));
                let (scope @ Scope::Prefix(prefix), _) = self.by_scope.range(up_to).next_back()? else {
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
fn can_be_guarded(request: &Request) -> bool {
    match request {
        Request::Append(_) | Request::Transact(_) | Request::Open(_) | Request::Retire(_) => true,
        Request::Resolve(resolve) => resolve.seal,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        core::Transaction,
        protocol::{Epoch, GetEnd, KeepAlive, ProducerId, Sequence},
    };

    fn prefix(prefix: impl Into<Bytes>) -> Scope {
        Scope::Prefix(prefix.into())
    }

    /// Token `n` is for the scope at index `n`, and was added at key `n`.
    fn holding(scopes: impl IntoIterator<Item = Scope>) -> Tokens {
        let mut tokens = Tokens::default();
        (0..).zip(scopes).for_each(|(n, scope)| tokens.insert(Token(n), vec![scope], n).unwrap());
        tokens
    }

    fn request(transaction: Transaction) -> Request {
        transaction.seal(ProducerId(1), Epoch(1), Sequence(0)).into()
    }

    fn needed(tokens: &Tokens, step: Step) -> Vec<u64> {
        let needed = tokens.needed(&request(Transaction::new().otherwise(step)), None, u64::MAX);
        needed.into_iter().map(|token| token.0).collect()
    }

    #[test]
    fn a_write_gets_the_tokens_of_exactly_the_prefixes_that_it_touches() {
        let words = ["", "a", "aa", "aab", "ab", "aba", "abb", "b", "ba", "bb"];
        for subset in 0..1_u32 << words.len() {
            let held: Vec<_> = (0..words.len()).filter(|n| subset >> n & 1 == 1).map(|n| words[n]).collect();
            let tokens = holding(held.iter().copied().map(prefix));
            let those = |is_needed: &dyn Fn(&str) -> bool| -> Vec<u64> {
                (0..).zip(&held).filter(|(_, held)| is_needed(held)).map(|(n, _)| n).collect()
            };
            for key in words {
                assert_eq!(needed(&tokens, Step::put(key, "")), those(&|held| key.starts_with(held)));
                let keys = Keys::between(key, "ba");
                let touched = those(&|held| key.starts_with(held) || keys.contains(held.as_bytes()));
                assert_eq!(needed(&tokens, Step::delete(keys)), touched, "{held:?} from {key:?}");
            }
        }
    }

    #[test]
    fn reads_and_lease_renewals_get_no_token() {
        let mut tokens = holding([Scope::Log]);
        tokens.insert(Token(7), Vec::new(), 1).unwrap();
        assert_eq!(needed(&tokens, Step::put("a", "")), [0, 7]);
        for request in [GetEnd::now().into(), KeepAlive { sessions: vec![ProducerId(1)] }.into()] {
            assert_eq!(tokens.needed(&request, None, u64::MAX), []);
        }
    }

    #[test]
    fn a_write_gets_the_newest_token_of_a_scope_that_is_older_than_the_write() {
        let mut tokens = holding([prefix("a"), prefix("a"), prefix("a")]);
        let put = request(Transaction::new().then(Step::put("a", "")));
        assert_eq!(tokens.needed(&put, None, 1), [Token(1)]);
        assert_eq!(tokens.needed(&put, None, 2), [Token(2)]);
        (0..3).for_each(|n| tokens.remove(Token(n)));
        assert!(tokens.held.is_empty() && tokens.by_scope.is_empty());
    }

    #[test]
    fn the_search_stops_above_the_limit_of_a_request() {
        let tokens = holding((0..10_000).map(|n| prefix(format!("{n}/"))));
        assert_eq!(needed(&tokens, Step::put("4711/a", "")), [4711]);
        assert_eq!(needed(&tokens, Step::delete(Keys::all())).len(), TOKENS_MAX + 1);
    }
}
