//! Disks that can lose power or fill up. Each broker gets its own file system in an image file.
//!
//! ```text
//!   broker ─► mounted ext4 ─► loop device ─► image-N, a file          synced data is in the file; data that is only
//!                                              │  copy                in the page cache of the mounted ext4 is not
//!                                              ▼
//!                                             next image-N ─► mounted in its place
//! ```
//!
//! The broker is paused while its image is copied, and the copy is retaken if the kernel wrote to the image in the
//! meantime. The copy is thus the disk's content at one instant, without any writes that had not reached it.
//!
//! To fill a disk, a filler file next to the broker's data takes all remaining space.

use std::{
    io,
    path::{Path, PathBuf},
    process::Stdio,
    time::SystemTime,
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
/// Maximum number of attempts to copy an image. The kernel writes to it only every few seconds.
const COPY_ATTEMPTS_MAX: usize = 20;

/// Name of the file that takes up all free space to simulate a full disk.
const FILLER: &str = "filling";
/// The range of allocation sizes in bytes that are tried when filling a disk.
const ALLOCATION_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 30;

/// One broker's disk.
#[derive(Debug)]
struct BrokerDisk {
    broker: BrokerId,
    image_path: PathBuf,
    mount: PathBuf,
    is_mounted: bool,
}

/// The disks of all brokers. They are unmounted on drop.
#[derive(Debug)]
pub(super) struct BrokerDisks {
    disks: Vec<BrokerDisk>,
    power_cut_count: u64,
}

impl BrokerDisks {
    /// Moves the data of brokers that have not been started yet to their own disks.
    ///
    /// # Errors
    /// Fails if an image cannot be created or mounted, which needs root and loop devices.
    pub(super) async fn create_and_mount(cluster: &mut LocalCluster) -> Result<Self, CliError> {
        let mut disks = Self { disks: Vec::new(), power_cut_count: 0 };
        for broker in cluster.broker_ids() {
            let path_of = |name: &str| cluster.dir().join(format!("{name}-{broker}"));
            let disk = BrokerDisk {
                broker,
                image_path: path_of("image"),
                mount: path_of("disk"),
                is_mounted: false,
            };
            let file = std::fs::File::create(&disk.image_path).and_then(|file| file.set_len(IMAGE_BYTES));
            file.map_err(wrap_action_error("create a disk image"))?;
            std::fs::create_dir(&disk.mount).map_err(wrap_action_error("create a directory"))?;

            let format = ["-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=0"];
            run_program("mkfs.ext4", format.map(Path::new).into_iter().chain([&*disk.image_path])).await?;
            disks.disks.push(disk);
            let disk = disks.disks.last_mut().expect("it was just added");
            disk.mount().await?;
            let before = cluster.data_dir(broker);
            let data = disk.mount.join("data");
            run_program("cp", [Path::new("-a"), &before, &data]).await?;

            // The initial data was durable in its original location, so it must be durable here too.
            run_program("sync", [Path::new("-f"), &data]).await?;
            cluster.set_config_override(broker, "data", data.to_string_lossy());
        }
        Ok(disks)
    }

    /// Copies the images of paused brokers, which gives the state after a power loss. The brokers restart from the
    /// copies after they are killed and [`BrokerDisks::restore_images`] is called.
    pub(super) async fn copy_images(&mut self, brokers: &[BrokerId]) -> Result<Vec<PathBuf>, CliError> {
        let mut copies = Vec::new();
        for disk in self.disks.iter().filter(|disk| brokers.contains(&disk.broker)) {
            self.power_cut_count += 1;
            let copy =
                disk.image_path.with_file_name(format!("image-{}-{}", disk.broker, self.power_cut_count));
            disk.copy_image(&copy).await?;
            copies.push(copy);
        }
        Ok(copies)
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

    /// Replaces the disks of stopped brokers with the copies.
    pub(super) async fn restore_images(
        &mut self,
        brokers: &[BrokerId],
        copies: Vec<PathBuf>,
    ) -> Result<(), CliError> {
        let disks = self.disks.iter_mut().filter(|disk| brokers.contains(&disk.broker));
        for (disk, copy) in disks.zip(copies) {
            disk.unmount().await?;
            std::fs::rename(copy, &disk.image_path).map_err(wrap_action_error("replace a disk image"))?;
            disk.mount().await?;
            // A power loss can bring back a filler file that was just removed.
            disk.remove_filler_file()?;
        }
        Ok(())
    }
}

impl BrokerDisk {
    async fn mount(&mut self) -> Result<(), CliError> {
        run_program("mount", [Path::new("-o"), Path::new("loop"), &self.image_path, &self.mount]).await?;
        self.is_mounted = true;
        Ok(())
    }

    async fn unmount(&mut self) -> Result<(), CliError> {
        run_program("umount", [&*self.mount]).await?;
        self.is_mounted = false;
        Ok(())
    }

    fn remove_filler_file(&self) -> Result<(), CliError> {
        match std::fs::remove_file(self.mount.join(FILLER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(wrap_action_error("remove the filler file")(error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    async fn copy_image(&self, to: &Path) -> Result<(), CliError> {
        for _ in 0..COPY_ATTEMPTS_MAX {
            let before = self.modified_at()?;
            run_program("cp", [Path::new("--sparse=always"), &self.image_path, to]).await?;
            if self.modified_at()? == before {
                return Ok(());
            }
        }

        let text =
            format!("the kernel wrote to {} during every attempt to copy it", self.image_path.display());
        Err(CliExitCode::Error.with_message(text))
    }

    /// Returns the image's modification time.
    fn modified_at(&self) -> Result<SystemTime, CliError> {
        let changed = std::fs::metadata(&self.image_path).and_then(|file| file.modified());
        changed.map_err(wrap_action_error("read the metadata of a disk image"))
    }
}

impl Drop for BrokerDisks {
    fn drop(&mut self) {
        for disk in self.disks.iter().filter(|disk| disk.is_mounted) {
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
