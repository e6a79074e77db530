//! Who asks, and what the rules of each client allow. `access.rs` compares that with what a request touches.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{ADMINISTRATOR, Grant, Keys, Quota, RULES, Rule};

use crate::keys::key_ranges::KeyRanges;
use crate::work;

/// Keys to which every client may write that may write any key: notes for the people who look after locks.
const NOTES: [&[u8]; 2] = [b"\0late\0", b"\0unguarded\0"];

/// Who asks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Asker {
    /// The client whose rules count.
    pub(crate) name: String,
    /// The gateway that asks for it, by the name in its certificate. None: the client asks itself.
    gateway: Option<String>,
}

impl Asker {
    /// Somebody with this name in its certificate, who asks for itself or for another client.
    pub fn new(certificate: &str, impersonates: Option<&str>) -> Self {
        Self {
            name: impersonates.unwrap_or(certificate).to_owned(),
            gateway: impersonates.map(|_| certificate.to_owned()),
        }
    }

    /// The client that may do everything.
    #[must_use]
    pub fn administrator() -> Self {
        Self { name: ADMINISTRATOR.to_owned(), gateway: None }
    }

    /// The gateway that asks for it.
    pub(crate) fn gateway(&self) -> Option<&str> {
        self.gateway.as_deref()
    }

    /// The name in the certificate.
    pub fn certificate(&self) -> &str {
        self.gateway.as_ref().unwrap_or(&self.name)
    }
}

/// What the rules of each client allow. It follows from the keys, and is made anew when one of them changes.
#[derive(Debug, Default)]
pub struct Access {
    grants: BTreeMap<String, Grants>,
    limits: BTreeMap<String, Limits>,
}

/// What one client may do. A transaction can touch thousands of keys, so a key is found without a scan of the rules.
#[derive(Debug, Default)]
pub(super) struct Grants {
    readable: KeyRanges,
    writable: KeyRanges,
    /// The grants that are not for keys.
    others: Vec<Grant>,
}

/// The grants of a client without a rule.
static NO_GRANTS: Grants =
    Grants { readable: KeyRanges::EMPTY, writable: KeyRanges::EMPTY, others: Vec::new() };

impl Grants {
    fn add(&mut self, grant: Grant) {
        match &grant {
            Grant::Keys { keys, write } => {
                self.readable.add_keys(keys);
                if *write {
                    self.writable.add_keys(keys);
                }
                return;
            }
            Grant::Everything => self.writable.add_keys(&Keys::all()),
            _ => {}
        }
        self.others.push(grant);
    }

    /// Whether the client may do this.
    pub(super) fn cover(&self, wanted: &Grant) -> bool {
        let covers_keys = match wanted {
            Grant::Keys { keys, write: true } => self.writable.contains_all(keys),
            Grant::Keys { keys, write: false } => self.readable.contains_all(keys),
            _ => false,
        };
        covers_keys || self.others.iter().any(|grant| grant.covers(wanted))
    }

    /// Whether the client has no rule.
    pub(super) fn is_empty(&self) -> bool {
        self.readable.is_empty() && self.others.is_empty()
    }
}

/// How much a client may have of something.
pub(crate) type Limits = BTreeMap<Quota, u64>;

impl Access {
    /// Reads the rules among the keys from [`RULES`] on. One that only a later version knows allows nothing here.
    pub(crate) fn read(keys: impl Iterator<Item = Bytes>) -> Self {
        let mut access = Self::default();
        for key in keys.take_while(|key| key.starts_with(RULES)) {
            match Rule::of_key(&key) {
                // If there are several, the least one counts.
                Some((client, Rule::Limit(quota, most))) => {
                    let limits = access.limits.entry(client.to_owned()).or_default();
                    limits.entry(quota).and_modify(|known| *known = most.min(*known)).or_insert(most);
                }
                Some((client, rule)) => {
                    let grants = access.grants.entry(client.to_owned()).or_default();
                    for grant in rule.grants() {
                        work::spend(4);
                        grants.add(grant);
                    }
                }
                None => {}
            }
        }
        for grants in access.grants.values_mut().filter(|grants| !grants.writable.is_empty()) {
            work::spend(8);
            NOTES
                .into_iter()
                .for_each(|notes| grants.add(Grant::Keys { keys: Keys::prefix(notes), write: true }));
        }
        access
    }

    /// What a client may do.
    pub(super) fn of(&self, client: &str) -> &Grants {
        self.grants.get(client).unwrap_or(&NO_GRANTS)
    }

    /// How much a client may have. `None` if nothing is limited.
    pub fn limits(&self, client: &str) -> Option<&Limits> {
        self.limits.get(client)
    }

    /// The clients that have a limit for what their keys take, the keys that each may write, and the limit. Bytes.
    pub(crate) fn limited_keys(&self) -> impl Iterator<Item = (&str, &KeyRanges, u64)> + Clone {
        let limited =
            self.limits.iter().filter_map(|(client, limits)| Some((client, limits.get(&Quota::Keys)?)));
        limited.map(|(client, limit)| (&client[..], &self.of(client).writable, *limit))
    }

    /// The same keys of one client.
    pub fn limited_keys_of(&self, client: &str) -> Option<&KeyRanges> {
        self.limits(client)?.contains_key(&Quota::Keys).then(|| &self.of(client).writable)
    }

    /// Whether a client has no rule, so that it may do nothing.
    pub fn is_stranger(&self, client: &str) -> bool {
        client != ADMINISTRATOR && self.of(client).is_empty()
    }

    /// Whether a gateway may ask for this client.
    pub(super) fn may_ask_for(&self, gateway: &str, client: &str) -> bool {
        let wanted = Grant::Impersonate(client.into());
        gateway == ADMINISTRATOR || self.of(gateway).cover(&wanted)
    }

    /// Whose limits count. Who may not ask for another client does not use up what that one may have.
    pub fn payer<'a>(&self, asker: &'a Asker) -> &'a str {
        match &asker.gateway {
            Some(gateway) if !self.may_ask_for(gateway, &asker.name) => gateway,
            _ => &asker.name,
        }
    }

    /// Whether a client may do everything.
    #[must_use]
    pub fn is_administrator(&self, client: &str) -> bool {
        client == ADMINISTRATOR || self.of(client).cover(&Grant::Everything)
    }
}
