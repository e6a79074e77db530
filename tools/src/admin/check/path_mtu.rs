//! The path MTU check of `sequor check`, which explains why a running broker does not respond.
//!
//! A path whose MTU is too small drops the datagrams of a QUIC handshake, just as a firewall does. The kernel knows the
//! MTU of its own route, and a smaller one that a router has reported in response to the handshake. If a router drops
//! large packets silently, this check finds nothing.

use std::{net::IpAddr, time::Duration};

use sequor_transport::quic::{MTU_RANGE, header_bytes, known_path_mtu};
use tokio::{net::lookup_host, time::timeout};

use super::finding::{Finding, Severity};

/// Timeout for resolving a host name. The client has just tried the same name, so a longer wait would not help.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);

/// Reports those of the `addresses` whose path is known to be too small for QUIC.
pub(super) async fn check_path_mtus(addresses: impl IntoIterator<Item = &String>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for address in addresses {
        if let Ok(Ok(mut resolved)) = timeout(LOOKUP_TIMEOUT, lookup_host(address)).await {
            findings.extend(resolved.find_map(|to| check_mtu(address, to.ip(), known_path_mtu(to)?)));
        }
    }
    findings
}

fn check_mtu(address: &str, ip: IpAddr, mtu: u32) -> Option<Finding> {
    let required = u32::from(*MTU_RANGE.start()) + header_bytes(ip);
    (mtu < required).then(|| {
        let message = format!("the path to {address} has an MTU of {mtu} bytes, but QUIC needs {required}");
        let advice = "raise the MTU of the interface or tunnel on that path; see docs/networks.md";
        Finding::new(Severity::Warning, message, advice)
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn mtu_must_fit_a_handshake_datagram_and_its_headers() {
        let message = |mtu| check_mtu("db1:7400", Ipv4Addr::LOCALHOST.into(), mtu).map(|found| found.message);
        assert_eq!(message(1228), None);
        assert_eq!(
            message(1227).unwrap(),
            "the path to db1:7400 has an MTU of 1227 bytes, but QUIC needs 1228"
        );
    }
}
