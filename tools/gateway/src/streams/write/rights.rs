//! By which rule a name may write to a stream, so that several names can write at once.
//!
//! A name asks the brokers through a connection of its own, and they decide by its rules. Several names that write to
//! one stream would so wait for each other. Instead, the gateway writes for all of them in one transaction of its own,
//! and the rules are conditions of it: if one is gone, nothing is written.
//!
//! | a name that | writes |
//! |---|---|
//! | has a rule for the stream | with others |
//! | has none | alone, and hears from the brokers which one it lacks |
//! | has a limit | alone, and the brokers count what it asks for |

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use sequor_client::{
    Compare, Keys, Relation,
    protocol::{Grant, Names, RULES, Rule},
};

use crate::{streams::{name::Name, Streams}, server::refusal::Refusal};

/// How long a name writes alone before its rules are read again.
const ALONE: Duration = Duration::from_secs(10);

/// What is known of the names that write to a stream.
#[derive(Debug, Default)]
pub(crate) struct Rights(HashMap<Arc<str>, Right>);

#[derive(Clone, Debug)]
enum Right {
    /// The rule with this key allows the name to write.
    By(Bytes),
    Alone {
        until: Instant,
    },
}

impl Rights {
    /// Reads the rules of names that are not known, as the gateway.
    pub(crate) async fn learn<'a>(
        &mut self,
        keeper: &Streams,
        stream: &Name,
        names: impl Iterator<Item = &'a Arc<str>>,
    ) {
        let now = Instant::now();
        self.0.retain(|_, right| !matches!(right, Right::Alone { until } if *until < now));
        let mut unknown: Vec<_> = names.filter(|name| !self.0.contains_key(*name)).collect();
        unknown.sort_unstable();
        unknown.dedup();
        let read = join_all(unknown.iter().map(|name| rule(keeper, stream, name))).await;
        for (name, rule) in unknown.into_iter().zip(read) {
            let rule = rule.unwrap_or_else(|refusal| {
                tracing::debug!("{name} writes alone: {refusal:?}");
                None
            });
            let right = rule.map_or(Right::Alone { until: now + ALONE }, Right::By);
            self.0.insert(Arc::clone(name), right);
        }
    }

    /// Whether a name can write with others. The gateway itself can.
    pub(crate) fn can_share(&self, name: Option<&Arc<str>>) -> bool {
        name.is_none_or(|name| matches!(self.0.get(name), Some(Right::By(_))))
    }

    /// About how large the conditions of a name are.
    pub(crate) fn bytes(&self, name: Option<&Arc<str>>) -> usize {
        match name.and_then(|name| self.0.get_key_value(name)) {
            Some((name, Right::By(key))) => key.len() + 4 * (name.len() + RULES.len() + 16),
            _ => 0,
        }
    }

    /// What has to hold so that these names may write. No gateway writes for an administrator.
    pub(crate) fn conditions<'a>(&self, names: impl Iterator<Item = &'a Arc<str>>) -> Vec<Compare> {
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names.dedup();
        let of = |name: &Arc<str>| {
            let Some(Right::By(key)) = self.0.get(name) else { return None };
            let limits = Keys::prefix([RULES, name.as_bytes(), b"\0limit "].concat());
            Some([
                Compare::Version(Keys::One(key.clone()), Relation::Greater, 0),
                Compare::absent(Rule::Admin.key(name)),
                Compare::Version(limits, Relation::Equal, 0),
            ])
        };
        names.into_iter().filter_map(of).flatten().collect()
    }

    /// A rule has changed.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    /// The gateway itself lacks a rule, so each name writes alone.
    pub(crate) fn separate(&mut self) {
        let until = Instant::now() + ALONE;
        self.0.values_mut().for_each(|right| *right = Right::Alone { until });
    }
}

/// Finds the rule that allows a name to write to a stream, and returns its key. `None`: the name writes alone.
async fn rule(keeper: &Streams, stream: &Name, name: &str) -> Result<Option<Bytes>, Refusal> {
    let wanted = Rule::WriteStream(Names::from(&*stream.to_string())).grants();
    let allows = |grants: &[Grant]| wanted.iter().all(|one| grants.iter().any(|grant| grant.covers(one)));
    let keys = keeper.all(Keys::prefix([RULES, name.as_bytes(), b"\0"].concat())).await?;
    let rules: Vec<_> =
        keys.into_iter().filter_map(|item| Some((Rule::of_key(&item.key)?.1, item.key.clone()))).collect();
    if rules.iter().any(|(rule, _)| matches!(rule, Rule::Admin | Rule::Limit(..))) {
        return Ok(None);
    }
    Ok(rules.into_iter().find(|(rule, _)| allows(&rule.grants())).map(|(_, key)| key))
}
