//! The certificate authorities of a cluster: whom they certify, and under which names.
//!
//! A cluster has two authorities. The authority for **peers** signs the certificates of brokers. The
//! authority for **clients** signs the certificates of clients. So a client's certificate can never pass for
//! that of a broker, even if it leaks. A broker has only one certificate. It shows this one to its clients
//! and to its peers, whichever side opened the connection.
//!
//! | certificate | signed by | names | use |
//! |---|---|---|---|
//! | broker | peers | `broker-<id>.sequor`, `<cluster>.cluster.sequor` | server and client |
//! | client | clients | `client.<cluster>.cluster.sequor` | client |
//!
//! Certificates of brokers do not expire, unless somebody asks for it. A broker has no key of an authority, so it could
//! not renew its own. And an outage of all brokers on a forgotten date would do more harm than expiry could prevent.
//! Authorities never expire.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
#[cfg(test)]
use sequor_protocol::ADMINISTRATOR;
use sequor_protocol::{BrokerId, ClusterId};

use crate::io::tls::{Fingerprint, cluster_name, server_name};

/// The allowed uses of a broker's certificate.
const BROKER: [ExtendedKeyUsagePurpose; 2] =
    [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

/// Length of a day. Seconds.
const DAY_S: u64 = 86_400;

/// Whom an authority certifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Brokers.
    Peers,
    /// Clients.
    Clients,
}

impl Kind {
    /// The name of the authority in its file names and in its certificate.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Peers => "peers",
            Self::Clients => "clients",
        }
    }
}

/// Signs certificates of one kind, for one cluster.
#[derive(Debug)]
pub(crate) struct Authority {
    cluster: ClusterId,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// A certificate and its private key.
pub(crate) struct Certified {
    pub(crate) certificate: Certificate,
    pub(crate) key: KeyPair,
}

/// How long new certificates are valid. Days; `None`: for ever, which is the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Validity {
    /// Those of brokers.
    pub brokers: Option<u32>,
    /// Those of clients.
    pub clients: Option<u32>,
}

impl Authority {
    /// The authority that signs brokers.
    pub(crate) fn peers(cluster: ClusterId) -> Result<Self, rcgen::Error> {
        Self::new(cluster, Kind::Peers)
    }

    /// The authority that signs clients.
    pub(crate) fn clients(cluster: ClusterId) -> Result<Self, rcgen::Error> {
        Self::new(cluster, Kind::Clients)
    }

    /// A new authority of this kind.
    pub(crate) fn new(cluster: ClusterId, kind: Kind) -> Result<Self, rcgen::Error> {
        Self::with(cluster, kind, new_key()?)
    }

    /// Restores an authority from its private key. It signs as the original did.
    pub(crate) fn again(cluster: ClusterId, kind: Kind, key_pem: &str) -> Result<Self, rcgen::Error> {
        Self::with(cluster, kind, KeyPair::from_pem(key_pem)?)
    }

    fn with(cluster: ClusterId, kind: Kind, key: KeyPair) -> Result<Self, rcgen::Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = name(cluster, &format!("sequor {} authority", kind.name()));
        // This authority may sign only end certificates, not further authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { cluster, issuer: CertifiedIssuer::self_signed(params, key)? })
    }

    /// Certifies a broker of another cluster, as an authority would that two clusters share.
    #[cfg(test)]
    pub(crate) fn certify_broker_of(
        &self,
        cluster: ClusterId,
        id: BrokerId,
    ) -> Result<Certified, rcgen::Error> {
        self.certify(&self.leaf("sequor broker", &[server_name(id), cluster_name(cluster)], &BROKER)?)
    }

    /// Certifies a broker, with a change to its certificate that makes it invalid.
    #[cfg(test)]
    pub(crate) fn certify_spoilt_broker(
        &self,
        id: BrokerId,
        spoil: impl FnOnce(&mut CertificateParams),
    ) -> Result<Certified, rcgen::Error> {
        let names = [server_name(id), cluster_name(self.cluster)];
        let mut params = self.leaf("sequor broker", &names, &BROKER)?;
        spoil(&mut params);
        self.certify(&params)
    }

    /// The authority's own certificate.
    #[cfg(test)]
    pub(crate) fn certificate(&self) -> rustls::pki_types::CertificateDer<'static> {
        self.issuer.der().clone()
    }

    /// The authority's own certificate, as PEM.
    pub(crate) fn certificate_pem(&self) -> String {
        self.issuer.pem()
    }

    /// The authority's private key, as PEM. Whoever has this key can add brokers or clients.
    pub(crate) fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Certifies a broker, for so many days or for ever.
    pub(crate) fn certify_broker(&self, id: BrokerId, days: Option<u32>) -> Result<Certified, rcgen::Error> {
        let names = [server_name(id), cluster_name(self.cluster)];
        self.certify_for(self.leaf(&format!("sequor broker {id}"), &names, &BROKER)?, days)
    }

    /// Certifies the client with this name, for so many days or for ever.
    pub(crate) fn certify_client(&self, name: &str, days: Option<u32>) -> Result<Certified, rcgen::Error> {
        self.certify_for(self.client(name)?, days)
    }

    fn certify_for(
        &self,
        mut params: CertificateParams,
        days: Option<u32>,
    ) -> Result<Certified, rcgen::Error> {
        if let Some(days) = days {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            params.not_after =
                rcgen::date_time_ymd(1970, 1, 1) + now + Duration::from_secs(u64::from(days) * DAY_S);
        }
        self.certify(&params)
    }

    /// Certifies a client until the first day of the given year.
    #[cfg(test)]
    pub(crate) fn certify_client_until(&self, year: i32) -> Result<Certified, rcgen::Error> {
        let mut params = self.client(ADMINISTRATOR)?;
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        self.certify(&params)
    }

    fn client(&self, name: &str) -> Result<CertificateParams, rcgen::Error> {
        let names = [format!("client.{}.cluster.sequor", self.cluster)];
        self.leaf(name, &names, &[ExtendedKeyUsagePurpose::ClientAuth])
    }

    fn leaf(
        &self,
        common_name: &str,
        names: &[String],
        uses: &[ExtendedKeyUsagePurpose],
    ) -> Result<CertificateParams, rcgen::Error> {
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = name(self.cluster, common_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = uses.to_vec();
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }

    fn certify(&self, params: &CertificateParams) -> Result<Certified, rcgen::Error> {
        let key = new_key()?;
        Ok(Certified { certificate: params.signed_by(&key, &self.issuer)?, key })
    }
}

/// A new key on a curve that makes a handshake much faster than P-384, which rcgen would choose.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

impl Certified {
    /// The certificate, as PEM.
    pub(crate) fn certificate_pem(&self) -> String {
        self.certificate.pem()
    }

    /// The private key, as PEM. Other users must not be able to read it.
    pub(crate) fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// The fingerprint of the certificate.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.certificate.der())
    }
}

/// A subject that names the cluster, so that the authorities of two clusters never look alike.
fn name(cluster: ClusterId, common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, format!("sequor cluster {cluster}"));
    name.push(DnType::CommonName, common_name);
    name
}
