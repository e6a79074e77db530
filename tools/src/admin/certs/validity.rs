//! The validity period of new certificates.

use sequor_broker::setup::CertificateValidity;

/// Maximum validity in days of a certificate that expires.
pub(super) const DAYS_MAX: i64 = 36_500;
/// Default validity of a client certificate in days.
pub(super) const DEFAULT_CLIENT_DAYS: u32 = 365;

/// Returns the validity of new certificates for the value of `--days`.
pub(crate) fn validity_from_days(days: Option<u32>) -> CertificateValidity {
    CertificateValidity { broker_days: days, client_days: Some(days.unwrap_or(DEFAULT_CLIENT_DAYS)) }
}
