//! Detects the physical sector size of a disk: its atomic write unit, as reported by the device.
//!
//! A disk may accept 512-byte writes but physically rewrite the surrounding 4096 bytes. A power failure during such a
//! write can corrupt neighbouring bytes that were already synced. Log blocks are therefore aligned to physical sectors
//! and never share one. The kernel reports the size in `/sys`, except for file systems that are not directly on a block
//! device: network, memory, overlay, Btrfs.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use crate::disk::{SECTOR_BYTES_MAX, SECTOR_BYTES_MIN};

/// The sysfs directory that describes block devices.
const SYSFS_BLOCK: &str = "/sys/dev/block";

/// Returns the physical sector size in bytes (a power of two) of the disk that holds `directory`, or
/// [`SECTOR_BYTES_MIN`] if the kernel reports none.
pub(crate) fn physical_sector_bytes(directory: &Path) -> u32 {
    let device = fs::metadata(directory).map(|metadata| metadata.dev());
    let reported_size = device.ok().and_then(|device| {
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        reported_sector_bytes(Path::new(SYSFS_BLOCK), &format!("{major}:{minor}"))
    });
    reported_size.unwrap_or(SECTOR_BYTES_MIN)
}

/// Returns the sector size that the kernel reports for a device, if it is valid.
fn reported_sector_bytes(system: &Path, device: &str) -> Option<u32> {
    let device = system.join(device);
    // A partition has no `queue` directory in sysfs. Its parent directory belongs to the whole disk, which has one.
    let queues = [device.join("queue"), device.join("../queue")];
    let text = queues.iter().find_map(|queue| fs::read_to_string(queue.join("physical_block_size")).ok())?;
    let bytes: u32 = text.trim().parse().ok()?;
    (bytes.is_power_of_two() && (SECTOR_BYTES_MIN..=SECTOR_BYTES_MAX).contains(&bytes)).then_some(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test")]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn partition_has_the_sector_size_of_its_disk() {
        let system = tempfile::tempdir().unwrap();
        let disk = system.path().join("devices/vda");
        fs::create_dir_all(disk.join("vda1")).unwrap();
        fs::create_dir(disk.join("queue")).unwrap();
        fs::write(disk.join("queue/physical_block_size"), "4096\n").unwrap();
        symlink(&disk, system.path().join("254:0")).unwrap();
        symlink(disk.join("vda1"), system.path().join("254:1")).unwrap();

        let reported_size = |device| reported_sector_bytes(system.path(), device);
        assert_eq!(
            (reported_size("254:0"), reported_size("254:1"), reported_size("254:2")),
            (Some(4096), Some(4096), None)
        );
    }

    #[test]
    fn invalid_sector_sizes_are_ignored() {
        let system = tempfile::tempdir().unwrap();
        let queue = system.path().join("8:0/queue");
        fs::create_dir_all(&queue).unwrap();
        for nonsense in ["", "0", "256", "4095", "131072", "4 KiB"] {
            fs::write(queue.join("physical_block_size"), nonsense).unwrap();
            assert_eq!(reported_sector_bytes(system.path(), "8:0"), None, "{nonsense}");
        }
    }

    #[test]
    fn real_directory_has_a_valid_sector_size() {
        let bytes = physical_sector_bytes(tempfile::tempdir().unwrap().path());
        assert!(bytes.is_power_of_two() && (SECTOR_BYTES_MIN..=SECTOR_BYTES_MAX).contains(&bytes), "{bytes}");
    }
}
