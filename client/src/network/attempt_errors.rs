//! Combines the errors of the paths of one connection attempt into the error that names the cause.

use std::{
    io, mem,
    sync::{Mutex, MutexGuard, PoisonError},
};

use quinn::ConnectionError;

use crate::network::{
    connection_error::{BrokerConnectionError, ConnectFailureKind},
    udp_endpoints::is_unreachable,
};

/// The errors of a connection attempt so far. The attempt and the driver share them, because the driver ends an attempt
/// that takes too long.
#[derive(Debug, Default)]
pub(crate) struct AttemptErrors(Mutex<ErrorsByPath>);

#[derive(Debug, Default)]
struct ErrorsByPath {
    /// The error of the direct path. `None` if nothing has responded.
    direct: Option<BrokerConnectionError>,
    /// The response of a relay, or of the broker behind it.
    relay: Option<BrokerConnectionError>,
    /// The reason why the broker's address accepts no TCP carrier.
    tcp: Option<io::Error>,
}

impl AttemptErrors {
    pub(crate) fn record_direct(&self, error: BrokerConnectionError) {
        self.errors().direct = Some(error).filter(|error| !is_no_response_error(error));
    }

    /// Records an error of a relayed path, unless it only says that nothing responded.
    pub(crate) fn record_relay(&self, error: BrokerConnectionError) {
        if !is_no_response_error(&error) && error.failure_kind() != ConnectFailureKind::Unreachable {
            self.errors().relay = Some(error);
        }
    }

    pub(crate) fn record_tcp(&self, error: io::Error) {
        self.errors().tcp = Some(error);
    }

    /// Returns the error of the whole attempt to connect to `address`.
    pub(crate) fn take_combined_error(&self, address: &str) -> BrokerConnectionError {
        use BrokerConnectionError::{NoResponse, TcpFallback, Unreachable};

        let ErrorsByPath { direct, relay, tcp } = mem::take(&mut *self.errors());
        match (relay, direct.unwrap_or_else(|| NoResponse { address: address.to_owned() }), tcp) {
            (Some(response), ..) => response,
            (None, udp @ Unreachable { .. }, Some(tcp)) if is_unreachable(&tcp) => udp,
            (None, udp @ (Unreachable { .. } | NoResponse { .. }), Some(source)) => {
                TcpFallback { udp: Box::new(udp), source }
            }
            (None, direct, _) => direct,
        }
    }

    fn errors(&self) -> MutexGuard<'_, ErrorsByPath> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_no_response_error(error: &BrokerConnectionError) -> bool {
    matches!(error, BrokerConnectionError::Connection(ConnectionError::TimedOut))
}

#[cfg(test)]
mod tests {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset};

    use super::*;

    #[test]
    fn error_names_what_happened_on_udp_and_on_tcp() {
        for (is_udp_closed, tcp, expected) in [
            (false, None, "no response from 10.0.0.1:7400"),
            (true, Some(ConnectionRefused), "nothing listens at 10.0.0.1:7400"),
            (
                false,
                Some(ConnectionRefused),
                "no response from 10.0.0.1:7400 over UDP, and TCP failed too: connection refused",
            ),
            (
                true,
                Some(ConnectionReset),
                "nothing listens at 10.0.0.1:7400 over UDP, and TCP failed too: connection reset",
            ),
        ] {
            let errors = AttemptErrors::default();
            let address = "10.0.0.1:7400";
            if is_udp_closed {
                let address = address.parse().unwrap();
                let source = ConnectionRefused.into();
                errors.record_direct(BrokerConnectionError::Unreachable { address, source });
            }
            tcp.into_iter().for_each(|kind| errors.record_tcp(kind.into()));
            assert_eq!(errors.take_combined_error(address).to_string(), expected);
        }
    }
}
