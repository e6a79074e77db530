//! Detects when a client connects to a `sequor dev` cluster that runs from a different copy of the client's dev
//! directory.
//!
//! Both copies have the same cluster id, certificates and addresses, so the handshake cannot tell them apart. But a
//! running broker holds a file lock on its data directory, and `cp` does not copy locks. If a broker responds while its
//! data directory beside the context file is unlocked, the broker runs from another copy.
//!
//! The check does not rely on a recorded path. It therefore also works for a directory that was moved or is reached
//! through a symlink, and it protects the original directory while the copy runs.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use crate::{network::connection_error::BrokerConnectionError, protocol::BrokerId};

/// The marker file that `sequor dev` creates in every directory that it runs a cluster from.
const MARKER: &str = "dev.json";

/// Returns the directory of a context file, if it belongs to `sequor dev`.
pub(crate) fn dev_dir_of_context(context: &Path) -> Option<PathBuf> {
    let context = context.canonicalize().ok()?;
    context.parent().filter(|dir| dir.join(MARKER).is_file()).map(Path::to_path_buf)
}

/// Checks that `broker`, which has just responded at `address`, runs from `dir`. Succeeds if this cannot be determined,
/// because the broker's data is elsewhere or the file system does not support locks.
pub(crate) fn check_broker_uses_dev_dir(
    dir: &Path,
    broker: BrokerId,
    address: &str,
) -> Result<(), BrokerConnectionError> {
    let data = File::open(dir.join(format!("broker-{broker}")));
    if data.is_ok_and(|data| data.try_lock_shared().is_ok()) {
        return Err(BrokerConnectionError::OtherCopy { address: address.to_owned(), dir: dir.to_path_buf() });
    }
    Ok(())
}
