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
