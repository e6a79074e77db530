//! The expiry times of a broker's certificates.

use sequor_protocol::{CertificateExpiry, CertificateKind};
pub use sequor_transport::certificate::{
    ca_expiry_unix_secs, chain_expiry_unix_secs, common_name, expiry_unix_secs,
};

use super::TlsMaterial;

/// Returns the expiry times of a broker's certificates.
pub(in crate::io) fn certificate_expiries(material: &TlsMaterial) -> Vec<CertificateExpiry> {
    let expiries = [
        (CertificateKind::Broker, chain_expiry_unix_secs(&material.chain)),
        (CertificateKind::PeerCa, ca_expiry_unix_secs(&material.ca_peers)),
        (CertificateKind::ClientCa, ca_expiry_unix_secs(&material.ca_clients)),
    ];
    expiries
        .into_iter()
        .filter_map(|(of, expires)| Some(CertificateExpiry { kind: of, expires: expires? }))
        .collect()
}
