//! Certificates that do not permit the role in which their owner connects.

use sequor_broker::setup::ClusterDir;
use sequor_client::protocol::{ALPN_CLIENT, ALPN_PEER};

use super::{WRONG_ROLE, health_probe::Canary, start};
use crate::{
    harness::run_with_timeout,
    raw_client::{ClientCert, CloseReason, connect, wait_for_close},
};

/// TLS alert codes, from RFC 8446.
const UNKNOWN_CA: u8 = 48;
const DECRYPT_ERROR: u8 = 51;
const CERTIFICATE_REQUIRED: u8 = 116;
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// How a connection is rejected: by TLS with one of these alerts, or by the broker with a reason that starts with this
/// text.
enum ExpectedRejection {
    Alert(&'static [u8]),
    Reason(&'static str),
}

#[test]
fn invalid_certificates_are_rejected() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let leader = cluster.leader().await.unwrap();
        let mut canary = Canary::new(&cluster).await;
        let temp_dir = tempfile::tempdir().unwrap();
        let other = temp_dir.path().join("other");
        ClusterDir::create(&other, &[cluster.dir().brokers()[0].1.clone()]).unwrap();
        let own = cluster.dir().path();

        // The two CAs have the same names in every cluster, except for the cluster id.
        let foreign: &[u8] = &[UNKNOWN_CA, DECRYPT_ERROR];
        let cases: [(&str, &[u8], ClientCert<'_>, ExpectedRejection); 8] = [
            (
                "a client's certificate for a peer",
                ALPN_PEER,
                Some((own, "client")),
                ExpectedRejection::Reason(
                    "the certificate is not a broker certificate signed by the CA in `tls.ca_peers`: sha256:",
                ),
            ),
            (
                "a broker's certificate for a client",
                ALPN_CLIENT,
                Some((own, "broker-1")),
                ExpectedRejection::Reason(
                    "the certificate is not a client certificate signed by the CA in `tls.ca_clients`: sha256:",
                ),
            ),
            (
                "no certificate, as a client",
                ALPN_CLIENT,
                None,
                ExpectedRejection::Alert(&[CERTIFICATE_REQUIRED]),
            ),
            ("no certificate, as a peer", ALPN_PEER, None, ExpectedRejection::Alert(&[CERTIFICATE_REQUIRED])),
            (
                "a client of another cluster",
                ALPN_CLIENT,
                Some((&other, "client")),
                ExpectedRejection::Alert(foreign),
            ),
            (
                "a broker of another cluster",
                ALPN_PEER,
                Some((&other, "broker-1")),
                ExpectedRejection::Alert(foreign),
            ),
            (
                "an unsupported protocol",
                b"http/1.1",
                Some((own, "client")),
                ExpectedRejection::Alert(&[NO_APPLICATION_PROTOCOL]),
            ),
            (
                "the next version of the client's protocol",
                b"sequor-client/2",
                Some((own, "client")),
                ExpectedRejection::Alert(&[NO_APPLICATION_PROTOCOL]),
            ),
        ];

        for (case, alpn, client_cert, rejected) in cases {
            let close_reason = match connect(&cluster, leader, alpn, client_cert).await {
                Ok(connection) => wait_for_close(&connection).await,
                Err(close_reason) => close_reason,
            };
            match (&close_reason, rejected) {
                (CloseReason::Alert(alert), ExpectedRejection::Alert(expected)) => {
                    assert!(expected.contains(alert), "{case}: {close_reason:?}");
                }
                (CloseReason::Closed(WRONG_ROLE, reason), ExpectedRejection::Reason(expected)) => {
                    assert!(reason.starts_with(expected), "{case}: {close_reason:?}");
                }
                _ => panic!("{case}: {close_reason:?}"),
            }
            canary.assert_served_after(case).await;
        }

        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}
