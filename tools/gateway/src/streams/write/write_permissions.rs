//! A cache of the ACL rules that allow users to write a stream, so that appends of several users can share a
//! transaction.
//!
//! Each user has its own connection to the brokers, which enforce that user's ACL. Appends of different users to the
//! same stream would therefore need separate transactions, one after another. Instead, the gateway writes for all users
//! in one transaction under its own identity, with their ACL rules as compares: if a rule has been revoked, nothing is
//! written.
//!
//! | a user with | writes |
//! |---|---|
//! | an ACL rule for the stream | in the shared transaction |
//! | no such rule | separately, so that the brokers report the missing rule |
//! | a quota | separately, so that the brokers charge the quota |

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use sequor_client::{
    Compare, CompareOp, KeyRange,
    protocol::{ACL_PREFIX, AclPermission, AclRule, NamePattern},
};

use crate::{
    server::error_response::HttpError,
    streams::{StreamStore, stream_name::StreamName},
};

/// How long a user's appends use separate transactions before the user's ACL rules are read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The cached permissions of the users that write to one stream.
#[derive(Debug, Default)]
pub(crate) struct WritePermissions(HashMap<Arc<str>, CachedPermission>);

#[derive(Clone, Debug)]
enum CachedPermission {
    /// The ACL rule stored under this key allows the user to write.
    GrantedBy(Bytes),
    Separate {
        expires_at: Instant,
    },
}

impl WritePermissions {
    /// Reads the ACL rules of the users that are not cached yet, under the gateway's own identity.
    pub(crate) async fn load<'a>(
        &mut self,
        own_streams: &StreamStore,
        stream: &StreamName,
        names: impl Iterator<Item = &'a Arc<str>>,
    ) {
        let now = Instant::now();
        self.0.retain(
            |_, permission| !matches!(permission, CachedPermission::Separate { expires_at: until } if *until < now),
        );
        let mut unknown: Vec<_> = names.filter(|name| !self.0.contains_key(*name)).collect();
        unknown.sort_unstable();
        unknown.dedup();
        let read = join_all(unknown.iter().map(|name| find_write_rule(own_streams, stream, name))).await;
        for (name, rule) in unknown.into_iter().zip(read) {
            let rule = rule.unwrap_or_else(|rejection| {
                tracing::debug!("user {name} writes in separate transactions: {rejection:?}");
                None
            });
            let permission = rule.map_or(
                CachedPermission::Separate { expires_at: now + RECHECK_INTERVAL },
                CachedPermission::GrantedBy,
            );
            self.0.insert(Arc::clone(name), permission);
        }
    }

    /// Returns whether a user's appends can share a transaction with those of other users. Always `true` for `None`,
    /// which stands for the gateway itself.
    pub(crate) fn can_share(&self, name: Option<&Arc<str>>) -> bool {
        name.is_none_or(|name| matches!(self.0.get(name), Some(CachedPermission::GrantedBy(_))))
    }

    /// Returns the approximate size in bytes of the compares for one user.
    pub(crate) fn compare_bytes(&self, name: Option<&Arc<str>>) -> usize {
        match name.and_then(|name| self.0.get_key_value(name)) {
            Some((name, CachedPermission::GrantedBy(key))) => {
                key.len() + 4 * (name.len() + ACL_PREFIX.len() + 16)
            }
            _ => 0,
        }
    }

    /// Returns the compares that verify that these users may still write. A gateway never writes on behalf of an
    /// administrator.
    pub(crate) fn compares<'a>(&self, names: impl Iterator<Item = &'a Arc<str>>) -> Vec<Compare> {
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names.dedup();
        let compares_of = |name: &Arc<str>| {
            let Some(CachedPermission::GrantedBy(key)) = self.0.get(name) else { return None };
            let limits = KeyRange::prefix([ACL_PREFIX, name.as_bytes(), b"\0limit "].concat());
            Some([
                Compare::Version(KeyRange::One(key.clone()), CompareOp::Greater, 0),
                Compare::absent(AclRule::Admin.key(name)),
                Compare::Version(limits, CompareOp::Equal, 0),
            ])
        };
        names.into_iter().filter_map(compares_of).flatten().collect()
    }

    /// Clears the cache after an ACL rule has changed.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Gives every user's appends a separate transaction. Called when the gateway itself lacks write permission.
    pub(crate) fn disable_sharing(&mut self) {
        let until = Instant::now() + RECHECK_INTERVAL;
        self.0
            .values_mut()
            .for_each(|permission| *permission = CachedPermission::Separate { expires_at: until });
    }
}

/// Returns the key of the ACL rule that allows a user to write to a stream, or `None` if the user must write
/// separately.
async fn find_write_rule(
    own_streams: &StreamStore,
    stream: &StreamName,
    name: &str,
) -> Result<Option<Bytes>, HttpError> {
    let wanted = AclRule::WriteStream(NamePattern::from(&*stream.to_string())).permissions();
    let allows =
        |grants: &[AclPermission]| wanted.iter().all(|one| grants.iter().any(|grant| grant.covers(one)));
    let keys = own_streams.range_all(KeyRange::prefix([ACL_PREFIX, name.as_bytes(), b"\0"].concat())).await?;
    let rules: Vec<_> = keys
        .into_iter()
        .filter_map(|item| Some((AclRule::from_key(&item.key)?.1, item.key.clone())))
        .collect();
    if rules.iter().any(|(rule, _)| matches!(rule, AclRule::Admin | AclRule::Limit(..))) {
        return Ok(None);
    }
    Ok(rules.into_iter().find(|(rule, _)| allows(&rule.permissions())).map(|(_, key)| key))
}
