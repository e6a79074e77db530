//! Restores each broker on its own machine, into its own volume.
//!
//! ```text
//!   any machine:   backup ──► certificates, configuration, and a plan in place of each data directory
//!   each machine:  backup + plan ──► the data directory
//! ```
//!
//! A plan fixes all inputs of the restore, and its result. It has no identity file, so no broker can bootstrap from it
//! without the data. It also fixes the first fencing token, and is therefore deleted once it is executed.

use std::{fs, path::Path};

use sequor_protocol::backup::BackupMetadata;
use sequor_state::cluster::initial_state::Member;
use sequor_transport::address::Address;
use sequor_wal::{
    BrokerIdentity, FileSection, IoPriority, disk::read_only::ReadOnlyDisk, sections_file::MultiSectionFile,
};
use serde::{Deserialize, Serialize};

use super::{
    CertificateValidity, ClusterDir, InitialClusterData, RestoreError, RestoreInput, SetupError, data_dir,
};
use crate::core::applied_state::restore::{RestoreOptions, RestorePoint, RestoreReport};

pub(super) const PLAN_FILE: &str = "restore-plan";
/// The only section of the file. Another layout gets another id.
const PLAN_SECTION: u32 = 1;

/// Everything that one broker's machine needs for a restore, apart from the backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestorePlan {
    cluster_id: [u8; 16],
    timeline_id: [u8; 16],
    /// The id of the broker.
    pub broker_id: u64,
    members: Vec<Member>,
    options: RestoreOptions,
    backup: Option<BackupMetadata>,
    fingerprint: (u64, u32),
}

/// Returns the hash of the restored state, and the chained checksum of the restored log.
fn fingerprint(report: &RestoreReport) -> (u64, u32) {
    (report.restored.state().hash(), report.restored.last_entry().chained_crc)
}

impl ClusterDir {
    /// Like [`ClusterDir::restore`], but writes a [`RestorePlan`] for each broker instead of its data.
    ///
    /// # Errors
    ///
    /// Fails like [`ClusterDir::restore`].
    pub fn plan_restore<A: Clone + Into<Address>>(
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
                let backup = input.source.backup;
                let report = input.source.restore(options, config.members().to_vec(), &[])?;
                for (dir, identity) in directories {
                    let plan = RestorePlan {
                        cluster_id: identity.cluster_id,
                        timeline_id: identity.timeline_id,
                        broker_id: identity.broker_id,
                        members: config.members().to_vec(),
                        options: options.clone(),
                        backup,
                        fingerprint: fingerprint(&report),
                    };
                    plan.save(dir)?;
                }
                Ok(report)
            },
        )
    }
}

impl RestorePlan {
    fn save(&self, dir: &Path) -> Result<(), SetupError> {
        let content = postcard::to_stdvec(self).expect("a plan has a known length");
        let file = MultiSectionFile { sections: vec![FileSection::new(PLAN_SECTION, content)] };
        let saved = file.save(&data_dir::open_or_create(dir)?, PLAN_FILE, &IoPriority::high());
        saved.map_err(|error| SetupError::Write {
            path: dir.join(PLAN_FILE),
            source: std::io::Error::other(error),
        })
    }

    /// Reads the plan in a directory that [`ClusterDir::plan_restore`] has created for a broker.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::NoPlan`] if the plan is missing or unreadable.
    pub fn load(dir: &Path) -> Result<Self, RestoreError> {
        let no_plan = |source| RestoreError::NoPlan { dir: dir.to_path_buf(), source };
        let disk = ReadOnlyDisk::open(dir).map_err(|error| no_plan(dir.exists().then(|| error.into())))?;
        let file = MultiSectionFile::load(&disk, PLAN_FILE).map_err(|error| no_plan(Some(error.into())))?;
        file.and_then(|file| postcard::from_bytes(&file.section(PLAN_SECTION)?).ok())
            .ok_or_else(|| no_plan(None))
    }

    /// Returns the point before which the restore stops, or `None` if it restores everything.
    #[must_use]
    pub fn point(&self) -> Option<RestorePoint> {
        self.options.until
    }

    /// Creates the broker's data directory `data`. Starts over if an earlier call was interrupted.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::PlanMismatch`] if the input or the result differs from the plan. Otherwise fails like
    /// [`ClusterDir::restore`].
    pub fn execute(&self, input: RestoreInput<'_>, data: &Path) -> Result<(), RestoreError> {
        if input.source.backup != self.backup {
            return Err(RestoreError::PlanMismatch);
        }

        let Self { cluster_id, timeline_id, broker_id, .. } = *self;
        let identity = BrokerIdentity { cluster_id, timeline_id, broker_id, incarnation: None };
        data_dir::create_restored(data, &identity, input.log_bytes, |target| {
            let report = input.source.restore(&self.options, self.members.clone(), target)?;
            if fingerprint(&report) == self.fingerprint { Ok(()) } else { Err(RestoreError::PlanMismatch) }
        })
    }

    /// Deletes the executed plan in `dir`.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error, for example if the directory is mounted read-only.
    pub fn delete(dir: &Path) -> std::io::Result<()> {
        fs::remove_file(dir.join(PLAN_FILE))
    }
}
