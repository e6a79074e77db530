//! Commands to try after a quickstart. They work as they stand, also while a `sequor dev` runs here or elsewhere.

use std::net::{SocketAddr, UdpSocket};

use sequor_cli_common::{context, terminal::shell};
use crate::local::{dev::LISTEN, place::Place};

/// Ports that a new cluster of `sequor dev` takes: one for each broker.
const PORTS: u16 = 3;
/// How far the ports of the next try are from those that are taken.
const STEP: u16 = 10;

/// What to paste, and where. `names_another` says that the environment leads commands to another cluster.
pub(super) fn commands(place: &Place, names_another: bool) -> String {
    let program = shell::program();
    let (dev, context) = match place {
        Place::Kept(dir) => (format!(" --data {}", shell::word(dir)), Some(dir.join("context.toml"))),
        Place::Temporary(_) => {
            let has_addresses = context::dev().exists();
            let listen = if has_addresses { None } else { other_ports(LISTEN, is_free) };
            let listen = listen.map(|listen| format!(" --listen {listen}"));
            (listen.unwrap_or_default(), names_another.then(context::dev))
        }
    };
    let context = context.map(|path| format!(" --context {}", shell::word(&path))).unwrap_or_default();
    format!(
        "
Next, a cluster that stays. Start it in a terminal of its own, unless it runs already; Ctrl-C stops it:

  {program} dev{dev}

Then, in this directory:

  seq 1000 | {program}{context} append --producer numbers
  {program}{context} tail
"
    )
}

/// Where a new cluster can listen, if it cannot at `usual`.
fn other_ports(usual: SocketAddr, is_free: impl Fn(SocketAddr) -> bool) -> Option<SocketAddr> {
    let at = |port| SocketAddr::new(usual.ip(), port);
    let all_free = |first: &u16| (*first..first + PORTS).all(|port| is_free(at(port)));
    let first = (usual.port()..=u16::MAX - PORTS).step_by(STEP.into()).find(all_free)?;
    (first != usual.port()).then(|| at(first))
}

fn is_free(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_that_are_taken_are_passed_over() {
        let other = |taken: &'static [u16]| {
            other_ports(LISTEN, |address| !taken.contains(&address.port())).map(|address| address.port())
        };
        assert_eq!(other(&[]), None, "the usual ones need not be named");
        assert_eq!(other(&[7403]), None);
        assert_eq!(other(&[7400, 7401, 7402]), Some(7410));
        assert_eq!(other(&[7402, 7411]), Some(7420));
    }
}
