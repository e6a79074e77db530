//! A plain model of the keys: it applies the transactions that the broker has acknowledged, and no others.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{Keys, ProducerId, Request, Response, Step};

/// The keys that users can list, each with its lease.
#[derive(Debug, Default)]
pub(super) struct Model(pub(super) BTreeMap<Bytes, Option<ProducerId>>);

impl Model {
    /// Applies a request if its response reports a write.
    pub(super) fn apply(&mut self, request: &Request, response: &Response) {
        let (Request::Transact(transaction), Response::Transacted(done)) = (request, response) else {
            return;
        };
        let branch = if done.unmet.is_none() { &transaction.then } else { &transaction.otherwise };
        for step in &branch.steps {
            match step {
                Step::Put { key, .. } | Step::Add { key, .. } if !Keys::all().contains(key) => {}
                Step::Put { key, lease, .. } => _ = self.0.insert(key.clone(), *lease),
                Step::Add { key, .. } => _ = self.0.entry(key.clone()).or_default(),
                Step::Delete { keys: Keys::One(key), .. } => _ = self.0.remove(key),
                Step::Delete { keys: keys @ Keys::Between { from, .. }, .. } => {
                    let deleted = self.0.range(from.clone()..).map(|(key, _)| key.clone());
                    let deleted: Vec<_> = deleted.take_while(|key| keys.contains(key)).collect();
                    deleted.iter().for_each(|key| _ = self.0.remove(key));
                }
                Step::Get(_) | Step::Guard { .. } | Step::Unguard(_) => {}
            }
        }
    }

    /// Deletes the keys of the leases that have ended.
    pub(super) fn expire(&mut self, is_alive: impl Fn(ProducerId) -> bool) {
        self.0.retain(|_, lease| lease.is_none_or(&is_alive));
    }
}
