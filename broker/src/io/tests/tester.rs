//! A tester who speaks the bare protocol to a cluster, correctly or with bad intent.

use std::{fs, path::PathBuf, sync::Arc};

use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, VarInt, crypto::rustls::QuicClientConfig};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject},
};
use sequor_client::{
    network::transport::{self, Profile},
    protocol::{ALPN_CLIENT, ALPN_PEER, BrokerId, ClusterId, Incarnation, Lineage},
};
use sequor_state::cluster::genesis::Genesis;
use sequor_wal::{Checkpoint, Identity, disk::mmap::MmapDisk};

use super::raw_client::{RawClient, closed_with};
use crate::{
    core::{PEER_VERSIONS, PeerHello},
    io::{peer_stream::framed, tls::server_name},
    setup::{ClusterDir, authority::Authority, data},
    testing::Cluster,
};

/// See the file's header.
pub(super) struct Tester {
    cluster: ClusterDir,
    endpoint: Endpoint,
}

/// The certificate and key that a caller shows.
struct Shown {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

impl Tester {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let socket = transport::socket("127.0.0.1:0").unwrap();
        let runtime = Arc::new(quinn::TokioRuntime);
        let endpoint =
            Endpoint::new(transport::endpoint_config(transport::MTU), None, socket, runtime).unwrap();
        Self { cluster: cluster.dir().clone(), endpoint }
    }

    /// Replaces the data directory of a stopped broker with a new one, as for a broker that was never
    /// started. Returns the lineage of the cluster.
    pub(super) fn wipe(&self, id: BrokerId) -> Lineage {
        let data = self.path(&format!("broker-{id}"));
        let (identity, genesis) = {
            let disk = MmapDisk::open(&data).unwrap();
            let sections = Checkpoint::load_latest(&disk).unwrap().unwrap().sections;
            let sections = sections.iter().map(|section| (section.id, section.content()));
            (Identity::load(&disk).unwrap(), Genesis::decode(sections).unwrap())
        };
        fs::remove_dir_all(&data).unwrap();
        data::create(&data, &Identity { incarnation: None, ..identity.clone() }, &genesis).unwrap();
        Lineage(identity.lineage)
    }

    pub(super) async fn client(&self, id: BrokerId) -> RawClient {
        let connection = self.connect(id).await;
        RawClient::greet(connection, self.cluster.cluster()).await.expect("a client of this cluster")
    }

    pub(super) async fn connect(&self, id: BrokerId) -> Connection {
        self.connect_as_client(id, ALPN_CLIENT).await.unwrap()
    }

    pub(super) async fn connect_as_client(
        &self,
        id: BrokerId,
        alpn: &[u8],
    ) -> Result<Connection, ConnectionError> {
        self.try_connect(id, alpn, self.shown("client")).await
    }

    pub(super) async fn connect_as_stranger(&self, id: BrokerId) -> Result<Connection, ConnectionError> {
        let stranger = Authority::clients(ClusterId([9; 16])).unwrap().certify_client("admin", None).unwrap();
        let shown = Shown {
            certificate: stranger.certificate.der().clone(),
            key: PrivatePkcs8KeyDer::from(stranger.key.serialize_der()).into(),
        };
        self.try_connect(id, ALPN_CLIENT, shown).await
    }

    /// Sends `to` the hello of broker `from`, as if the data directory of `from` were new. Returns the close
    /// code.
    pub(super) async fn greet_as_peer(&self, from: BrokerId, lineage: Lineage, to: BrokerId) -> VarInt {
        let shown = self.shown(&format!("broker-{from}"));
        let connection = self.try_connect(to, ALPN_PEER, shown).await.unwrap();
        let hello = PeerHello {
            versions: PEER_VERSIONS,
            cluster: self.cluster.cluster(),
            lineage,
            broker: from,
            incarnation: Incarnation([0xff; 16]),
            life: 0,
            level: 1,
            first_index: 1,
            last: (0, 0, 0),
        };
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        send.write_all_chunks(&mut framed(vec![hello.encode()])).await.unwrap();
        closed_with(&connection).await
    }

    async fn try_connect(
        &self,
        id: BrokerId,
        alpn: &[u8],
        shown: Shown,
    ) -> Result<Connection, ConnectionError> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca-peers.pem")).unwrap()).unwrap();
        let mut tls = rustls::ClientConfig::builder_with_provider(sequor_client::network::crypto::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![shown.certificate], shown.key)
            .unwrap();
        tls.alpn_protocols = vec![alpn.to_vec()];
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        let (_, address) = self.cluster.brokers().iter().find(|(found, _)| *found == id).unwrap();
        let address = address.ip().unwrap();
        config.transport_config(transport::config(Profile::Client, transport::MTU, address));
        self.endpoint.connect_with(config, address, &server_name(id)).unwrap().await
    }

    fn shown(&self, name: &str) -> Shown {
        Shown {
            certificate: CertificateDer::from_pem_file(self.path(&format!("{name}.pem"))).unwrap(),
            key: PrivateKeyDer::from_pem_file(self.path(&format!("{name}.key"))).unwrap(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.path().join(name)
    }
}
