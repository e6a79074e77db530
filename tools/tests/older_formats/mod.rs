//! Commands refuse the data of builds before 0.1.0, and change nothing in it. 0.1.0-rc.1 wrote `level-2.backup`.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use sequor_state::{feature_level::FEATURE_LEVEL_MIN, sections::encode_level_section};
use sequor_wal::{Checkpoint, IoPriority, disk::mmap::MmapDisk};

use crate::cluster::{free_listen_addresses, sequor, stderr_of, wait_for};

/// Returns the content of every file below `dir`.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(read_files(&path));
        } else {
            files.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    files
}

fn assert_refused_without_changes(dir: &Path, line: &str) {
    let before = read_files(dir);
    let mut child = sequor().current_dir(dir).args(line.split(' ')).stderr(Stdio::piped()).spawn().unwrap();
    let status = wait_for("the command to exit", || child.try_wait().unwrap());
    let stderr = stderr_of(&child.wait_with_output().unwrap());
    assert!(!status.success() && stderr.contains("a build before sequor 0.1.0"), "{line}: {stderr}");
    assert!(read_files(dir) == before, "`{line}` has changed a file");
}

#[test]
fn older_data_directory_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let init = ["certs", "init", "old", "--brokers", "1", "--listen", &free_listen_addresses(1)];
    assert!(sequor().current_dir(dir.path()).args(init).output().unwrap().status.success());

    let disk = MmapDisk::open(dir.path().join("old/broker-1")).unwrap();
    let mut checkpoint = Checkpoint::load(&disk, 0).unwrap().unwrap();
    let old_level = encode_level_section(FEATURE_LEVEL_MIN - 1);
    checkpoint.sections.retain(|section| section.id != old_level.id);
    checkpoint.sections.push(old_level);
    checkpoint.save(&disk, &IoPriority::high()).unwrap();
    drop(disk);

    for line in ["serve --config old/broker-1.toml", "dev --data old", "wal repair old/broker-1 --from ."] {
        assert_refused_without_changes(dir.path(), line);
    }
}

#[test]
fn older_backup_is_refused_and_nothing_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("old"), include_bytes!("level-2.backup")).unwrap();
    for line in ["backup verify old", "restore old restored"] {
        assert_refused_without_changes(dir.path(), line);
    }
}
