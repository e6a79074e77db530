//! Detects that the directory of a `sequor dev` cluster was copied, and that the other copy is the one that runs.
//!
//! Both copies have the same cluster id, certificates and addresses, so the handshake cannot tell them apart. But a
//! running broker holds a file lock on its data directory, and `cp` does not copy locks. If a broker responds while its
//! data directory beside the context file is unlocked, the broker runs from another copy.
//!
//! No path is recorded. So the check also holds for a directory that was moved or is reached through a symlink, and it
//! protects the original while the copy runs.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use crate::{network::trouble::LinkError, protocol::BrokerId};

/// `sequor dev` leaves this file in every directory that it has run.
const MARKER: &str = "dev.json";

/// The directory of a context file, if it belongs to `sequor dev`.
pub(crate) fn of_context(context: &Path) -> Option<PathBuf> {
    let context = context.canonicalize().ok()?;
    context.parent().filter(|dir| dir.join(MARKER).is_file()).map(Path::to_path_buf)
}

/// Checks that `broker`, which has just responded at `address`, runs from `dir`. The check passes if it cannot be made:
/// the broker's data may be elsewhere, or the file system may have no locks.
pub(crate) fn check(dir: &Path, broker: BrokerId, address: &str) -> Result<(), LinkError> {
    let data = File::open(dir.join(format!("broker-{broker}")));
    if data.is_ok_and(|data| data.try_lock_shared().is_ok()) {
        return Err(LinkError::OtherCopy { address: address.to_owned(), dir: dir.to_path_buf() });
    }
    Ok(())
}
