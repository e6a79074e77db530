//! The state limits the leases of a client, and the size of its keys. So these limits are the same on all brokers.
//! Each broker counts requests and connections by itself.

use sequor_protocol::{Quota, Refusal, Rule};

use super::access::{Asker, digest_of};
use crate::machine::Machine;
use crate::ops::{Commit, Done, Effect};

/// When a client may try again that waits for another one to leave, or for a lease to end. Milliseconds.
pub const AGAIN_MS: u64 = 1000;

/// The refusal of a client that is at its limit.
#[must_use]
pub fn at_limit(client: &str, quota: Quota, most: u64, after_ms: u64) -> Refusal {
    let limit = Rule::Limit(quota, most).to_string();
    Refusal::AtLimit { client: client.to_owned(), limit, after_ms }
}

impl Machine {
    /// Whether a client may open one more session. Those that a gateway opens for others are its own.
    pub fn check_leases_of(&self, asker: &Asker) -> Result<(), Refusal> {
        let limits = self.kv().access().limits(asker.certificate());
        match limits.and_then(|limits| limits.get(&Quota::Leases)) {
            Some(most)
                if self.sessions().begun_by(digest_of(asker)).take(*most as usize).count() as u64
                    == *most =>
            {
                Err(at_limit(asker.certificate(), Quota::Leases, *most, AGAIN_MS))
            }
            _ => Ok(()),
        }
    }

    /// Whether the keys that a client may write have room for a transaction of that client. One that makes them no
    /// larger is always welcome.
    pub fn check_keys_of(&self, asker: &Asker, effects: &[Effect]) -> Result<(), Refusal> {
        let access = self.kv().access();
        let (Some(keys), Some(limits)) = (access.limited_keys_of(&asker.name), access.limits(&asker.name))
        else {
            return Ok(());
        };
        let most = limits[&Quota::Keys];
        let mut after = self.kv().clone();
        for effect in effects {
            if let Effect::Commit(Done { op: Commit { written, values, .. }, .. }) = effect {
                after.absorb(written, values, 0, 0);
            }
        }
        let bytes = after.size(keys);
        if bytes <= most || bytes <= self.kv().size(keys) {
            return Ok(());
        }
        let limit = Rule::Limit(Quota::Keys, most).to_string();
        Err(Refusal::NoRoom { client: asker.name.clone(), limit, bytes })
    }
}
