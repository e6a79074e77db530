//! How long new certificates are valid.

use sequor_broker::setup::Validity;

/// Longest life of a certificate that expires. Days.
pub(super) const DAYS_MAX: i64 = 36_500;
/// Life of a client's certificate, if nobody asks for another one. Days.
pub(super) const CLIENT_DAYS: u32 = 365;

/// How long new certificates are valid, if somebody asks for so many days or for none.
pub(crate) fn validity(days: Option<u32>) -> Validity {
    Validity { brokers: days, clients: Some(days.unwrap_or(CLIENT_DAYS)) }
}
