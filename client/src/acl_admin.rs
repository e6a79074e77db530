//! Managing the ACLs of clients. See [`AclRule`].
//!
//! Only an administrator can change ACLs. They are stored as keys, so a change is one log entry, and applies to every
//! later request.

use std::collections::{BTreeMap, BTreeSet};

use thiserror::Error;

use crate::{
    client::Client,
    core::Transaction,
    error::CallError,
    keys::kv::KvError,
    protocol::{
        ADMINISTRATOR, AclRule, AuditEntry, Compare, CompareOp, FenceScope, KeyRange, LimitedResourceKind,
        Op, RangeQuery, ReleaseCursor, ReleaseRequest, stored::kinds,
    },
    stored::{DecodeError, Listing, StoredValue as _},
};

/// An error from changing the ACL of a client. Only after [`AclError::Kv`] may the ACL have changed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum AclError {
    /// The client is the administrator, to which no rule applies.
    #[error(
        "{ADMINISTRATOR} may do everything: it needs no rule, and its access cannot be revoked. If its key was stolen, \
         see `sequor certs rotate-ca --help`"
    )]
    Administrator,
    /// The client name is invalid.
    #[error(
        "invalid client name: it must not be empty, start or end with whitespace, or contain control characters"
    )]
    InvalidClient,
    /// The brokers would ignore or misread this rule.
    #[error(
        "`{}` is not a valid ACL rule: a quota must be at least 1, a name must not be empty or contain control \
         characters, and a key prefix must not contain a zero byte",
        .0.to_string().escape_debug()
    )]
    InvalidRule(AclRule),
    /// The key prefix of this rule ends with `*`, which is not a wildcard there.
    #[error(
        "`{}` would match only keys that contain a literal `*`. Key rules always match by prefix: write `{}`",
        .0, .0.to_string().trim_end_matches('*')
    )]
    WildcardInKeyPrefix(AclRule),
    /// These two rules set the same quota to different values.
    #[error("`{0}` and `{1}` set the same quota: give only one of them")]
    ConflictingQuotas(AclRule, AclRule),
    /// The client does not have a rule that was to be removed.
    #[error("nothing was revoked: {client} has no rule `{rule}`")]
    NoSuchRule {
        /// The name of the client.
        client: String,
        /// The first rule that the client does not have.
        rule: AclRule,
    },
    /// The caller is not an administrator, or the write failed or has an unknown outcome.
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// Checks that the brokers would apply these rules to this client as they are written.
fn check_grant(client: &str, rules: &BTreeSet<&AclRule>) -> Result<(), AclError> {
    if client == ADMINISTRATOR {
        return Err(AclError::Administrator);
    }
    if client.is_empty() || client.trim() != client || client.contains(char::is_control) {
        return Err(AclError::InvalidClient);
    }

    let mut quotas = BTreeMap::new();
    for &rule in rules {
        // The brokers parse the text of a rule.
        if rule.to_string().parse::<AclRule>().as_ref() != Ok(rule) {
            return Err(AclError::InvalidRule(rule.clone()));
        }
        if matches!(rule, AclRule::Read(prefix) | AclRule::Write(prefix) if prefix.ends_with('*'))
            || matches!(rule, AclRule::Fence(FenceScope::Prefix(prefix)) if prefix.ends_with(b"*"))
        {
            return Err(AclError::WildcardInKeyPrefix(rule.clone()));
        }
        if let AclRule::Limit(quota, _) = rule
            && let Some(other) = quotas.insert(quota, rule)
        {
            return Err(AclError::ConflictingQuotas(other.clone(), rule.clone()));
        }
    }
    Ok(())
}

/// What [`Acls::release`] does with the producer names that have used a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsedProducers {
    /// Keeps them, so that another client can continue after their last records.
    Keep,
    /// Deletes them. A program that opens such a name again starts at sequence number 0, and may duplicate records.
    Delete,
}

/// Manages ACL rules and the audit log. Created by [`Client::acls`].
#[derive(Clone, Copy, Debug)]
pub struct Acls<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages ACL rules and the audit log.
    #[must_use]
    pub fn acls(&self) -> Acls<'_> {
        Acls { client: self }
    }
}

impl Acls<'_> {
    /// Adds these rules to the ACL of a client, which is identified by the name in its certificate. A new quota
    /// replaces the existing quota on the same resource.
    ///
    /// # Errors
    ///
    /// - [`AclError::Administrator`] or [`AclError::InvalidClient`] if `client` cannot have rules.
    /// - [`AclError::InvalidRule`], [`AclError::WildcardInKeyPrefix`] or [`AclError::ConflictingQuotas`] if a rule
    ///   would not take effect as it is written.
    /// - [`AclError::Kv`] if the caller is not an administrator, or if the write fails or has an unknown outcome.
    pub async fn grant(self, client: &str, rules: &[AclRule]) -> Result<(), AclError> {
        // Deduplicate the rules, because a transaction may write each key only once.
        let rules = rules.iter().collect();
        check_grant(client, &rules)?;
        let ops = rules.into_iter().flat_map(|rule| {
            let old = rule.replaced_quota_keys(client).into_iter().map(Op::delete);
            old.chain([Op::put(rule.storage_key(client), "")])
        });
        self.client.kv().transact(ops.fold(Transaction::new(), Transaction::then)).await?;
        Ok(())
    }

    /// Removes these rules from the ACL of a client: all of them or none.
    ///
    /// # Errors
    ///
    /// - [`AclError::Administrator`] if `client` is the administrator.
    /// - [`AclError::NoSuchRule`] if the client does not have one of the rules.
    /// - [`AclError::Kv`] if the caller is not an administrator, or if the write fails or has an unknown outcome.
    pub async fn revoke(self, client: &str, rules: &[AclRule]) -> Result<(), AclError> {
        if client == ADMINISTRATOR {
            return Err(AclError::Administrator);
        }

        let revoke = rules.iter().fold(Transaction::new(), |revoke, rule| {
            let key = KeyRange::one(rule.storage_key(client));
            revoke.when(Compare::Version(key.clone(), CompareOp::Greater, 0)).then(Op::delete(key))
        });
        let failed = self.client.kv().transact(revoke).await?.failed_compare;
        match failed.and_then(|failed| rules.get(failed.compare as usize)) {
            Some(rule) => Err(AclError::NoSuchRule { client: client.to_owned(), rule: rule.clone() }),
            None => Ok(()),
        }
    }

    /// Removes all rules of a client, including those that only a newer version understands. Returns their number.
    ///
    /// # Errors
    ///
    /// Returns [`AclError::Administrator`] if `client` is the administrator, and [`AclError::Kv`] if the caller is not
    /// an administrator, or if the write fails or has an unknown outcome.
    pub async fn revoke_all(self, client: &str) -> Result<u64, AclError> {
        if client == ADMINISTRATOR {
            return Err(AclError::Administrator);
        }
        Ok(self.client.kv().delete(kinds::ACL_RULE.range_for_name(client)).await?)
    }

    /// Returns each shared resource of which a client holds some, with the amount.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the caller is not an administrator.
    pub async fn held_resources(self, client: &str) -> Result<Vec<(LimitedResourceKind, u64)>, CallError> {
        let request = ReleaseRequest { principal: client.to_owned(), deletes_producers: false, from: None };
        Ok(self.client.call(request).await?.held)
    }

    /// Releases the leases, locks, sessions, staged transactions, fences and producer names of a revoked client.
    /// Returns what it [still holds](Acls::held_resources).
    ///
    /// The release keeps records, topics, keys, leases with a user's key and no lock, and the fences and producer names
    /// that other clients use. A lock is released at once, as by [`Leases::revoke`](crate::Leases::revoke).
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the caller is not an administrator, or with
    /// [`PrincipalHasRules`](crate::Rejection::PrincipalHasRules) if `client` has a rule. After a timeout, a part may
    /// be released, and a repeated call continues.
    pub async fn release(
        self,
        client: &str,
        producers: UsedProducers,
    ) -> Result<Vec<(LimitedResourceKind, u64)>, CallError> {
        let deletes_producers = producers == UsedProducers::Delete;
        let mut from = Some(ReleaseCursor::FIRST);
        loop {
            let page = self
                .client
                .call(ReleaseRequest { principal: client.to_owned(), deletes_producers, from })
                .await?;
            from = page.next;
            if from.is_none() {
                return Ok(page.held);
            }
        }
    }

    /// Returns the ACL rules of all clients that have any, by client name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the caller may not read the ACLs, or if the read times out.
    pub async fn list(self) -> Result<Listing<(String, Vec<AclRule>)>, KvError> {
        let all = self.client.kv().all(RangeQuery::new(kinds::ACL_RULE.all_keys()).keys_only()).await?;
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        let mut decode_errors = Vec::new();
        for item in &all.page.items {
            match AclRule::from_key(&item.key) {
                Some((client, rule)) => rules.entry(client.to_owned()).or_default().push(rule),
                None => decode_errors.push(DecodeError::malformed(&item.key)),
            }
        }
        Ok(Listing { items: rules.into_iter().collect(), decode_errors })
    }

    /// Returns the newest `limit` entries of the audit log, oldest first. It records changes to ACLs, members and
    /// definitions, and permanent deletions. The brokers keep the last
    /// [`AUDIT_ENTRIES_MAX`](crate::protocol::AUDIT_ENTRIES_MAX) entries of administrators, and the last
    /// [`AUDIT_ENTRIES_PER_CLIENT_MAX`](crate::protocol::stored::AUDIT_ENTRIES_PER_CLIENT_MAX) of each other principal.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the caller may not read the audit log, or if the read times out.
    pub async fn audit_log(self, limit: u32) -> Result<Listing<AuditEntry>, KvError> {
        let newest = RangeQuery::new(kinds::AUDIT_ENTRY.all_keys()).descending().limit(limit);
        let kv = self.client.kv();
        let of_administrators = kv.all(newest).await?;
        let of_clients = RangeQuery::new(kinds::CLIENT_AUDIT_ENTRY.all_keys()).at(of_administrators.revision);

        let mut items = kv.all(of_clients).await?.page.items;
        items.extend(of_administrators.page.items);
        items.sort_by(|a, b| (a.created, &a.key).cmp(&(b.created, &b.key)));
        let omitted = items.len().saturating_sub(limit as usize);
        Ok(items[omitted..].iter().map(AuditEntry::decode).collect())
    }
}
