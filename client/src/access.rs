//! Who may do what: the rules of clients. See [`Rule`].
//!
//! Only an administrator can change rules. They are keys, so a change is one entry of the log, and holds for every
//! request after it.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    client::Client,
    core::Transaction,
    keys::kv::KvError,
    protocol::{AUDIT, Audited, Keys, Query, RULES, Rule, Step},
};

impl Client {
    /// Gives a client these rules, in addition to those that it has. A new limit replaces the old one for the same. A
    /// client is known by the name in its certificate.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn allow(&self, client: &str, rules: &[Rule]) -> Result<(), KvError> {
        // A transaction writes each key once.
        let steps = rules.iter().collect::<BTreeSet<_>>().into_iter().flat_map(|rule| {
            let old = rule.replaces(client).into_iter().map(Step::delete);
            old.chain([Step::put(rule.key(client), "")])
        });
        self.change_rules(steps).await
    }

    /// Takes these rules from a client. Those that it does not have do no harm.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn disallow(&self, client: &str, rules: &[Rule]) -> Result<(), KvError> {
        self.change_rules(rules.iter().map(|rule| Step::delete(Keys::one(rule.key(client))))).await
    }

    async fn change_rules(&self, steps: impl Iterator<Item = Step>) -> Result<(), KvError> {
        self.kv().transact(steps.fold(Transaction::new(), Transaction::then)).await.map(drop)
    }

    /// The rules of all clients that have some.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn rules(&self) -> Result<BTreeMap<String, Vec<Rule>>, KvError> {
        let all = self.kv().all(Query::new(Keys::prefix(RULES)).keys_only()).await?;
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for item in &all.selection.items {
            if let Some((client, rule)) = Rule::of_key(&item.key) {
                rules.entry(client.to_owned()).or_default().push(rule);
            }
        }
        Ok(rules)
    }

    /// Who has changed rules, members or schedules, or has removed something for ever: the newest changes, the oldest
    /// of them first. The brokers keep the last [`AUDITED_MAX`](crate::protocol::AUDITED_MAX).
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn audit(&self, limit: u32) -> Result<Vec<Audited>, KvError> {
        let newest = Query::new(Keys::prefix(AUDIT)).descending().limit(limit);
        let items = self.kv().all(newest).await?.selection.items;
        let values = items.iter().rev().filter_map(|item| item.value.as_ref());
        Ok(values.filter_map(|value| Audited::read(value)).collect())
    }
}
