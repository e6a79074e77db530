//! How much a client may ask for, if a rule such as `limit requests:1000/s` says so.
//!
//! ```text
//!   request ──► has the client paid for those before it? ──► it is read, and then decided
//!                              └──► "try again in 300 ms"
//! ```
//!
//! Each request has a price: the time in which the client may ask for another one. A client may be one second behind
//! with its payments. So after a pause it may ask for a second's worth at once, and a request that is larger than
//! that is only followed by a longer pause.
//!
//! Each broker counts for itself, and forgets it when it stops. Nothing of this is in the log.
//!
//! What the keys of a client take follows from the state (its `cluster/quotas.rs`), and so is the same on all brokers.

use std::collections::BTreeMap;

use sequor_protocol::{Quota, Refusal};
use sequor_state::cluster::access::{Access, Asker};
use sequor_state::cluster::quotas::{AGAIN_MS, at_limit};

use super::clients::Clients;
use super::time::Time;

/// How far a client may be behind with its payments. Microseconds.
const BEHIND_US_MAX: u64 = 1_000_000;
/// Connections of a client without a rule, if no limit is set for it. Others must still find room. Count.
const STRANGER_CONNECTIONS_MAX: u64 = 16;
/// Clients whose payments are remembered though they may be complete. Count.
const ACCOUNTS_MAX: usize = 1024;

/// What each client has used, by its name.
#[derive(Debug, Default)]
pub(super) struct Accounts(BTreeMap<String, [Account; 2]>);

/// The payments for one kind of thing.
#[derive(Clone, Copy, Debug, Default)]
struct Account {
    /// When everything is paid for.
    paid_at: Time,
    /// When the last one that was refused may come again.
    told: Time,
}

impl Account {
    /// Microseconds until the client may ask for something at this price, if it may not do so now. Those who are
    /// refused are told different times, so that they do not all come back at once.
    fn wait(&mut self, now: Time, price_us: u64) -> Option<u64> {
        let free_at = Time(self.paid_at.0.saturating_sub(BEHIND_US_MAX));
        if free_at <= now {
            return None;
        }
        self.told = self.told.max(free_at);
        let wait = self.told.0 - now.0;
        self.told = self.told + price_us;
        Some(wait)
    }

    fn take(&mut self, now: Time, price_us: u64) {
        self.paid_at = self.paid_at.max(now) + price_us;
    }
}

impl Accounts {
    /// Counts a request of so many bytes, unless it is refused.
    pub(super) fn charge(
        &mut self,
        now: Time,
        access: &Access,
        asker: &Asker,
        bytes: usize,
    ) -> Result<(), Refusal> {
        let name = access.payer(asker);
        let Some(limits) = access.limits(name) else { return Ok(()) };
        let Accounts(accounts) = self;
        if accounts.len() >= ACCOUNTS_MAX && !accounts.contains_key(name) {
            accounts.retain(|_, accounts| accounts.iter().any(|account| account.paid_at > now));
        }
        if !accounts.contains_key(name) {
            accounts.insert(name.to_owned(), Default::default());
        }
        let accounts = accounts.get_mut(name).expect("it was put there");
        let prices = [(Quota::Requests, 1), (Quota::Bytes, bytes as u64)].map(|(quota, amount)| {
            let most = limits.get(&quota).copied();
            (quota, most, most.map_or(0, |most| amount * 1_000_000 / most))
        });
        for (account, (quota, most, price_us)) in accounts.iter_mut().zip(prices) {
            if let Some(most) = most
                && let Some(wait_us) = account.wait(now, price_us)
            {
                return Err(at_limit(name, quota, most, wait_us.div_ceil(1000)));
            }
        }
        for (account, (_, _, price_us)) in accounts.iter_mut().zip(prices) {
            account.take(now, price_us);
        }
        Ok(())
    }
}

/// Whether a client may have one more connection to this broker.
pub(super) fn check_connections(clients: &Clients, access: &Access, asker: &Asker) -> Result<(), Refusal> {
    let name = access.payer(asker);
    let most = access.limits(name).and_then(|limits| limits.get(&Quota::Connections)).copied();
    let most = most.or_else(|| access.is_stranger(name).then_some(STRANGER_CONNECTIONS_MAX));
    let Some(most) = most.filter(|_| *asker != Asker::administrator()) else { return Ok(()) };
    let count = clients.all().filter(|other| access.payer(other) == name).count();
    if (count as u64) < most { Ok(()) } else { Err(at_limit(name, Quota::Connections, most, AGAIN_MS)) }
}
