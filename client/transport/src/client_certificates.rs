//! Tracks when the certificates of a server's clients expire.
//!
//! An established connection outlives its certificate, and a daily job is rarely connected. Both would fail only at
//! their next connection. So a server reports the certificates that are in use, and the one that each client used last.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// How long a client's last certificate is reported after its connection has ended.
const RECENT_PERIOD: Duration = Duration::from_hours(25);
/// Maximum number of clients whose last certificate is kept. Those that expire first are preferred.
const RECENT_CLIENTS_MAX: usize = 256;

/// A certificate's expiry time in seconds since the Unix epoch, and its common name.
pub type ExpiryAndName = (u64, String);

/// The certificates of the connected and the recently connected clients. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ClientCertificates(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    connection_counts: BTreeMap<ExpiryAndName, usize>,
    /// For each name, the expiry of the certificate of its newest connection, and when that was last in use.
    recent: BTreeMap<String, (u64, Instant)>,
}

impl ClientCertificates {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a connection, which lasts until the result is dropped.
    #[must_use]
    pub fn register(&self, name: String, expires: u64) -> CertificateInUse {
        let mut state = self.lock();
        let now = Instant::now();
        state.recent.insert(name.clone(), (expires, now));
        if state.recent.len() > RECENT_CLIENTS_MAX {
            let least_urgent =
                state.recent.iter().max_by_key(|(_, (expires, at))| (!is_recent(*at, now), *expires));
            let least_urgent = least_urgent.map(|(name, _)| name.clone()).unwrap_or_default();
            state.recent.remove(&least_urgent);
        }

        let certificate = (expires, name);
        *state.connection_counts.entry(certificate.clone()).or_default() += 1;
        CertificateInUse { all: self.clone(), certificate }
    }

    /// Returns the `limit` clients whose certificates expire first, in that order. A client with several certificates
    /// has the earliest expiry.
    #[must_use]
    pub fn first_to_expire(&self, limit: usize, now: Instant) -> Vec<ExpiryAndName> {
        let state = self.lock();
        let mut names = BTreeSet::new();
        let connected = state.connection_counts.keys().map(|(expires, name)| (*expires, name));
        let mut all: Vec<_> = connected.filter(|(_, name)| names.insert(*name)).take(limit).collect();
        let recent = state.recent.iter().filter(|(_, (_, at))| is_recent(*at, now));
        all.extend(recent.map(|(name, (expires, _))| (*expires, name)));
        all.sort_unstable();

        names.clear();
        all.retain(|(_, name)| names.insert(*name));
        all.into_iter().take(limit).map(|(expires, name)| (expires, name.clone())).collect()
    }
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) <= RECENT_PERIOD
}

/// One connection's use of a certificate.
#[derive(Debug)]
pub struct CertificateInUse {
    all: ClientCertificates,
    certificate: ExpiryAndName,
}

impl Drop for CertificateInUse {
    fn drop(&mut self) {
        let (expires, name) = &self.certificate;
        let mut state = self.all.lock();
        if let Some((_, used_at)) = state.recent.get_mut(name).filter(|(last, _)| last == expires) {
            *used_at = Instant::now();
        }

        let Some(count) = state.connection_counts.get_mut(&self.certificate) else { return };
        *count -= 1;
        if *count == 0 {
            state.connection_counts.remove(&self.certificate);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_reported_until_it_is_replaced_or_unused_for_a_day() {
        let all = ClientCertificates::default();
        let expiries_after = |time| all.first_to_expire(10, Instant::now() + time);
        let old = all.register("shop".into(), 100);
        let renewed = all.register("shop".into(), 900);
        drop(all.register("backup".into(), 200));
        assert_eq!(expiries_after(Duration::ZERO), [(100, "shop".into()), (200, "backup".into())]);

        drop(old);
        assert_eq!(expiries_after(Duration::ZERO), [(200, "backup".into()), (900, "shop".into())]);
        assert_eq!(expiries_after(2 * RECENT_PERIOD), [(900, "shop".into())]);

        drop(renewed);
        assert_eq!(expiries_after(2 * RECENT_PERIOD), []);
    }

    #[test]
    fn many_clients_do_not_displace_the_one_that_expires_first() {
        let all = ClientCertificates::default();
        drop(all.register("backup".into(), 1));
        (0..1000).for_each(|number| drop(all.register(format!("client-{number}"), 900)));
        assert_eq!(all.first_to_expire(1, Instant::now()), [(1, "backup".into())]);
        assert_eq!(all.lock().recent.len(), RECENT_CLIENTS_MAX);
    }
}
