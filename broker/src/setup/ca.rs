//! The certificate authorities (CAs) of a cluster, and the names in the certificates that they issue.
//!
//! A cluster has two CAs. The **peer** CA signs the certificates of brokers, and the **client** CA those of clients. So
//! a client certificate can never be used as a broker's, even if it leaks. A broker has only one certificate, which it
//! presents to clients and peers, as a TLS server and as a TLS client.
//!
//! | certificate | signed by | names | use |
//! |---|---|---|---|
//! | broker | peer CA | `broker-<id>.sequor`, `<cluster>.cluster.sequor` | server and client |
//! | client | client CA | `client.<cluster>.cluster.sequor` | client |
//!
//! By default, broker certificates do not expire. A broker has no CA key, so it cannot renew its own certificate, and
//! an outage of all brokers after a missed renewal would do more harm than expiry could prevent. CAs never expire.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
#[cfg(test)]
use sequor_protocol::ADMINISTRATOR;
use sequor_protocol::{BrokerId, ClusterId};

use crate::io::tls::{CertFingerprint, cluster_dns_name, server_name};

/// The allowed uses of a broker's certificate.
const BROKER_KEY_USAGES: [ExtendedKeyUsagePurpose; 2] =
    [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

/// Length of a day, in seconds.
const DAY_S: u64 = 86_400;

/// Selects one of a cluster's two CAs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaKind {
    /// The CA that signs brokers.
    Peers,
    /// The CA that signs clients.
    Clients,
}

impl CaKind {
    /// Returns the name of the CA, as used in its file names and its certificate.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Peers => "peers",
            Self::Clients => "clients",
        }
    }
}

/// A CA that signs certificates of one kind, for one cluster.
#[derive(Debug)]
pub(crate) struct CertificateAuthority {
    cluster: ClusterId,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate and its private key.
pub(crate) struct IssuedCertificate {
    pub(crate) certificate: Certificate,
    pub(crate) key: KeyPair,
}

/// The lifetime of new certificates, in days. `None`, the default, means that they never expire.
#[derive(Clone, Copy, Debug, Default)]
pub struct CertificateValidity {
    /// The lifetime of broker certificates.
    pub broker_days: Option<u32>,
    /// The lifetime of client certificates.
    pub client_days: Option<u32>,
}

impl CertificateAuthority {
    /// Generates the CA that signs brokers.
    pub(crate) fn generate_peer_ca(cluster: ClusterId) -> Result<Self, rcgen::Error> {
        Self::new(cluster, CaKind::Peers)
    }

    /// Generates the CA that signs clients.
    pub(crate) fn generate_client_ca(cluster: ClusterId) -> Result<Self, rcgen::Error> {
        Self::new(cluster, CaKind::Clients)
    }

    /// Generates a new CA of this kind.
    pub(crate) fn new(cluster: ClusterId, kind: CaKind) -> Result<Self, rcgen::Error> {
        Self::with_key(cluster, kind, new_key()?)
    }

    /// Restores a CA from its private key. Its signatures are valid under the original CA certificate.
    pub(crate) fn from_key_pem(
        cluster: ClusterId,
        kind: CaKind,
        key_pem: &str,
    ) -> Result<Self, rcgen::Error> {
        Self::with_key(cluster, kind, KeyPair::from_pem(key_pem)?)
    }

    fn with_key(cluster: ClusterId, kind: CaKind, key: KeyPair) -> Result<Self, rcgen::Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject_name(cluster, &format!("sequor {} authority", kind.name()));
        // This CA may sign only leaf certificates, not intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { cluster, issuer: CertifiedIssuer::self_signed(params, key)? })
    }

    /// Issues a certificate for a broker of another cluster, as a CA shared by two clusters would.
    #[cfg(test)]
    pub(crate) fn issue_foreign_broker_cert(
        &self,
        cluster: ClusterId,
        id: BrokerId,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        self.issue_cert(&self.leaf_cert_params(
            "sequor broker",
            &[server_name(id), cluster_dns_name(cluster)],
            &BROKER_KEY_USAGES,
        )?)
    }

    /// Issues a broker certificate after `tamper` has changed its parameters to make it invalid.
    #[cfg(test)]
    pub(crate) fn issue_invalid_broker_cert(
        &self,
        id: BrokerId,
        tamper: impl FnOnce(&mut CertificateParams),
    ) -> Result<IssuedCertificate, rcgen::Error> {
        let names = [server_name(id), cluster_dns_name(self.cluster)];
        let mut params = self.leaf_cert_params("sequor broker", &names, &BROKER_KEY_USAGES)?;
        tamper(&mut params);
        self.issue_cert(&params)
    }

    /// Returns the CA certificate.
    #[cfg(test)]
    pub(crate) fn certificate(&self) -> rustls::pki_types::CertificateDer<'static> {
        self.issuer.der().clone()
    }

    /// Returns the CA certificate as PEM.
    pub(crate) fn certificate_pem(&self) -> String {
        self.issuer.pem()
    }

    /// Returns the CA's private key as PEM. This key suffices to add brokers or clients.
    pub(crate) fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a broker certificate that is valid for `days` days, or indefinitely.
    pub(crate) fn issue_broker_cert(
        &self,
        id: BrokerId,
        days: Option<u32>,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        let names = [server_name(id), cluster_dns_name(self.cluster)];
        self.issue_cert_with_lifetime(
            self.leaf_cert_params(&format!("sequor broker {id}"), &names, &BROKER_KEY_USAGES)?,
            days,
        )
    }

    /// Issues a certificate for the named client that is valid for `days` days, or indefinitely.
    pub(crate) fn issue_client_cert(
        &self,
        name: &str,
        days: Option<u32>,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        self.issue_cert_with_lifetime(self.client_cert_params(name)?, days)
    }

    fn issue_cert_with_lifetime(
        &self,
        mut params: CertificateParams,
        days: Option<u32>,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        if let Some(days) = days {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            params.not_after =
                rcgen::date_time_ymd(1970, 1, 1) + now + Duration::from_secs(u64::from(days) * DAY_S);
        }
        self.issue_cert(&params)
    }

    /// Issues a client certificate that expires on the first day of the given year.
    #[cfg(test)]
    pub(crate) fn issue_client_cert_until(&self, year: i32) -> Result<IssuedCertificate, rcgen::Error> {
        let mut params = self.client_cert_params(ADMINISTRATOR)?;
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        self.issue_cert(&params)
    }

    fn client_cert_params(&self, name: &str) -> Result<CertificateParams, rcgen::Error> {
        let names = [format!("client.{}.cluster.sequor", self.cluster)];
        self.leaf_cert_params(name, &names, &[ExtendedKeyUsagePurpose::ClientAuth])
    }

    fn leaf_cert_params(
        &self,
        common_name: &str,
        names: &[String],
        uses: &[ExtendedKeyUsagePurpose],
    ) -> Result<CertificateParams, rcgen::Error> {
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = subject_name(self.cluster, common_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = uses.to_vec();
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }

    fn issue_cert(&self, params: &CertificateParams) -> Result<IssuedCertificate, rcgen::Error> {
        let key = new_key()?;
        Ok(IssuedCertificate { certificate: params.signed_by(&key, &self.issuer)?, key })
    }
}

/// Generates a P-256 key. Handshakes are much faster with it than with P-384, rcgen's default.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

impl IssuedCertificate {
    /// Returns the certificate as PEM.
    pub(crate) fn certificate_pem(&self) -> String {
        self.certificate.pem()
    }

    /// Returns the private key as PEM. Other users must not be able to read it.
    pub(crate) fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Returns the fingerprint of the certificate.
    pub(crate) fn fingerprint(&self) -> CertFingerprint {
        CertFingerprint::from_certificate(self.certificate.der())
    }
}

/// Returns a subject name that includes the cluster ID, so that the CAs of two clusters never have the same name.
fn subject_name(cluster: ClusterId, common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, format!("sequor cluster {cluster}"));
    name.push(DnType::CommonName, common_name);
    name
}
