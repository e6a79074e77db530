//! Creates a broker's data directory for its first start. The directory contains the broker's identity and the initial
//! state of the cluster.
//!
//! The identity is written last, and no broker serves without one. So a directory whose creation was interrupted is
//! never used.
//!
//! A package or a container keeps the output of `certs init` in a read-only place, such as `/etc`. The broker then
//! starts from a copy of that output: see [`init_from_bootstrap_dir`].

use std::{
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use sequor_protocol::ClusterId;
use sequor_state::cluster::initial_state::InitialClusterConfig;
use sequor_wal::{
    BrokerIdentity, Disk as _, IoPriority,
    disk::{mmap::MmapDisk, read_only::ReadOnlyDisk},
};

use super::{SetupError, check_cluster_complete};

/// The file that marks a directory as a broker's data directory.
const IDENTITY_FILE: &str = "identity";

/// Creates `dir` as the data directory of this broker.
///
/// # Errors
///
/// Fails if `dir` already exists or cannot be written.
pub(crate) fn create(
    dir: &Path,
    identity: &BrokerIdentity,
    initial_config: &InitialClusterConfig,
) -> Result<(), SetupError> {
    let disk = create_without_identity(dir, ClusterId(identity.cluster_id), initial_config)?;
    Ok(BrokerIdentity::create(&disk, identity)?)
}

/// Creates the data directory `dir` with everything except the identity.
///
/// # Errors
///
/// Fails if `dir` already exists or cannot be written.
pub(super) fn create_without_identity(
    dir: &Path,
    cluster: ClusterId,
    initial_config: &InitialClusterConfig,
) -> Result<MmapDisk, SetupError> {
    let write_error = |source| SetupError::Write { path: dir.to_path_buf(), source };
    fs::DirBuilder::new().mode(0o700).create(dir).map_err(write_error)?;
    let disk = MmapDisk::open(dir)?;
    initial_config.to_checkpoint(cluster).save(&disk, &IoPriority::high())?;
    Ok(disk)
}

/// Initializes the data directory `data` with a copy of `bootstrap_dir`, the directory that `certs init` created for
/// this broker. Returns whether it made a copy. If the copy is cut short by a crash, the next call starts over.
///
/// Does nothing if `data` has an identity or contains files that are not part of such a copy, or if `bootstrap_dir` has
/// no identity. Deleting the identity in `bootstrap_dir` after the first start keeps a broker whose disk is not mounted
/// from being bootstrapped again. A quorum of such empty brokers would elect a leader that has none of the records.
///
/// # Errors
///
/// Returns [`SetupError::AlreadyUsed`] if a broker has run on `bootstrap_dir`, because a copy would give two brokers
/// the same identity. Returns another variant if a directory cannot be read or written.
pub fn init_from_bootstrap_dir(bootstrap_dir: &Path, data: &Path) -> Result<bool, SetupError> {
    if data.join(IDENTITY_FILE).exists() || !bootstrap_dir.join(IDENTITY_FILE).exists() {
        return Ok(false);
    }
    check_cluster_complete(bootstrap_dir)?;
    let source = ReadOnlyDisk::open(bootstrap_dir)?;
    let identity = BrokerIdentity::load(&source)?;
    if identity.incarnation.is_some() {
        return Err(SetupError::AlreadyUsed { dir: bootstrap_dir.to_path_buf(), broker: identity.broker_id });
    }
    let mut names =
        source.list().map_err(|source| SetupError::Read { path: bootstrap_dir.to_path_buf(), source })?;
    names.retain(|name| name != IDENTITY_FILE);

    let write_error = |source| SetupError::Write { path: data.to_path_buf(), source };
    match fs::DirBuilder::new().mode(0o700).create(data) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(write_error(error)),
        _ => {}
    }
    let disk = MmapDisk::open(data)?;
    if disk.list().map_err(write_error)?.iter().any(|name| !names.contains(name)) {
        return Ok(false);
    }
    for name in &names {
        let path = data.join(name);
        let copy = || {
            let mut file = File::create(&path)?;
            io::copy(&mut File::open(bootstrap_dir.join(name))?, &mut file)?;
            file.sync_all()
        };
        copy().map_err(|source| SetupError::Write { path: path.clone(), source })?;
    }
    // `list` fsyncs the directory, so the copied files are durable before the identity is written. The parent directory
    // is fsynced last, so that `data` itself is durable before it is used.
    disk.list().map_err(write_error)?;
    BrokerIdentity::create(&disk, &identity)?;
    let parent = data.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(write_error)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::symlink, path::PathBuf};

    use super::*;
    use crate::setup::ClusterDir;

    /// Creates a single-broker cluster. Returns its temporary directory, the bootstrap directory, and the data
    /// directory path.
    fn new_cluster() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        ClusterDir::create(
            &dir.path().join("made"),
            &["127.0.0.1:7400".parse::<sequor_transport::address::Address>().unwrap()],
        )
        .unwrap();
        let bootstrap_dir = dir.path().join("made/broker-1");
        let data = dir.path().join("data");
        (dir, bootstrap_dir, data)
    }

    /// Returns the names and contents of the files in a data directory.
    fn read_dir_files(dir: &Path) -> Vec<(String, Vec<u8>)> {
        let names = ReadOnlyDisk::open(dir).unwrap().list().unwrap();
        names.into_iter().map(|name| (name.clone(), fs::read(dir.join(name)).unwrap())).collect()
    }

    #[test]
    fn bootstrap_directory_is_copied_only_once() {
        let (_dir, bootstrap_dir, data) = new_cluster();
        assert!(init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap());
        assert_eq!(read_dir_files(&data), read_dir_files(&bootstrap_dir));
        assert!(read_dir_files(&data).len() > 1, "an identity and a genesis");

        let disk = MmapDisk::open(&data).unwrap();
        BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [7; 16]).unwrap();
        drop(disk);
        let before = read_dir_files(&data);
        assert!(!init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap());
        assert!(
            !init_from_bootstrap_dir(Path::new("/nowhere"), &data).unwrap(),
            "the bootstrap directory is no longer needed"
        );
        assert_eq!(read_dir_files(&data), before);
    }

    #[test]
    fn interrupted_copy_is_redone() {
        let (_dir, bootstrap_dir, data) = new_cluster();
        fs::create_dir(&data).unwrap();
        let (name, complete) =
            read_dir_files(&bootstrap_dir).into_iter().find(|(name, _)| name != IDENTITY_FILE).unwrap();
        fs::write(data.join(name), &complete[..complete.len() / 2]).unwrap();
        assert!(init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap());
        assert_eq!(read_dir_files(&data), read_dir_files(&bootstrap_dir));
    }

    #[test]
    fn missing_bootstrap_directory_copies_nothing() {
        let (_dir, bootstrap_dir, data) = new_cluster();
        fs::remove_file(bootstrap_dir.join(IDENTITY_FILE)).unwrap();
        assert!(!init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap());
        assert!(!init_from_bootstrap_dir(Path::new("/nowhere"), &data).unwrap());
        assert!(!data.exists());
    }

    #[test]
    fn a_directory_on_which_a_broker_has_run_is_not_copied() {
        let (_dir, bootstrap_dir, data) = new_cluster();
        let disk = MmapDisk::open(&bootstrap_dir).unwrap();
        BrokerIdentity::load(&disk).unwrap().set_incarnation(&disk, [7; 16]).unwrap();
        drop(disk);
        let rejected = init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap_err();
        assert!(matches!(rejected, SetupError::AlreadyUsed { broker: 1, .. }), "{rejected}");
        assert!(!data.exists());
    }

    #[test]
    fn data_directory_without_identity_is_not_overwritten() {
        let (_dir, bootstrap_dir, data) = new_cluster();
        fs::create_dir(&data).unwrap();
        fs::write(data.join("vote"), "x").unwrap();
        assert!(!init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap());
        assert_eq!(read_dir_files(&data), [("vote".to_owned(), b"x".to_vec())]);
    }

    #[test]
    fn symlinks_of_a_mounted_secret_are_followed() {
        let (dir, bootstrap_dir, data) = new_cluster();
        let mounted = dir.path().join("mounted");
        fs::create_dir(&mounted).unwrap();
        for (name, _) in read_dir_files(&bootstrap_dir) {
            symlink(bootstrap_dir.join(&name), mounted.join(&name)).unwrap();
        }
        assert!(init_from_bootstrap_dir(&mounted, &data).unwrap());
        assert_eq!(read_dir_files(&data), read_dir_files(&bootstrap_dir));
    }
}
