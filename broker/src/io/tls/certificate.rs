//! The expiry times of a broker's certificates.

use rustls::pki_types::CertificateDer;
use sequor_protocol::{CertificateExpiry, CertificateKind};
pub use sequor_transport::certificate::{common_name, expiry_time};

use super::TlsMaterial;

/// Returns the expiry times of a broker's certificates. For its own chain, the earliest expiry counts. A CA file can
/// hold an old CA next to its successor, so the latest expiry counts there.
pub(in crate::io) fn expiries(material: &TlsMaterial) -> Vec<CertificateExpiry> {
    let all = |of: &[CertificateDer<'_>]| of.iter().filter_map(expiry_time).collect::<Vec<_>>();
    let expiries = [
        (CertificateKind::Broker, all(&material.chain).into_iter().min()),
        (CertificateKind::PeerCa, all(&material.ca_peers).into_iter().max()),
        (CertificateKind::ClientCa, all(&material.ca_clients).into_iter().max()),
    ];
    expiries
        .into_iter()
        .filter_map(|(of, expires)| Some(CertificateExpiry { kind: of, expires: expires? }))
        .collect()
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
            assert_eq!(expiry_time(certificate.der()), Some(seconds), "{year}");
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
            assert_eq!(expiry_time(certificate.der()), Some(1_798_761_600), "{oid:?}");
        }
    }

    #[test]
    fn invalid_certificate_has_no_expiry() {
        for bytes in [&b""[..], b"\x30\x03\x02\x01\x01", b"\x30\x84\xff\xff\xff\xff", &[0x30; 64]] {
            assert_eq!(expiry_time(&CertificateDer::from(bytes)), None);
        }
    }
}
