//! Suggests commands to try after a quickstart. They work verbatim, even while another `sequor dev` is running.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use sequor_cli_common::{context_file, terminal::shell_quoting};

use crate::local_cluster::{dev::DEFAULT_LISTEN, work_dir::WorkDir};

/// Number of ports that a new `sequor dev` cluster uses: one per broker.
const PORTS: u16 = 3;
/// Distance between the port ranges that are tried.
const PORT_STRIDE: u16 = 10;

/// Returns the text with the suggested commands. `has_other_context` is true if the environment selects another
/// cluster.
pub(super) fn suggested_commands(work_dir: &WorkDir, has_other_context: bool) -> String {
    let program = shell_quoting::program_invocation();
    let (dev, context) = match work_dir {
        WorkDir::Kept(dir) => {
            (format!(" --data {}", shell_quoting::quote_path(dir)), Some(dir.join("context.toml")))
        }
        WorkDir::Temporary(_) => {
            let has_addresses = context_file::dev_context_path().exists();
            let listen =
                if has_addresses { None } else { find_free_port_range(DEFAULT_LISTEN, is_port_free) };
            let listen = listen.map(|listen| format!(" --listen {listen}"));
            (listen.unwrap_or_default(), has_other_context.then(context_file::dev_context_path))
        }
    };

    let context =
        context.map(|path| format!(" --context {}", shell_quoting::quote_path(&path))).unwrap_or_default();
    format!(
        "
Next, start a persistent cluster in another terminal, unless it is already running. Ctrl-C stops it:

  {program} dev{dev}

Then, in this directory:

  seq 1000 | {program}{context} append --topic demo --producer demo
  {program}{context} tail --topic demo
"
    )
}

/// Returns the first address of a free port range for a new cluster. Returns `None` if the default range is free, or if
/// no range is.
fn find_free_port_range(
    default_address: SocketAddr,
    is_free: impl Fn(SocketAddr) -> bool,
) -> Option<SocketAddr> {
    let at = |port| SocketAddr::new(default_address.ip(), port);
    let all_free = |first: &u16| (*first..first + PORTS).all(|port| is_free(at(port)));
    let first = (default_address.port()..=u16::MAX - PORTS).step_by(PORT_STRIDE.into()).find(all_free)?;
    (first != default_address.port()).then(|| at(first))
}

fn is_port_free(address: SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_in_use_are_skipped() {
        let other = |taken: &'static [u16]| {
            find_free_port_range(DEFAULT_LISTEN, |address| !taken.contains(&address.port()))
                .map(|address| address.port())
        };
        assert_eq!(other(&[]), None, "the default ports need no flag");
        assert_eq!(other(&[7403]), None);
        assert_eq!(other(&[7400, 7401, 7402]), Some(7410));
        assert_eq!(other(&[7402, 7411]), Some(7420));
    }
}
