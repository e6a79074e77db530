//! Who asks, and what the rules of each client allow. `access.rs` compares that with what a request touches.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_client::protocol::{ADMINISTRATOR, Grant, Keys, Quota, RULES, Rule};

use crate::keys::key_ranges::KeyRanges;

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
    grants: BTreeMap<String, Vec<Grant>>,
    limits: BTreeMap<String, Limits>,
    /// All keys that a client may write, for those with a limit for what they take.
    limited_keys: BTreeMap<String, KeyRanges>,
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
                    access.grants.entry(client.to_owned()).or_default().extend(rule.grants());
                }
                None => {}
            }
        }
        for grants in access.grants.values_mut() {
            if grants.iter().any(|grant| matches!(grant, Grant::Keys { write: true, .. })) {
                grants.extend(NOTES.map(|notes| Grant::Keys { keys: Keys::prefix(notes), write: true }));
            }
        }
        for (client, _) in access.limits.iter().filter(|(_, limits)| limits.contains_key(&Quota::Keys)) {
            let mut ranges = KeyRanges::default();
            for grant in access.grants.get(client).into_iter().flatten() {
                match grant {
                    Grant::Everything => ranges.add_keys(&Keys::all()),
                    Grant::Keys { keys, write: true } => ranges.add_keys(keys),
                    _ => {}
                }
            }
            access.limited_keys.insert(client.clone(), ranges);
        }
        access
    }

    /// What a client may do.
    pub(super) fn of(&self, client: &str) -> &[Grant] {
        self.grants.get(client).map_or(&[], |grants| grants)
    }

    /// How much a client may have. `None` if nothing is limited.
    pub fn limits(&self, client: &str) -> Option<&Limits> {
        self.limits.get(client)
    }

    /// The clients that have a limit for what their keys take, the keys that each may write, and the limit. Bytes.
    pub(crate) fn limited_keys(&self) -> impl Iterator<Item = (&str, &KeyRanges, u64)> + Clone {
        self.limited_keys.iter().map(|(client, keys)| (&client[..], keys, self.limits[client][&Quota::Keys]))
    }

    /// The same keys of one client.
    pub fn limited_keys_of(&self, client: &str) -> Option<&KeyRanges> {
        self.limited_keys.get(client)
    }

    /// Whether a client has no rule, so that it may do nothing.
    pub fn is_stranger(&self, client: &str) -> bool {
        client != ADMINISTRATOR && self.of(client).is_empty()
    }

    /// Whether a gateway may ask for this client.
    pub(super) fn may_ask_for(&self, gateway: &str, client: &str) -> bool {
        let wanted = Grant::Impersonate(client.into());
        gateway == ADMINISTRATOR || self.of(gateway).iter().any(|grant| grant.covers(&wanted))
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
        client == ADMINISTRATOR || self.of(client).contains(&Grant::Everything)
    }
}
