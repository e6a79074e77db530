//! A reference model of the key-value view: it applies the transactions that the broker has acknowledged, and no
//! others.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{KeyRange, Op, ProducerId, Request, Response};

/// The keys that users can list, each with its lease.
#[derive(Debug, Default)]
pub(super) struct KeyLeaseModel(pub(super) BTreeMap<Bytes, Option<ProducerId>>);

impl KeyLeaseModel {
    /// Applies a request if its response reports a write.
    pub(super) fn apply(&mut self, request: &Request, response: &Response) {
        let (Request::Txn(transaction), Response::Txn(done)) = (request, response) else {
            return;
        };

        let branch = if done.failed_compare.is_none() { &transaction.then } else { &transaction.otherwise };
        for op in &branch.ops {
            match op {
                Op::Put { key, .. } | Op::Add { key, .. } if !KeyRange::all().contains(key) => {}
                Op::Put { key, lease, .. } => _ = self.0.insert(key.clone(), lease.map(Into::into)),
                Op::Add { key, .. } => _ = self.0.entry(key.clone()).or_default(),
                Op::Delete { keys: KeyRange::One(key), .. } => _ = self.0.remove(key),
                Op::Delete { keys: keys @ KeyRange::Between { from, .. }, .. } => {
                    let deleted = self.0.range(from.clone()..).map(|(key, _)| key.clone());
                    let deleted: Vec<_> = deleted.take_while(|key| keys.contains(key)).collect();
                    deleted.iter().for_each(|key| _ = self.0.remove(key));
                }
                Op::Get(_) | Op::Fence { .. } | Op::Unfence(_) | Op::Staged(..) => {}
            }
        }
    }

    /// Deletes the keys of the leases that have ended.
    pub(super) fn delete_expired_lease_keys(&mut self, is_alive: impl Fn(ProducerId) -> bool) {
        self.0.retain(|_, lease| lease.is_none_or(&is_alive));
    }
}
