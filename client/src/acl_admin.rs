//! Managing the ACLs of clients. See [`AclRule`].
//!
//! Only an administrator can change ACLs. They are stored as keys, so a change is one log entry, and applies to every
//! later request.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    client::Client,
    core::Transaction,
    keys::kv::KvError,
    protocol::{ACL_PREFIX, AUDIT_PREFIX, AclRule, AuditEntry, KeyRange, Op, RangeQuery},
};

impl Client {
    /// Adds these rules to the ACL of a client, which is identified by the name in its certificate. A new quota
    /// replaces the existing quota on the same resource.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Write`] if the caller is not an administrator, or if the write fails or has an unknown
    /// outcome.
    pub async fn allow(&self, client: &str, rules: &[AclRule]) -> Result<(), KvError> {
        // Deduplicate the rules, because a transaction may write each key only once.
        let ops = rules.iter().collect::<BTreeSet<_>>().into_iter().flat_map(|rule| {
            let old = rule.replaced_keys(client).into_iter().map(Op::delete);
            old.chain([Op::put(rule.key(client), "")])
        });
        self.change_rules(ops).await
    }

    /// Removes these rules from the ACL of a client. Rules that the client does not have are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Write`] if the caller is not an administrator, or if the write fails or has an unknown
    /// outcome.
    pub async fn disallow(&self, client: &str, rules: &[AclRule]) -> Result<(), KvError> {
        self.change_rules(rules.iter().map(|rule| Op::delete(KeyRange::one(rule.key(client))))).await
    }

    async fn change_rules(&self, ops: impl Iterator<Item = Op>) -> Result<(), KvError> {
        self.kv().transact(ops.fold(Transaction::new(), Transaction::then)).await.map(drop)
    }

    /// Returns the ACL rules of all clients that have any, by client name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the caller may not read the ACLs, or if the read times out.
    pub async fn rules(&self) -> Result<BTreeMap<String, Vec<AclRule>>, KvError> {
        let all = self.kv().all(RangeQuery::new(KeyRange::prefix(ACL_PREFIX)).keys_only()).await?;
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for item in &all.page.items {
            if let Some((client, rule)) = AclRule::from_key(&item.key) {
                rules.entry(client.to_owned()).or_default().push(rule);
            }
        }
        Ok(rules)
    }

    /// Returns the newest `limit` entries of the audit log, oldest first. It records changes to ACLs, members and
    /// schedules, and permanent deletions. The brokers keep the last
    /// [`AUDIT_ENTRIES_MAX`](crate::protocol::AUDIT_ENTRIES_MAX) entries.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the caller may not read the audit log, or if the read times out.
    pub async fn audit(&self, limit: u32) -> Result<Vec<AuditEntry>, KvError> {
        let newest = RangeQuery::new(KeyRange::prefix(AUDIT_PREFIX)).descending().limit(limit);
        let items = self.kv().all(newest).await?.page.items;
        let values = items.iter().rev().filter_map(|item| item.value.as_ref());
        Ok(values.filter_map(|value| AuditEntry::decode(value)).collect())
    }
}
