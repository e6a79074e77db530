//! Why there is no connection to a broker, and whether waiting can help.
//!
//! QUIC and TLS say which rule was broken, and not what that means to whoever waits. So what they say is told anew,
//! with the address, the file and the cluster that it is about:
//!
//! | who refuses | with what | it means | waiting helps |
//! |---|---|---|---|
//! | this client | the broker's authority is unknown | another cluster answers there | no |
//! | this client | the name is another's | another broker answers there | no |
//! | this client | the broker's data directory is unlocked | another copy of a `dev` cluster answers there | no |
//! | either | a certificate that is not valid yet | a clock is wrong, and may be set soon | yes |
//! | either | no protocol in common | it is no broker, or speaks a newer version | no |
//! | the broker | the client's certificate | it has expired, or another flaw ([`Flaw`]) | no |
//! | the broker | the hello | the client means another cluster, or speaks another version | no |
//! | the broker | one client more | too many are connected | yes |
//! | the system | the port | nothing listens there | for a while: brokers start again |
//! | nobody | | the host is off, a firewall drops packets, or the way there is lost | yes |

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use quinn::{ConnectionError, ReadError, WriteError};
use thiserror::Error;

use sequor_transport::{address::NotAnAddress, close::Close, flaw::Flaw};
use crate::protocol::{BrokerId, ClusterId, Refusal, frame::FrameError};

/// Alerts of TLS, as RFC 8446 numbers them.
mod alert {
    pub(super) const BAD_CERTIFICATE: u64 = 42;
    pub(super) const UNKNOWN_CA: u64 = 48;
    pub(super) const DECRYPT_ERROR: u64 = 51;
    pub(super) const NO_APPLICATION_PROTOCOL: u64 = 120;
    /// All that are about certificates.
    pub(super) const CERTIFICATES: [u64; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];
}
/// What QUIC adds to the number of an alert.
const CRYPTO_ERROR: u64 = 0x100;

/// Why a connection ended, or never was.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum LinkError {
    /// The broker's address is none.
    #[error(transparent)]
    Address(#[from] NotAnAddress),
    /// The broker's host name has no address.
    #[error("no address is known for {address}")]
    Resolve {
        /// The name, with the port.
        address: String,
        /// What the system says.
        source: io::Error,
    },
    /// The broker's host, or the way there, says that nobody can be reached.
    #[error("nothing listens at {address}")]
    NobodyThere {
        /// The address.
        address: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// Nobody says anything there.
    #[error("nobody answers at {address}")]
    Silent {
        /// The address.
        address: String,
    },
    /// Who answers there speaks something else.
    #[error(
        "who answers at {address} does not speak this version of sequor's protocol: is it a broker, and as new as this client?"
    )]
    OtherProtocol {
        /// The address.
        address: String,
        /// What was said.
        source: ConnectionError,
    },
    /// Who answers there belongs to another cluster.
    #[error(
        "another cluster answers at {address}: its certificate is not signed by the authority of cluster {cluster}. If that \
         cluster was restored, take the new context.toml and the files beside it; if its authority was changed, the new \
         ca-peers.pem"
    )]
    OtherCluster {
        /// The address.
        address: String,
        /// The cluster that was expected there.
        cluster: ClusterId,
        /// What is wrong with its certificate.
        source: ConnectionError,
    },
    /// The directory of this `sequor dev` cluster was copied, and the broker runs from the other copy.
    #[error(
        "the cluster at {address} runs from another copy of {0}: was the project folder copied? To use the data of \
         this copy, run `sequor dev --stop` in the other folder, then `sequor dev` in this one. To run both at once, \
         create an empty cluster on free ports here: delete {0}, which loses the data of this copy, and run \
         `sequor dev --listen 127.0.0.1:7500`",
        .dir.display()
    )]
    OtherCopy {
        /// The address of the broker.
        address: String,
        /// The directory of the context file.
        dir: PathBuf,
    },
    /// Another broker of the cluster answers there.
    #[error("it is not broker {broker} that answers at {address}: are two addresses exchanged?")]
    OtherBroker {
        /// The address.
        address: String,
        /// The broker that was expected there.
        broker: BrokerId,
        /// What is wrong with its certificate.
        source: ConnectionError,
    },
    /// The broker's certificate cannot be used.
    #[error("the certificate of broker {broker} at {address} cannot be used{}", because(*.flaw))]
    BrokerCertificate {
        /// The address.
        address: String,
        /// The broker.
        broker: BrokerId,
        /// What is wrong with it, if that is known.
        flaw: Option<Flaw>,
        /// What TLS says.
        source: ConnectionError,
    },
    /// The broker does not take the client's certificate.
    #[error("the broker at {address} does not take the certificate in {}{}", .certificate.display(), because(*.flaw))]
    Certificate {
        /// The address.
        address: String,
        /// The file.
        certificate: PathBuf,
        /// What is wrong with it, if that is known.
        flaw: Option<Flaw>,
        /// What the broker says.
        source: ConnectionError,
    },
    /// The files of this client have changed, and another connection was made with them.
    #[error("this client has new certificates")]
    Renewed,
    /// The files of this client have changed, and hold no authority any more that has signed the broker's certificate.
    #[error("the certificate of broker {broker} is not trusted any more")]
    Distrusted {
        /// The broker.
        broker: BrokerId,
    },
    /// The client belongs to another cluster, or speaks another version of the protocol.
    #[error("the broker at {address} does not let this client in")]
    Rejected {
        /// The address.
        address: String,
        /// What the broker says.
        source: ConnectionError,
    },
    /// The broker lets nobody in any more for now.
    #[error(
        "too many clients are connected to the broker at {address}; its `connections_max` says how many may be"
    )]
    Busy {
        /// The address.
        address: String,
    },
    /// No socket for this kind of address.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    /// The connection was not even tried.
    #[error("cannot connect to {address}")]
    Connect {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: quinn::ConnectError,
    },
    /// It failed, or ended.
    #[error("the connection failed: {0}")]
    Connection(#[from] ConnectionError),
    /// The broker stopped reading.
    #[error("the broker stopped reading")]
    Write(#[from] WriteError),
    /// The broker stopped writing.
    #[error("the broker stopped writing")]
    Read(#[from] ReadError),
    /// The broker ended a stream.
    #[error("the broker ended the stream")]
    Ended,
    /// What the broker sends cannot be followed.
    #[error("what the broker sends cannot be understood")]
    Frame(#[from] FrameError),
    /// The broker refused the hello, or sent none.
    #[error("the hello was refused")]
    Hello(#[source] Refusal),
}

/// What a failed try says of the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outlook {
    /// It may succeed.
    Open,
    /// Nobody answers: neither the broker nor its host.
    Silent,
    /// Nobody is there. A broker that starts again is back soon.
    Absent,
    /// It will fail as this one did, until somebody changes something.
    Hopeless,
}

impl LinkError {
    /// The same, told as what it means for a client of `cluster` with this certificate that looks for `broker` at
    /// `address`.
    pub(crate) fn explained(
        self,
        broker: BrokerId,
        address: &str,
        cluster: ClusterId,
        certificate: &Path,
    ) -> Self {
        let (Self::Connection(why)
        | Self::Read(ReadError::ConnectionLost(why))
        | Self::Write(WriteError::ConnectionLost(why))) = &self
        else {
            return self;
        };
        let (address, certificate, source) = (address.to_owned(), certificate.to_path_buf(), why.clone());
        match why {
            ConnectionError::TransportError(error) => match alert(error.code) {
                Some(alert::UNKNOWN_CA | alert::DECRYPT_ERROR) => {
                    Self::OtherCluster { address, cluster, source }
                }
                Some(alert::BAD_CERTIFICATE) => Self::OtherBroker { address, broker, source },
                Some(alert::NO_APPLICATION_PROTOCOL) => Self::OtherProtocol { address, source },
                Some(found) if alert::CERTIFICATES.contains(&found) => {
                    Self::BrokerCertificate { address, broker, flaw: Flaw::in_text(&error.reason), source }
                }
                _ => Self::Connection(source),
            },
            ConnectionError::ConnectionClosed(close) => match alert(close.error_code) {
                Some(alert::NO_APPLICATION_PROTOCOL) => Self::OtherProtocol { address, source },
                Some(found) if alert::CERTIFICATES.contains(&found) => {
                    let flaw = Flaw::in_text(&String::from_utf8_lossy(&close.reason));
                    Self::Certificate { address, certificate, flaw, source }
                }
                _ => Self::Connection(source),
            },
            ConnectionError::ApplicationClosed(close) if close.error_code == Close::WrongRole.code() => {
                Self::Certificate { address, certificate, flaw: Some(Flaw::OtherRole), source }
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == Close::Hello.code() => {
                Self::Rejected { address, source }
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == Close::Busy.code() => {
                Self::Busy { address }
            }
            _ => Self::Connection(source),
        }
    }

    /// Whether to try again.
    pub(crate) fn outlook(&self) -> Outlook {
        match self {
            // The client has too many connections, for now.
            Self::Hello(Refusal::AtLimit { .. }) => Outlook::Open,
            Self::BrokerCertificate { flaw: Some(Flaw::NotYetValid), .. }
            | Self::Certificate { flaw: Some(Flaw::NotYetValid), .. } => Outlook::Open,
            Self::Address(_)
            | Self::OtherCluster { .. }
            | Self::OtherCopy { .. }
            | Self::OtherBroker { .. }
            | Self::OtherProtocol { .. }
            | Self::BrokerCertificate { .. }
            | Self::Certificate { .. }
            | Self::Rejected { .. }
            | Self::Hello(_) => Outlook::Hopeless,
            // Without a socket for this kind of address, a machine reaches none.
            Self::Resolve { .. } | Self::NobodyThere { .. } | Self::Socket(_) => Outlook::Absent,
            Self::Silent { .. } => Outlook::Silent,
            _ => Outlook::Open,
        }
    }

    /// Of what went wrong with each address of a name, what is worth telling: that one of them is closed says little
    /// where somebody answers at another.
    pub(crate) fn most_telling(errors: Vec<Self>) -> Self {
        let told = errors.into_iter().max_by_key(|error| error.outlook() != Outlook::Absent);
        told.expect("a name has an address")
    }
}

/// The end of a sentence about a certificate.
fn because(flaw: Option<Flaw>) -> String {
    flaw.map_or_else(String::new, |flaw| format!(": {flaw}"))
}

fn alert(code: impl Into<u64>) -> Option<u64> {
    code.into().checked_sub(CRYPTO_ERROR).filter(|alert| *alert <= u64::from(u8::MAX))
}

#[cfg(test)]
mod tests {
    use quinn::{ApplicationClose, VarInt};

    use super::*;

    /// What a client makes of it that a broker closes its connection with this code.
    fn closed(code: VarInt) -> LinkError {
        let close = ApplicationClose { error_code: code, reason: "".into() };
        let lost = LinkError::Read(ReadError::ConnectionLost(ConnectionError::ApplicationClosed(close)));
        lost.explained(BrokerId(1), "db1:7400", ClusterId([7; 16]), Path::new("client.pem"))
    }

    #[test]
    fn only_what_may_pass_is_waited_for() {
        for (code, told, outlook) in [
            (Close::Busy, "too many clients are connected to the broker at db1:7400", Outlook::Open),
            (Close::Stopping, "the connection failed", Outlook::Open),
            (
                Close::WrongRole,
                "the broker at db1:7400 does not take the certificate in client.pem",
                Outlook::Hopeless,
            ),
            (Close::Hello, "the broker at db1:7400 does not let this client in", Outlook::Hopeless),
        ] {
            let why = closed(code.code());
            assert!(why.to_string().starts_with(told), "{code:?}: {why}");
            assert_eq!(why.outlook(), outlook, "{code:?}");
        }
    }
}
