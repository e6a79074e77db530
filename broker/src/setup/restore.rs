//! Restore: creates a new cluster with the data of another one.
//!
//! The new cluster has its own ID, timeline, certificates and members (`core/applied_state/restore/` computes its state
//! and log). All brokers start with all data, because two empty brokers could elect each other. Either one machine
//! writes all data directories, or each machine writes its own (`restore_plan.rs`).

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use sequor_protocol::{ClusterId, Revision};
use sequor_transport::address::Address;
use sequor_wal::{BrokerIdentity, disk::mmap::MmapDisk};
use thiserror::Error;

use super::{
    BackupChainError, CertificateValidity, ClusterDir, InitialClusterData, RestoreInput, RestoreSourceError,
    SetupError, data_dir, random_bytes,
};
use crate::{
    config::default_segment_bytes,
    core::applied_state::restore::{
        ImportedKvData, RestoreFailure, RestoreOptions, RestoreReport, RestoreTarget,
    },
};

/// The reason why a cluster could not be restored. The partial output is deleted.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The files of the new cluster could not be created.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The backup or the directory cannot be read.
    #[error(transparent)]
    Source(#[from] RestoreSourceError),
    /// Several backups cannot be joined.
    #[error(transparent)]
    Chain(#[from] BackupChainError),
    /// The data cannot be restored or written.
    #[error(transparent)]
    Restore(#[from] RestoreFailure),
    /// The directory has no usable restore plan.
    #[error(
        "{} has no usable restore plan. A plan serves one restore: create new ones with `sequor restore FILE DIR \
         --per-machine`", .dir.display()
    )]
    NoPlan {
        /// The directory that should contain the plan.
        dir: PathBuf,
        /// Why the plan cannot be read, if it exists.
        source: Option<Box<dyn std::error::Error + Send + Sync>>,
    },
    /// The backup or the result differs from the plan.
    #[error(
        "nothing was restored: the plan was made from another backup, or by another version of sequor. Use the same \
         files and version on all machines"
    )]
    PlanMismatch,
}

impl ClusterDir {
    /// Creates a new cluster in `path`, like [`ClusterDir::create_with_options`], with the data of another one.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Source`] if the input is corrupt, [`RestoreError::Restore`] if it does not reach the
    /// restore point, the clock is behind it or the disk fails, and [`RestoreError::Setup`] if `path` is not empty.
    pub fn restore<A: Clone + Into<Address>>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        input: RestoreInput<'_>,
        options: &RestoreOptions,
    ) -> Result<(Self, RestoreReport), RestoreError> {
        Self::create_with_data(
            path,
            addresses,
            validity,
            InitialClusterData::Restored,
            |config, directories| {
                fill_data_dirs(directories, input.log_bytes, |targets| {
                    input.source.restore(options, config.members().to_vec(), targets)
                })
            },
        )
    }

    /// Like [`ClusterDir::restore`], but with the keys and leases of another system. Also returns the new revision.
    /// `now_ms` is the time in milliseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Restore`] if the data cannot be imported or written, and [`RestoreError::Setup`] if
    /// `path` is not empty.
    pub fn create_from_import<A: Clone + Into<Address>>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        data: &ImportedKvData,
        now_ms: u64,
    ) -> Result<(Self, Revision), RestoreError> {
        let log_bytes = data.keys.iter().flat_map(|item| &item.value).map(|value| value.len() as u64).sum();
        Self::create_with_data(
            path,
            addresses,
            validity,
            InitialClusterData::Restored,
            |config, directories| {
                let cluster = ClusterId(directories[0].1.cluster_id);
                fill_data_dirs(directories, log_bytes, |targets| {
                    Ok(data.import(cluster, config, now_ms, targets)?)
                })
            },
        )
    }
}

/// Creates the data directories, and gives them their identities once `fill` has completed all of them.
fn fill_data_dirs<T>(
    directories: &[(PathBuf, BrokerIdentity)],
    log_bytes: u64,
    fill: impl FnOnce(&[RestoreTarget]) -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    let targets = directories
        .iter()
        .map(|(dir, identity)| new_target(data_dir::open_or_create(dir)?, identity, log_bytes));
    let targets = targets.collect::<Result<Vec<_>, _>>()?;
    let filled = fill(&targets)?;
    for target in targets {
        BrokerIdentity::create(&*target.disk, &target.identity).map_err(SetupError::from)?;
    }
    Ok(filled)
}

/// Returns a target with a new incarnation. A small log gets small segments, because its broker may have a small disk.
pub(super) fn new_target(
    disk: MmapDisk,
    identity: &BrokerIdentity,
    log_bytes: u64,
) -> Result<RestoreTarget, SetupError> {
    Ok(RestoreTarget {
        disk: Arc::new(disk),
        identity: BrokerIdentity { incarnation: Some(random_bytes()?), ..identity.clone() },
        segment_bytes: default_segment_bytes(log_bytes.saturating_mul(8)),
    })
}
