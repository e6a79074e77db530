//! Disks that can fill up. Each broker gets its own file system in an image file.
//!
//! To fill a disk, a filler file next to the broker's data takes all remaining space.

use std::{
    io,
    path::{Path, PathBuf},
    process::Stdio,
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use sequor_cli::local_cluster::cluster::LocalCluster;
use sequor_cli_common::exit_codes::{CliError, CliExitCode, wrap_action_error};
use sequor_client::protocol::BrokerId;
use tokio::process::Command;

/// Size of an image in bytes. The file is sparse.
const IMAGE_BYTES: u64 = 8 << 30;

/// Name of the file that takes up all free space to simulate a full disk.
const FILLER: &str = "filling";
/// The range of allocation sizes in bytes that are tried when filling a disk.
const ALLOCATION_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 30;

/// One broker's disk.
#[derive(Debug)]
struct BrokerDisk {
    broker: BrokerId,
    mount: PathBuf,
}

/// The disks of all brokers. They are unmounted on drop.
#[derive(Debug)]
pub(super) struct BrokerDisks {
    disks: Vec<BrokerDisk>,
}

impl BrokerDisks {
    /// Moves the data of brokers that have not been started yet to their own disks.
    ///
    /// # Errors
    /// Fails if an image cannot be created or mounted, which needs root and loop devices.
    pub(super) async fn create_and_mount(cluster: &mut LocalCluster) -> Result<Self, CliError> {
        let mut disks = Self { disks: Vec::new() };
        for broker in cluster.broker_ids() {
            let path_of = |name: &str| cluster.dir().join(format!("{name}-{broker}"));
            let image = path_of("image");
            let mount = path_of("disk");
            let file = std::fs::File::create(&image).and_then(|file| file.set_len(IMAGE_BYTES));
            file.map_err(wrap_action_error("create a disk image"))?;
            std::fs::create_dir(&mount).map_err(wrap_action_error("create a directory"))?;

            let format = ["-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0"];
            run_program("mkfs.ext4", format.map(Path::new).into_iter().chain([&*image])).await?;
            run_program("mount", [Path::new("-o"), Path::new("loop"), &image, &mount]).await?;
            let data = mount.join("data");
            disks.disks.push(BrokerDisk { broker, mount });

            let before = cluster.data_dir(broker);
            run_program("cp", [Path::new("-a"), &before, &data]).await?;
            cluster.set_config_override(broker, "data", data.to_string_lossy());
        }
        Ok(disks)
    }

    /// Fills the disks of these brokers.
    ///
    /// # Errors
    /// Fails if a filler file cannot be created or extended.
    pub(super) fn fill_to_capacity(&self, brokers: &[BrokerId]) -> Result<(), CliError> {
        let mut disks = self.disks.iter().filter(|disk| brokers.contains(&disk.broker));
        disks.try_for_each(|disk| {
            allocate_remaining_space(&disk.mount.join(FILLER)).map_err(wrap_action_error("fill a disk"))
        })
    }

    /// Removes the filler files from all disks.
    ///
    /// # Errors
    /// Fails if a filler file cannot be removed.
    pub(super) fn remove_filler_files(&self) -> Result<(), CliError> {
        self.disks.iter().try_for_each(BrokerDisk::remove_filler_file)
    }
}

impl BrokerDisk {
    fn remove_filler_file(&self) -> Result<(), CliError> {
        match std::fs::remove_file(self.mount.join(FILLER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(wrap_action_error("remove the filler file")(error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Drop for BrokerDisks {
    fn drop(&mut self) {
        for disk in &self.disks {
            // Unmount lazily, because a broker that is about to exit may still use the disk.
            let unmounted = std::process::Command::new("umount").arg("-l").arg(&disk.mount).status();
            if !unmounted.is_ok_and(|status| status.success()) {
                tracing::warn!(path = %disk.mount.display(), "cannot unmount a disk");
            }
        }
    }
}

/// Allocates all remaining space to a file, in ever smaller chunks.
fn allocate_remaining_space(path: &Path) -> io::Result<()> {
    let file = std::fs::File::create(path)?;
    let mut taken = 0;
    let mut chunk = *ALLOCATION_BYTES.end();
    while chunk >= *ALLOCATION_BYTES.start() {
        match fallocate(&file, FallocateFlags::empty(), taken, chunk) {
            Ok(()) => taken += chunk,
            Err(Errno::NOSPC) => chunk /= 2,
            // Retry after a signal.
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn run_program<'a>(program: &str, args: impl IntoIterator<Item = &'a Path>) -> Result<(), CliError> {
    let args: Vec<_> = args.into_iter().collect();
    let mut command = Command::new(program);
    let ran = command.args(&args).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = ran.map_err(wrap_action_error("run a disk image tool"))?;
    if output.status.success() {
        return Ok(());
    }

    let words = args.iter().map(|arg| arg.to_string_lossy());
    let command = std::iter::once(program.into()).chain(words).collect::<Vec<_>>().join(" ");
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(CliExitCode::Error.with_message(format!(
        "{command} failed with {}: {}",
        output.status,
        stderr.trim_end()
    )))
}
