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
pub fn expiry_unix_secs(certificate: &CertificateDer<'_>) -> Option<u64> {
    let validity: Validity = encoded_field_at(certificate, VALIDITY_FIELD)?.decode_as().ok()?;
    Some(validity.not_after.to_unix_duration().as_secs())
}

/// Returns the last second in which all certificates of a chain are valid, as Unix time, or `None` if none of them can
/// be parsed.
#[must_use]
pub fn chain_expiry_unix_secs(chain: &[CertificateDer<'_>]) -> Option<u64> {
    chain.iter().filter_map(expiry_unix_secs).min()
}

/// Returns the last second in which any of these CAs is valid, as Unix time, or `None` if none of them can be parsed.
/// During a rotation, a CA file has the old CA next to its successor.
#[must_use]
pub fn ca_expiry_unix_secs(authorities: &[CertificateDer<'_>]) -> Option<u64> {
    authorities.iter().filter_map(expiry_unix_secs).max()
}

/// Returns the common name of the subject, or `None` unless it has exactly one, encoded as UTF-8 or a subset of it.
#[must_use]
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject: Name = encoded_field_at(certificate, SUBJECT_FIELD)?.decode_as().ok()?;
    let mut names = subject.iter().filter(|attribute| attribute.oid == COMMON_NAME);
    let name = names.next().filter(|_| names.next().is_none())?;
    String::from_utf8(name.value.value().to_vec()).ok()
}

/// Returns one mandatory field of a certificate, still encoded.
///
/// `x509-cert` cannot decode the whole of every certificate that rustls accepts. It rejects long serial numbers, and
/// some valid OIDs of extensions (`findings/x509-cert-rejects-valid-extensions.sh`).
fn encoded_field_at(certificate: &[u8], position: usize) -> Option<AnyRef<'_>> {
    let to_be_signed = *Vec::<AnyRef<'_>>::from_der(certificate).ok()?.first()?;
    let fields: Vec<AnyRef<'_>> = to_be_signed.decode_as().ok()?;
    fields.into_iter().filter(|field| !field.tag().is_context_specific()).nth(position)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn expiry_is_parsed_from_utc_time_and_generalized_time() {
        // Certificates encode the year with two digits until 2049, and with four from 2050.
        for (year, seconds) in [(2027, 1_798_761_600), (2060, 2_840_140_800)] {
            let mut params = CertificateParams::new(["broker-1.sequor".to_owned()]).unwrap();
            params.not_after = date_time_ymd(year, 1, 1);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(expiry_unix_secs(certificate.der()), Some(seconds), "{year}");
        }
    }

    #[test]
    fn common_name_is_returned_only_if_there_is_exactly_one() {
        for (names, expected) in [(&["billing"][..], Some("billing")), (&[], None), (&["a", "admin"], None)] {
            let mut params = CertificateParams::new(["client.sequor".to_owned()]).unwrap();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::OrganizationName, "somebody");
            // A second name of the same kind would replace the first one.
            let kinds = [DnType::CommonName, DnType::CustomDnType(vec![2, 5, 4, 3])];
            for (kind, name) in kinds.into_iter().zip(names) {
                params.distinguished_name.push(kind, *name);
            }
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(common_name(certificate.der()).as_deref(), expected, "{names:?}");
        }
    }

    #[test]
    fn serial_number_longer_than_rfc_5280_allows_is_accepted() {
        let mut params = CertificateParams::new(["client.sequor".to_owned()]).unwrap();
        params.serial_number = Some(vec![0x7f; 32].into());
        params.distinguished_name.push(DnType::CommonName, "billing");
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(common_name(certificate.der()).as_deref(), Some("billing"));
    }

    #[test]
    fn extensions_with_large_oid_arcs_are_ignored() {
        for oid in [&[2, 999, 1][..], &[2, 25, u64::MAX]] {
            let mut params = CertificateParams::new(["client.sequor".to_owned()]).unwrap();
            params.not_after = date_time_ymd(2027, 1, 1);
            params.distinguished_name.push(DnType::CommonName, "billing");
            params.custom_extensions.push(CustomExtension::from_oid_content(oid, b"\x05\x00".to_vec()));
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(common_name(certificate.der()).as_deref(), Some("billing"), "{oid:?}");
            assert_eq!(expiry_unix_secs(certificate.der()), Some(1_798_761_600), "{oid:?}");
        }
    }

    #[test]
    fn invalid_certificate_has_no_expiry() {
        for bytes in [&b""[..], b"\x30\x03\x02\x01\x01", b"\x30\x84\xff\xff\xff\xff", &[0x30; 64]] {
            assert_eq!(expiry_unix_secs(&CertificateDer::from(bytes)), None);
        }
    }
}
