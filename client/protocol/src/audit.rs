//! The keys of the audit. It lists which client changed rules, members or schedules, or removed something for ever.
//!
//! ```text
//!   \0audit\0REVISION\0NUMBER -> Audited        both numbers with 16 and 2 hexadecimal digits
//! ```
//!
//! The leader writes these keys into the entry of the change itself. No client can write them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Revision;

/// The beginning of the keys that hold the audit.
pub const AUDIT: &[u8] = b"\0audit\0";
/// Changes that the brokers keep: the newest ones. Count.
pub const AUDITED_MAX: usize = 10_000;

/// A change that somebody has made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audited {
    /// The time on which the brokers agreed. Milliseconds since 1970.
    pub at_ms: i64,
    /// Whose rules allowed it: mostly the name in the certificate of who did it.
    pub client: String,
    /// What was done, such as `rule given`.
    pub change: String,
    /// To what: a name, never a value.
    pub of: String,
    /// The gateway that asked for the client, by the name in its certificate.
    pub gateway: Option<String>,
}

impl Audited {
    /// Reads the value of such a key. The first ones end before the gateway.
    #[must_use]
    pub fn read(value: &[u8]) -> Option<Self> {
        const NO_GATEWAY: u8 = 0;
        postcard::from_bytes(&[value, &[NO_GATEWAY]].concat()).ok()
    }

    /// The key for one of the changes that this revision notes.
    #[must_use]
    pub fn key(revision: Revision, number: u8) -> Bytes {
        [AUDIT, format!("{:016x}\0{number:02x}", revision.0).as_bytes()].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_without_a_gateway_is_read_too() {
        let (client, change, of) =
            ("ops".to_owned(), "rule given".to_owned(), "billing: read log".to_owned());
        let first = postcard::to_stdvec(&(7_i64, &client, &change, &of)).unwrap();
        let mut audited = Audited { at_ms: 7, client, change, of, gateway: None };
        assert_eq!(Audited::read(&first), Some(audited.clone()));
        for gateway in [None, Some("edge".to_owned())] {
            audited.gateway = gateway;
            assert_eq!(Audited::read(&postcard::to_stdvec(&audited).unwrap()), Some(audited.clone()));
        }
    }
}
