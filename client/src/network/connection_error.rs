//! Connection errors, and whether a retry can help.
//!
//! QUIC and TLS report which protocol rule was violated, but not what that means for the user. This module translates
//! their errors, and adds the address, file and cluster:
//!
//! | rejected by | cause | meaning | retry helps |
//! |---|---|---|---|
//! | this client | unknown broker CA | the address belongs to another cluster | no |
//! | this client | wrong server name | the address belongs to another broker, which can relay | yes |
//! | this client | the broker's data directory is unlocked | another copy of a `dev` cluster is running | no |
//! | either side | a certificate is not valid yet | a clock is wrong, and may be corrected soon | yes |
//! | either side | no common protocol | the peer is not a broker, or has a newer version | no |
//! | the broker | the client's certificate | it has expired, or has another problem ([`CertificateProblem`]) | no |
//! | the broker | the hello | the client expects another cluster or protocol version | no |
//! | the broker | the connection limit | too many clients are connected | yes |
//! | a relay | the request | it cannot reach the broker, or is at its limit | yes |
//! | the OS | the port is closed | nothing listens there | for a while, during a restart |
//! | no response | a timeout | the host is down, or a firewall or the network drops packets | yes |

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use quinn::{ConnectionClose, ConnectionError, ReadError, TransportErrorCode, WriteError};
use quinn_proto::TransportError;
use rustls::AlertDescription;
use sequor_transport::{address::ParseAddressError, cert_error::CertificateProblem, close_codes::CloseCode};
use thiserror::Error;

use crate::protocol::{BrokerId, ClusterId, Rejection, frame::FrameError, relay::RelayRejection};

/// TLS alert codes from RFC 8446.
mod alert {
    pub(super) const BAD_CERTIFICATE: u64 = 42;
    pub(super) const UNKNOWN_CA: u64 = 48;
    pub(super) const DECRYPT_ERROR: u64 = 51;
    pub(super) const NO_APPLICATION_PROTOCOL: u64 = 120;
    /// All alerts that concern certificates.
    pub(super) const CERTIFICATES: [u64; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];
}
/// The offset that QUIC adds to a TLS alert code.
const CRYPTO_ERROR: u64 = 0x100;

/// The reason why a connection to a broker failed or ended.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BrokerConnectionError {
    /// The broker's address is invalid.
    #[error(transparent)]
    Address(#[from] ParseAddressError),
    /// The broker's host name cannot be resolved.
    #[error("cannot resolve {address}")]
    Resolve {
        /// The host name and port that could not be resolved.
        address: String,
        /// The error from the resolver.
        source: io::Error,
    },
    /// The broker's host or the network reports that the address is unreachable.
    #[error("nothing listens at {address}")]
    Unreachable {
        /// The unreachable socket address.
        address: SocketAddr,
        /// The error from the operating system.
        source: io::Error,
    },
    /// The connection attempt timed out without any response.
    #[error("no response from {address}")]
    NoResponse {
        /// The address that did not respond.
        address: String,
    },
    /// UDP does not reach a broker at the address, and TCP fails in another way.
    #[error("{udp} over UDP, and TCP failed too: {source}")]
    TcpFallback {
        /// The error of the attempt over UDP: [`Self::Unreachable`] or [`Self::NoResponse`].
        udp: Box<Self>,
        /// The error of the attempt over TCP.
        source: io::Error,
    },
    /// The broker is not reachable directly, and the broker at its address does not relay to it.
    #[error("broker {relay} at {address} cannot relay to broker {broker}: {source}")]
    RelayRejected {
        /// The address of the relay.
        address: String,
        /// The broker that responded at the address.
        relay: BrokerId,
        /// The broker that the client asked for.
        broker: BrokerId,
        /// The reason that the relay gave.
        source: RelayRejection,
    },
    /// A relay has opened a tunnel, but the broker does not respond through it.
    #[error(
        "the relay at {address} gets no response from broker {broker}: allow UDP from any port of each broker, also to \
         itself"
    )]
    NoResponseToRelay {
        /// The address of the relay.
        address: String,
        /// The broker that the client asked for.
        broker: BrokerId,
    },
    /// The tunnel of a relayed connection failed, for example because the relay or the broker has stopped.
    #[error("the tunnel through {address} failed: {source}")]
    Tunnel {
        /// The address of the relay.
        address: String,
        /// The error of the connection to the relay.
        source: io::Error,
    },
    /// The broker has become reachable without a relay, so this relayed connection is replaced.
    #[error("closing the relayed connection and reconnecting directly")]
    DirectPathFound,
    /// The path of this connection delivers nothing, but another path reaches the broker.
    #[error("the path to the broker has failed, so the client reconnects on another one")]
    PathFailed,
    /// The server at the address uses another protocol.
    #[error(
        "the server at {address} does not support this version of sequor's protocol: is it a broker, and as new \
         as this client?"
    )]
    WrongProtocol {
        /// The address of the server.
        address: String,
        /// The QUIC error.
        source: ConnectionError,
    },
    /// The broker at the address belongs to another cluster.
    #[error(
        "the broker at {address} belongs to another cluster: its certificate is not signed by the CA of cluster \
         {cluster}. If that cluster was restored, use its new context.toml and the files beside it; if its CA was \
         rotated, use the new ca-peers.pem. A proxy at that address must not terminate TLS"
    )]
    WrongCluster {
        /// The address of the broker.
        address: String,
        /// The cluster that the client expected at this address.
        cluster: ClusterId,
        /// The certificate error.
        source: ConnectionError,
    },
    /// The directory of this `sequor dev` cluster was copied, and the broker runs from the other copy.
    #[error(
        "the cluster at {address} runs from another copy of {0}: was the project directory copied? To use the \
         data of this copy, run `sequor dev --stop` in the other directory, then `sequor dev` in this one. To run \
         both at once, create an empty cluster on free ports here: delete {0}, which loses the data of this copy, \
         and run `sequor dev --listen 127.0.0.1:7500`",
        .dir.display()
    )]
    OtherCopy {
        /// The address of the broker.
        address: String,
        /// The directory of the context file.
        dir: PathBuf,
    },
    /// Another broker of the cluster responded at the address, and no relay responded.
    #[error("the broker at {address} is not broker {broker}, and no broker relays to it")]
    WrongBroker {
        /// The address that the client connected to.
        address: String,
        /// The broker that the client expected at this address.
        broker: BrokerId,
        /// The certificate error.
        source: ConnectionError,
    },
    /// The broker's certificate is invalid.
    #[error("the certificate of broker {broker} at {address} is invalid{}", problem_suffix(*.problem))]
    BrokerCertificate {
        /// The address of the broker.
        address: String,
        /// The broker whose certificate is invalid.
        broker: BrokerId,
        /// The problem with the certificate, if known.
        problem: Option<CertificateProblem>,
        /// The TLS error.
        source: ConnectionError,
    },
    /// The broker rejected the client's certificate.
    #[error(
        "the broker at {address} rejected the certificate in {}{}",
        .certificate.display(), problem_suffix(*.problem)
    )]
    ClientCertificate {
        /// The address of the broker.
        address: String,
        /// The client's certificate file.
        certificate: PathBuf,
        /// The problem with the certificate, if known.
        problem: Option<CertificateProblem>,
        /// The error from the broker.
        source: ConnectionError,
    },
    /// The client's certificate files have changed and the broker accepts them, so this connection is replaced.
    #[error("closing the connection and reconnecting with the client's new certificates")]
    CredentialsRotated,
    /// The client's CA file has changed, and no longer has the CA that signed the broker's certificate.
    #[error("the certificate of broker {broker} is no longer trusted")]
    Distrusted {
        /// The broker that is no longer trusted.
        broker: BrokerId,
    },
    /// The broker rejected the client, which expects another cluster or protocol version.
    #[error("the broker at {address} rejected this client")]
    Rejected {
        /// The address of the broker.
        address: String,
        /// The error from the broker.
        source: ConnectionError,
    },
    /// The broker has reached its connection limit.
    #[error(
        "too many clients are connected to the broker at {address}; its `connections_max` sets the limit"
    )]
    Busy {
        /// The address of the broker.
        address: String,
    },
    /// No UDP socket could be opened for this address family.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    /// The connection attempt could not be started.
    #[error("cannot connect to {address}")]
    Connect {
        /// The address of the broker.
        address: SocketAddr,
        /// The error from quinn.
        source: quinn::ConnectError,
    },
    /// The QUIC connection failed or was closed.
    #[error("the connection failed: {0}")]
    Connection(#[from] ConnectionError),
    /// Writing to a stream failed, because the broker stopped reading it.
    #[error("the broker stopped reading from the stream")]
    Write(#[from] WriteError),
    /// Reading from a stream failed, because the broker stopped writing to it.
    #[error("the broker stopped writing to the stream")]
    Read(#[from] ReadError),
    /// The broker ended a stream.
    #[error("the broker ended the stream")]
    Ended,
    /// The broker sent an invalid frame.
    #[error("the broker sent an invalid frame")]
    Frame(#[from] FrameError),
    /// The broker rejected the hello, or did not send a valid one.
    #[error("the handshake was rejected")]
    Hello(#[source] Rejection),
}

/// Classifies a connection error by whether a retry can succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectFailureKind {
    /// A retry may succeed.
    Transient,
    /// Neither the broker nor its host responded.
    NoResponse,
    /// Nothing listens at the address. A restarting broker will be back soon.
    Unreachable,
    /// Retries will fail until the configuration changes.
    Permanent,
}

impl BrokerConnectionError {
    /// Translates a QUIC error into a specific variant, given the broker, address, cluster and certificate of the
    /// connection.
    pub(crate) fn refine_quic_error(
        self,
        broker: BrokerId,
        address: &str,
        cluster: ClusterId,
        certificate: &Path,
    ) -> Self {
        let (Self::Connection(cause)
        | Self::Read(ReadError::ConnectionLost(cause))
        | Self::Write(WriteError::ConnectionLost(cause))) = &self
        else {
            return self;
        };

        let address = address.to_owned();
        let certificate = certificate.to_path_buf();
        let source = cause.clone();
        match cause {
            ConnectionError::TransportError(error) => match tls_alert_number(error.code) {
                Some(alert::UNKNOWN_CA | alert::DECRYPT_ERROR) => {
                    Self::WrongCluster { address, cluster, source }
                }
                Some(alert::BAD_CERTIFICATE) => Self::WrongBroker { address, broker, source },
                Some(alert::NO_APPLICATION_PROTOCOL) => Self::WrongProtocol { address, source },
                Some(found) if alert::CERTIFICATES.contains(&found) => Self::BrokerCertificate {
                    address,
                    broker,
                    problem: CertificateProblem::from_message(&error.reason),
                    source,
                },
                _ => Self::Connection(source),
            },
            ConnectionError::ConnectionClosed(close) => match tls_alert_number(close.error_code) {
                Some(alert::NO_APPLICATION_PROTOCOL) => Self::WrongProtocol { address, source },
                Some(found) if alert::CERTIFICATES.contains(&found) => {
                    let problem = CertificateProblem::from_message(&String::from_utf8_lossy(&close.reason));
                    Self::ClientCertificate { address, certificate, problem, source }
                }
                _ => Self::Connection(source),
            },
            ConnectionError::ApplicationClosed(close) if close.error_code == CloseCode::WrongRole.code() => {
                Self::ClientCertificate {
                    address,
                    certificate,
                    problem: Some(CertificateProblem::WrongRole),
                    source,
                }
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == CloseCode::Hello.code() => {
                Self::Rejected { address, source }
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == CloseCode::Busy.code() => {
                Self::Busy { address }
            }
            _ => Self::Connection(source),
        }
    }

    /// Converts an error of the carrier to the relay at `address`. A TLS error gets the form that it has in QUIC, so
    /// that [`Self::refine_quic_error`] treats both carriers alike.
    pub(crate) fn from_relay_io_error(address: String, source: io::Error) -> Self {
        let code = |alert: AlertDescription| TransportErrorCode::crypto(alert.into());
        let inner = source.get_ref();
        if let Some(ReadError::ConnectionLost(cause)) = inner.and_then(|inner| inner.downcast_ref()) {
            return Self::Connection(cause.clone());
        }
        if let Some(explanation) = explain_tcp_failure(&source) {
            return Self::Tunnel { address, source: io::Error::other(explanation) };
        }

        Self::Connection(match inner.and_then(|inner| inner.downcast_ref()) {
            Some(error @ rustls::Error::InvalidCertificate(problem)) => {
                let code = code(problem.clone().into());
                let reason = error.to_string();
                ConnectionError::TransportError(TransportError { code, frame: None, reason })
            }
            Some(rustls::Error::AlertReceived(alert)) => {
                let error_code = code(*alert);
                let reason = format!("{alert:?}").into();
                ConnectionError::ConnectionClosed(ConnectionClose { error_code, frame_type: None, reason })
            }
            _ => return Self::Tunnel { address, source },
        })
    }

    /// Classifies the error by whether a retry can succeed.
    pub(crate) fn failure_kind(&self) -> ConnectFailureKind {
        match self {
            // The client is temporarily at its connection quota.
            Self::Hello(Rejection::QuotaExceeded { .. }) => ConnectFailureKind::Transient,
            Self::BrokerCertificate { problem: Some(CertificateProblem::NotYetValid), .. }
            | Self::ClientCertificate { problem: Some(CertificateProblem::NotYetValid), .. } => {
                ConnectFailureKind::Transient
            }
            Self::Address(_)
            | Self::WrongCluster { .. }
            | Self::OtherCopy { .. }
            | Self::WrongProtocol { .. }
            | Self::BrokerCertificate { .. }
            | Self::ClientCertificate { .. }
            | Self::Rejected { .. }
            | Self::Hello(_) => ConnectFailureKind::Permanent,
            // Without a socket for this address family, no such address is reachable.
            Self::Resolve { .. } | Self::Unreachable { .. } | Self::Socket(_) => {
                ConnectFailureKind::Unreachable
            }
            Self::TcpFallback { udp, .. } => udp.failure_kind(),
            Self::NoResponse { .. } => ConnectFailureKind::NoResponse,
            _ => ConnectFailureKind::Transient,
        }
    }

    /// Picks the most informative of the connection errors for the addresses of one host name. An error from a server
    /// that responded is preferred to an unreachable address.
    pub(crate) fn most_informative(errors: Vec<Self>) -> Self {
        let best =
            errors.into_iter().max_by_key(|error| error.failure_kind() != ConnectFailureKind::Unreachable);
        best.expect("a resolved name has at least one address")
    }
}

/// Formats a certificate problem as the suffix of an error message.
fn problem_suffix(problem: Option<CertificateProblem>) -> String {
    problem.map_or_else(String::new, |problem| format!(": {problem}"))
}

fn tls_alert_number(code: impl Into<u64>) -> Option<u64> {
    code.into().checked_sub(CRYPTO_ERROR).filter(|alert| *alert <= u64::from(u8::MAX))
}

/// Explains the ways in which a TLS handshake over TCP fails if the address or a proxy is misconfigured.
fn explain_tcp_failure(error: &io::Error) -> Option<&'static str> {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => Some(
            "the server does not use TLS: is this the port of a broker, and does a proxy pass TCP through?",
        ),
        Some(rustls::Error::AlertReceived(AlertDescription::DecodeError)) => Some(
            "the broker has received something other than TLS: turn off the PROXY protocol of a load balancer",
        ),
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            Some("the other end closed the connection: a proxy does that if it reaches no broker")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use quinn::{ApplicationClose, VarInt};

    use super::*;

    /// Returns the error that a client reports when a broker closes the connection with this code.
    fn error_for_close_code(code: VarInt) -> BrokerConnectionError {
        let close = ApplicationClose { error_code: code, reason: "".into() };
        let lost =
            BrokerConnectionError::Read(ReadError::ConnectionLost(ConnectionError::ApplicationClosed(close)));
        lost.refine_quic_error(BrokerId(1), "db1:7400", ClusterId([7; 16]), Path::new("client.pem"))
    }

    #[test]
    fn close_codes_are_classified_as_transient_or_permanent() {
        for (code, expected, outlook) in [
            (
                CloseCode::Busy,
                "too many clients are connected to the broker at db1:7400",
                ConnectFailureKind::Transient,
            ),
            (CloseCode::Stopping, "the connection failed", ConnectFailureKind::Transient),
            (
                CloseCode::WrongRole,
                "the broker at db1:7400 rejected the certificate in client.pem",
                ConnectFailureKind::Permanent,
            ),
            (CloseCode::Hello, "the broker at db1:7400 rejected this client", ConnectFailureKind::Permanent),
        ] {
            let cause = error_for_close_code(code.code());
            assert!(cause.to_string().starts_with(expected), "{code:?}: {cause}");
            assert_eq!(cause.failure_kind(), outlook, "{code:?}");
        }
    }
}
