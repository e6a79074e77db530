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
    slice,
};

use sequor_protocol::ClusterId;
use sequor_state::cluster::initial_state::InitialClusterConfig;
use sequor_wal::{
    BrokerIdentity, Disk as _, IoPriority,
    disk::{mmap::MmapDisk, read_only::ReadOnlyDisk},
};

use super::{
    RestoreError, RestoreInput, SetupError, SurvivingDataDir, check_cluster_complete, restore::new_target,
    restore_plan::PLAN_FILE,
};
use crate::{
    core::applied_state::restore::{LogWriter, RestoreTarget},
    io::{PINS_FILE, RESET_SECRET_FILE},
};

/// The file that marks a directory as a broker's data directory.
const IDENTITY_FILE: &str = "identity";
/// The file that marks the other files of a directory as the partial output of a restore.
const UNFINISHED_FILE: &str = "restore.unfinished";

/// Creates `dir` as the data directory of this broker.
///
/// # Errors
///
/// Fails if `dir` cannot be written.
pub(crate) fn create(
    dir: &Path,
    identity: &BrokerIdentity,
    initial_config: &InitialClusterConfig,
) -> Result<(), SetupError> {
    let disk = open_or_create(dir)?;
    initial_config.to_checkpoint(ClusterId(identity.cluster_id)).save(&disk, &IoPriority::high())?;
    Ok(BrokerIdentity::create(&disk, identity)?)
}

/// Locks the directory `dir`. Creates it durably if it is missing.
pub(super) fn open_or_create(dir: &Path) -> Result<MmapDisk, SetupError> {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let created = fs::DirBuilder::new().mode(0o700).create(dir).and_then(|()| File::open(parent)?.sync_all());
    match created {
        Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
            Err(SetupError::Write { path: dir.to_path_buf(), source })
        }
        _ => Ok(MmapDisk::open(dir)?),
    }
}

/// Creates the data directory `dir` with the data that `fill` writes to the one target. Deletes the partial data of an
/// interrupted or failed attempt.
///
/// # Errors
///
/// Returns [`SetupError::NotEmpty`] if the directory has other files, and the error of `fill`.
pub(super) fn create_restored(
    dir: &Path,
    identity: &BrokerIdentity,
    log_bytes: u64,
    fill: impl FnOnce(&[RestoreTarget]) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    let write_error = |source| SetupError::Write { path: dir.to_path_buf(), source };
    let target = new_target(open_or_create(dir)?, identity, log_bytes)?;
    let marker = dir.join(UNFINISHED_FILE);
    // `list` also fsyncs the directory.
    let data_files = || -> io::Result<Vec<String>> {
        Ok(target
            .disk
            .list()?
            .into_iter()
            .filter(|name| name != PLAN_FILE && name != UNFINISHED_FILE)
            .collect())
    };
    let delete_data = || data_files()?.iter().try_for_each(|name| fs::remove_file(dir.join(name)));

    let existing = data_files().map_err(write_error)?;
    if dir.join(IDENTITY_FILE).exists() || !existing.is_empty() && !marker.exists() {
        return Err(SetupError::NotEmpty { dir: dir.to_path_buf() }.into());
    }
    File::create(&marker).and_then(|_| delete_data()).map_err(write_error)?;
    fill(slice::from_ref(&target))
        .inspect_err(|_| drop(delete_data().and_then(|()| fs::remove_file(&marker))))?;

    BrokerIdentity::create(&*target.disk, &target.identity).map_err(SetupError::from)?;
    Ok(fs::remove_file(&marker).map_err(write_error)?)
}

/// Checks that `dir` does not wait for a restore.
pub(super) fn check_no_restore_pending(dir: &Path) -> Result<(), SetupError> {
    let has_file = |name| dir.join(name).exists();
    if !has_file(IDENTITY_FILE) && (has_file(PLAN_FILE) || has_file(UNFINISHED_FILE)) {
        return Err(SetupError::RestorePending { dir: dir.to_path_buf() });
    }
    Ok(())
}

/// Initializes the data directory `data` with a copy of `bootstrap_dir`, which `certs init` or a restore created for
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
pub fn init_from_bootstrap_dir(bootstrap_dir: &Path, data: &Path) -> Result<bool, RestoreError> {
    if data.join(IDENTITY_FILE).exists() {
        return Ok(false);
    }
    check_no_restore_pending(bootstrap_dir)?;
    if !bootstrap_dir.join(IDENTITY_FILE).exists() {
        return Ok(false);
    }

    let identity = unused_identity(bootstrap_dir)?;
    if identity.incarnation.is_none() {
        return Ok(copy_files(bootstrap_dir, &identity, data)?);
    }
    match copy_restored_log(bootstrap_dir, &identity, data) {
        Err(RestoreError::Setup(SetupError::NotEmpty { .. })) => Ok(false),
        copied => copied.map(|()| true),
    }
}

/// Returns the identity of a directory on which no broker has run. A broker writes its reset secret before all else.
fn unused_identity(dir: &Path) -> Result<BrokerIdentity, SetupError> {
    check_cluster_complete(dir)?;
    let identity = BrokerIdentity::load(&ReadOnlyDisk::open(dir)?)?;
    if [RESET_SECRET_FILE, PINS_FILE].iter().any(|name| dir.join(name).exists()) {
        return Err(SetupError::AlreadyUsed { dir: dir.to_path_buf(), broker: identity.broker_id });
    }
    Ok(identity)
}

/// Rewrites a restored log under a new incarnation, so that the peers reject a broker that bootstraps a second time.
/// Then deletes the identity of `bootstrap_dir` if possible, so that the whole cluster cannot either.
fn copy_restored_log(
    bootstrap_dir: &Path,
    identity: &BrokerIdentity,
    data: &Path,
) -> Result<(), RestoreError> {
    let restored = SurvivingDataDir::open(bootstrap_dir)?;
    let RestoreInput { source, log_bytes, .. } = restored.restore_input()?;
    create_restored(data, identity, log_bytes, |target| {
        let mut writer = LogWriter::new(source.prev_entry, target);
        for entry in source.entries {
            writer.append(entry?)?;
        }
        Ok(writer.finish(&source.checkpoints[0])?)
    })?;

    if let Err(error) = fs::remove_file(bootstrap_dir.join(IDENTITY_FILE)) {
        tracing::warn!(
            dir = %bootstrap_dir.display(),
            %error,
            "delete this bootstrap directory: a second cluster that starts from it would repeat fencing tokens"
        );
    }
    Ok(())
}

fn copy_files(bootstrap_dir: &Path, identity: &BrokerIdentity, data: &Path) -> Result<bool, SetupError> {
    let source = ReadOnlyDisk::open(bootstrap_dir)?;
    let mut names =
        source.list().map_err(|source| SetupError::Read { path: bootstrap_dir.to_path_buf(), source })?;
    names.retain(|name| name != IDENTITY_FILE);

    let write_error = |source| SetupError::Write { path: data.to_path_buf(), source };
    let disk = open_or_create(data)?;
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
    // `list` fsyncs the directory, so the copied files are durable before the identity is written.
    disk.list().map_err(write_error)?;
    BrokerIdentity::create(&disk, identity)?;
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
        fs::write(bootstrap_dir.join(RESET_SECRET_FILE), "").unwrap();
        let rejected = init_from_bootstrap_dir(&bootstrap_dir, &data).unwrap_err();
        assert!(
            matches!(rejected, RestoreError::Setup(SetupError::AlreadyUsed { broker: 1, .. })),
            "{rejected}"
        );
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
