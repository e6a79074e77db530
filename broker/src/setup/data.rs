//! Makes a broker's data directory for its first start. It holds the broker's identity and the genesis of the
//! cluster.
//!
//! The identity is written last, and no broker serves without one. So a directory whose maker was killed is of no use
//! to anybody.
//!
//! A package or a container keeps what `certs init` made where nobody writes, such as `/etc`. There, a broker begins
//! with a copy of it: [`begin`].

use std::{
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use sequor_protocol::ClusterId;
use sequor_state::cluster::genesis::Genesis;
use sequor_wal::{
    Disk as _, Haste, Identity,
    disk::{mmap::MmapDisk, read_only::ReadOnlyDisk},
};

use super::{SetupError, check_finished};

/// The file that makes a directory a broker's data directory.
const IDENTITY: &str = "identity";

/// Makes the directory `dir` as the data directory of this broker.
///
/// # Errors
///
/// If `dir` already exists or cannot be written.
pub(crate) fn create(dir: &Path, identity: &Identity, genesis: &Genesis) -> Result<(), SetupError> {
    let disk = prepare(dir, ClusterId(identity.cluster), genesis)?;
    Ok(Identity::create(&disk, identity)?)
}

/// Makes the directory `dir`, which only lacks the identity.
///
/// # Errors
///
/// As [`create`].
pub(super) fn prepare(dir: &Path, cluster: ClusterId, genesis: &Genesis) -> Result<MmapDisk, SetupError> {
    let wrong = |source| SetupError::Write { path: dir.to_path_buf(), source };
    fs::DirBuilder::new().mode(0o700).create(dir).map_err(wrong)?;
    let disk = MmapDisk::open(dir)?;
    genesis.checkpoint(cluster).save(&disk, &Haste::at_once())?;
    Ok(disk)
}

/// Lets a broker without data begin with a copy of `first`, which `certs init` made as its data directory. Returns
/// whether it did. If it is interrupted, the next call begins again.
///
/// Does nothing if `data` has an identity, or holds anything else that is not a part of such a copy; nor if `first` has
/// none. Who removes that after the first start is safe from brokers that begin anew because their disks are not
/// mounted: if these were a majority, they would elect a leader without the records.
///
/// # Errors
///
/// [`SetupError::HasRun`] if a broker has run on `first`: with a copy, there would be two brokers with one identity.
/// Otherwise, a directory that cannot be read or written.
pub fn begin(first: &Path, data: &Path) -> Result<bool, SetupError> {
    if data.join(IDENTITY).exists() || !first.join(IDENTITY).exists() {
        return Ok(false);
    }
    check_finished(first)?;
    let source = ReadOnlyDisk::open(first)?;
    let identity = Identity::load(&source)?;
    if identity.incarnation.is_some() {
        return Err(SetupError::HasRun { dir: first.to_path_buf(), broker: identity.broker });
    }
    let mut names = source.list().map_err(|source| SetupError::Read { path: first.to_path_buf(), source })?;
    names.retain(|name| name != IDENTITY);

    let wrong = |source| SetupError::Write { path: data.to_path_buf(), source };
    match fs::DirBuilder::new().mode(0o700).create(data) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(wrong(error)),
        _ => {}
    }
    let disk = MmapDisk::open(data)?;
    if disk.list().map_err(wrong)?.iter().any(|name| !names.contains(name)) {
        return Ok(false);
    }
    for name in &names {
        let path = data.join(name);
        let copy = || {
            let mut file = File::create(&path)?;
            io::copy(&mut File::open(first.join(name))?, &mut file)?;
            file.sync_all()
        };
        copy().map_err(|source| SetupError::Write { path: path.clone(), source })?;
    }
    // The names of the files are on the disk before the identity is, and that of the directory before it is used.
    disk.list().map_err(wrong)?;
    Identity::create(&disk, &identity)?;
    let parent = data.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(wrong)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::symlink, path::PathBuf};

    use super::*;
    use crate::setup::ClusterDir;

    /// A new cluster of one broker, the data directory that was made for it, and where its data is to be.
    fn made() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        ClusterDir::create(
            &dir.path().join("made"),
            &["127.0.0.1:7400".parse::<sequor_transport::address::Address>().unwrap()],
        )
        .unwrap();
        let (first, data) = (dir.path().join("made/broker-1"), dir.path().join("data"));
        (dir, first, data)
    }

    /// The files of a data directory with their content.
    fn content(dir: &Path) -> Vec<(String, Vec<u8>)> {
        let names = ReadOnlyDisk::open(dir).unwrap().list().unwrap();
        names.into_iter().map(|name| (name.clone(), fs::read(dir.join(name)).unwrap())).collect()
    }

    #[test]
    fn a_broker_begins_once_with_a_copy_of_what_was_made_for_it() {
        let (_dir, first, data) = made();
        assert!(begin(&first, &data).unwrap());
        assert_eq!(content(&data), content(&first));
        assert!(content(&data).len() > 1, "an identity and a genesis");

        let disk = MmapDisk::open(&data).unwrap();
        Identity::load(&disk).unwrap().set_incarnation(&disk, [7; 16]).unwrap();
        drop(disk);
        let before = content(&data);
        assert!(!begin(&first, &data).unwrap());
        assert!(!begin(Path::new("/nowhere"), &data).unwrap(), "nobody needs it any more");
        assert_eq!(content(&data), before);
    }

    #[test]
    fn a_copy_that_was_interrupted_is_no_data_and_is_made_again() {
        let (_dir, first, data) = made();
        fs::create_dir(&data).unwrap();
        let (name, whole) = content(&first).into_iter().find(|(name, _)| name != IDENTITY).unwrap();
        fs::write(data.join(name), &whole[..whole.len() / 2]).unwrap();
        assert!(begin(&first, &data).unwrap());
        assert_eq!(content(&data), content(&first));
    }

    #[test]
    fn nothing_begins_where_the_first_data_are_gone() {
        let (_dir, first, data) = made();
        fs::remove_file(first.join(IDENTITY)).unwrap();
        assert!(!begin(&first, &data).unwrap());
        assert!(!begin(Path::new("/nowhere"), &data).unwrap());
        assert!(!data.exists());
    }

    #[test]
    fn a_directory_on_which_a_broker_has_run_is_not_copied() {
        let (_dir, first, data) = made();
        let disk = MmapDisk::open(&first).unwrap();
        Identity::load(&disk).unwrap().set_incarnation(&disk, [7; 16]).unwrap();
        drop(disk);
        let refused = begin(&first, &data).unwrap_err();
        assert!(matches!(refused, SetupError::HasRun { broker: 1, .. }), "{refused}");
        assert!(!data.exists());
    }

    #[test]
    fn a_log_that_has_lost_its_identity_is_left_alone() {
        let (_dir, first, data) = made();
        fs::create_dir(&data).unwrap();
        fs::write(data.join("vote"), "x").unwrap();
        assert!(!begin(&first, &data).unwrap());
        assert_eq!(content(&data), [("vote".to_owned(), b"x".to_vec())]);
    }

    #[test]
    fn the_links_of_a_mounted_secret_are_followed() {
        let (dir, first, data) = made();
        let mounted = dir.path().join("mounted");
        fs::create_dir(&mounted).unwrap();
        for (name, _) in content(&first) {
            symlink(first.join(&name), mounted.join(&name)).unwrap();
        }
        assert!(begin(&mounted, &data).unwrap());
        assert_eq!(content(&data), content(&first));
    }
}
