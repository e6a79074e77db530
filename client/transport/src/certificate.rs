//! Reads the expiry and the common name of an X.509 certificate (RFC 5280). rustls verifies both, but exposes neither.

use rustls::pki_types::CertificateDer;
use x509_cert::{
    der::{AnyRef, Decode as _, Tagged as _, oid::db::rfc4519::COMMON_NAME},
    name::Name,
    time::Validity,
};

/// The positions of `validity` and `subject` among the mandatory fields of a `TBSCertificate` (RFC 5280, section 4.1).
const VALIDITY_FIELD: usize = 3;
const SUBJECT_FIELD: usize = 4;

/// Returns the last second in which a certificate is valid, as Unix time, or `None` if it cannot be parsed.
#[must_use]
pub fn expiry_time(certificate: &CertificateDer<'_>) -> Option<u64> {
    let validity: Validity = field(certificate, VALIDITY_FIELD)?.decode_as().ok()?;
    Some(validity.not_after.to_unix_duration().as_secs())
}

/// Returns the common name of the subject, or `None` unless it has exactly one, encoded as UTF-8 or a subset of it.
#[must_use]
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject: Name = field(certificate, SUBJECT_FIELD)?.decode_as().ok()?;
    let attributes = subject.0.iter().flat_map(|part| part.0.iter());
    let mut names = attributes.filter(|attribute| attribute.oid == COMMON_NAME);
    let name = names.next().filter(|_| names.next().is_none())?;
    String::from_utf8(name.value.value().to_vec()).ok()
}

/// Returns one mandatory field of a certificate, still encoded.
///
/// `x509-cert` cannot decode the whole of every certificate that rustls accepts. It rejects long serial numbers, and
/// some valid OIDs of extensions (`findings/x509-cert-rejects-valid-extensions.sh`).
fn field(certificate: &[u8], position: usize) -> Option<AnyRef<'_>> {
    let to_be_signed = *Vec::<AnyRef<'_>>::from_der(certificate).ok()?.first()?;
    let fields: Vec<AnyRef<'_>> = to_be_signed.decode_as().ok()?;
    fields.into_iter().filter(|field| !field.tag().is_context_specific()).nth(position)
}
