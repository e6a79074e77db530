//! Idempotent file operations on a log and its rotated files.
//!
//! ```text
//!   shop.log                    the program writes here
//!   shop.log-20261220           what it had written when this period started
//!   shop.log-20261219.gz
//! ```
//!
//! Every run computes the same name for a period. If a run is killed halfway, the next run can therefore tell from the
//! file names which operations are done, and perform the rest.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, OpenOptionsExt as _, fchown},
    },
    path::{Path, PathBuf},
    time::SystemTime,
};

use rustix::{
    fs::{CWD, FlockOperation, OFlags, RenameFlags, flock, renameat_with},
    io::Errno,
    process::geteuid,
};

use crate::platform::proc_files::files_open_for_writing;

/// Suffix of compressed files.
const GZIP_SUFFIX: &str = ".gz";
/// Number of bytes compared at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// The result of rotating a log in this period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RotateOutcome {
    /// The log was renamed or copied, by this run or an earlier one.
    Rotated,
    /// The log is empty.
    Empty,
    /// The log does not exist.
    Absent,
    /// The path is a directory, a socket or another special file.
    NotAFile,
}

/// The cutoff for deleting old rotated files. A file is deleted only if both the period in its name and its
/// modification time are before the cutoff. Neither suffices alone: the program may still write to the file, and this
/// machine's clock may have been wrong.
#[derive(Clone, Debug)]
pub(super) struct RetentionCutoff {
    /// The first period whose files are kept.
    pub(super) first_kept_period: String,
    /// Files modified since this time are kept.
    pub(super) keep_modified_since: SystemTime,
}

impl RetentionCutoff {
    fn is_expired(&self, path: &Path) -> io::Result<bool> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let period = name.strip_suffix(GZIP_SUFFIX).unwrap_or(&name).rsplit('-').next().unwrap_or_default();
        // Compare only the digits that both period names have, because one may include the hour and the other not.
        let digits = period.len().min(self.first_kept_period.len());
        Ok(period[..digits] < self.first_kept_period[..digits]
            && fs::metadata(path)?.modified()? < self.keep_modified_since)
    }
}

/// The path of a log file.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogFile<'a>(pub(super) &'a Path);

impl LogFile<'_> {
    /// Returns the path of the log's rotated file for `period`.
    pub(super) fn rotated_path(self, period: &str) -> PathBuf {
        let mut name = self.0.as_os_str().to_owned();
        name.push(format!("-{period}"));
        name.into()
    }

    /// Returns whether a rotated file for `period` already exists, compressed or not.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(super) fn has_rotated_file(self, period: &str) -> io::Result<bool> {
        let taken = self.rotated_path(period);
        Ok(path_exists(&taken)? || path_exists(&gz_path(&taken))?)
    }

    /// Returns whether this path is a rotated file of one of `logs`.
    pub(super) fn is_rotated_from(self, logs: &[PathBuf]) -> bool {
        let of = |log: &PathBuf| self.0.as_os_str().as_bytes().strip_prefix(log.as_os_str().as_bytes());
        logs.iter().filter_map(of).any(|rest| rest.strip_prefix(b"-").is_some_and(is_period_suffix))
    }

    /// Renames the log to its name for `period`. If `recreate`, also creates an empty log with the same owner and
    /// permissions. No lines are lost: the program writes to the renamed file until it reopens its log.
    ///
    /// # Errors
    /// Returns any file system error. The operation is safe to retry.
    pub(super) fn rotate_by_rename(self, period: &str, recreate: bool) -> io::Result<RotateOutcome> {
        let _lock = lock_log(self.0)?;
        let taken = self.rotated_path(period);
        if !path_exists(&taken)? {
            match fs::metadata(self.0) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(RotateOutcome::Absent),
                Err(error) => return Err(error),
                Ok(found) if !found.is_file() => return Ok(RotateOutcome::NotAFile),
                Ok(found) if found.len() == 0 => return Ok(RotateOutcome::Empty),
                Ok(_) => {}
            }
            // A delayed run must not overwrite the rotated file with the new log file.
            match renameat_with(CWD, self.0, CWD, &taken, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => {}
                // Network file systems do not support `NOREPLACE`. As a fallback, create a hard link, and remove the
                // old name below.
                Err(Errno::INVAL) => match fs::hard_link(self.0, &taken) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    linked => linked?,
                },
                renamed => renamed?,
            }
        }

        if is_same_file(self.0, &taken)? {
            fs::remove_file(self.0)?;
        }
        if recreate {
            self.recreate_log(&taken)?;
        }
        sync_parent_dir(&taken)?;
        Ok(RotateOutcome::Rotated)
    }

    /// Creates an empty log, unless the program has already created one.
    fn recreate_log(self, taken: &Path) -> io::Result<()> {
        let Ok(before) = fs::metadata(taken) else { return Ok(()) };
        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.0);
        match created {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => {
                let created = created?;
                let now = created.metadata()?;
                if (before.uid(), before.gid()) != (now.uid(), now.gid()) {
                    // Use the descriptor: the path could refer to another file by now.
                    fchown(&created, Some(before.uid()), Some(before.gid()))?;
                }
                created.set_permissions(before.permissions())
            }
        }
    }

    /// Copies the log to its name for `period` and truncates it, for programs that cannot reopen their log. Lines
    /// written between the last read and the truncation are lost.
    ///
    /// # Errors
    /// Returns any file system error. The operation is safe to retry.
    pub(super) fn rotate_by_copy_truncate(self, period: &str) -> io::Result<RotateOutcome> {
        let taken = self.rotated_path(period);
        if fs::metadata(self.0).is_ok_and(|found| !found.is_file()) {
            return Ok(RotateOutcome::NotAFile);
        }

        let _lock = lock_log(self.0)?;
        // Do not follow symlinks: a user with write access to the directory could have planted one that points to a
        // file of the rotating user.
        let no_link = OFlags::NOFOLLOW.bits().cast_signed();
        let mut log = match OpenOptions::new().read(true).write(true).custom_flags(no_link).open(self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(RotateOutcome::Absent),
            log => log?,
        };
        let before = log.metadata()?;
        let is_started = path_exists(&taken)?;
        if !is_started && (before.len() == 0 || path_exists(&gz_path(&taken))?) {
            return Ok(if before.len() == 0 { RotateOutcome::Empty } else { RotateOutcome::Rotated });
        }

        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600).custom_flags(no_link);
        let mut copy = options.open(&taken)?;
        // If the log does not start with the contents of the copy, it has already been truncated.
        if is_started && !starts_with_file(&mut log, &mut copy)? {
            return Ok(RotateOutcome::Rotated);
        }

        let mut take = || {
            log.seek(SeekFrom::Start(copy.metadata()?.len()))?;
            io::copy(&mut log, &mut copy)?;
            copy.set_permissions(before.permissions())?;
            copy.sync_all()?;
            sync_parent_dir(&taken)?;
            // Copy what was written during the fsync.
            io::copy(&mut log, &mut copy).map(drop)
        };

        if let Err(error) = take() {
            // Remove the incomplete copy: the log file still has all the data, and its program needs the disk space.
            fs::remove_file(&taken)?;
            return Err(error);
        }
        log.set_len(0)?;
        Ok(RotateOutcome::Rotated)
    }

    /// Returns the log's rotated files, oldest first.
    fn rotated_files(self) -> io::Result<Vec<PathBuf>> {
        let directory =
            self.0.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let name = [self.0.file_name().unwrap_or_default().as_bytes(), b"-"].concat();
        let mut taken = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?.file_name();
            if entry.as_bytes().strip_prefix(&name[..]).is_some_and(is_period_suffix) {
                taken.push(directory.join(entry));
            }
        }

        taken.sort_unstable();
        Ok(taken)
    }

    /// Returns the uncompressed rotated files, split into those in use and the others. Ignores the `skip_newest` newest
    /// rotated files.
    pub(super) fn partition_uncompressed_in_use(
        self,
        skip_newest: usize,
    ) -> io::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
        let taken = self.rotated_files()?;
        let plain = taken[..taken.len().saturating_sub(skip_newest)].iter();
        let plain = plain.filter(|path| path.extension().is_none_or(|extension| extension != "gz"));
        Ok(partition_open_for_writing(plain.cloned().collect()))
    }

    /// Deletes all rotated files except the newest `kept`, and also those older than `oldest`. Returns the files that
    /// were spared because they are in use.
    ///
    /// # Errors
    /// Returns any file system error. The operation is safe to retry.
    pub(super) fn prune_rotated_files(
        self,
        kept: usize,
        oldest: Option<&RetentionCutoff>,
    ) -> io::Result<Vec<PathBuf>> {
        let taken = self.rotated_files()?;
        // Count periods, not files: a run killed during compression may have left both the original and the `.gz` file
        // of a period.
        let period = |path: &PathBuf| {
            let name = path.as_os_str().as_bytes();
            name.strip_suffix(GZIP_SUFFIX.as_bytes()).unwrap_or(name).to_vec()
        };
        let periods: Vec<_> = taken.chunk_by(|one, next| period(one) == period(next)).collect();
        let excess = periods.len().saturating_sub(kept);

        let mut old = Vec::new();
        for (at, files) in periods.into_iter().enumerate() {
            for path in files {
                if at < excess || oldest.map_or(Ok(false), |oldest| oldest.is_expired(path))? {
                    old.push(path.clone());
                }
            }
        }

        let (in_use, free) = partition_open_for_writing(old);
        free.iter().try_for_each(fs::remove_file)?;
        Ok(in_use)
    }
}

/// Splits the files into those that a process has open for writing, and the others. If several programs share a log,
/// one may not have reopened it. Only root sees the processes of other users.
fn partition_open_for_writing(paths: Vec<PathBuf>) -> (Vec<PathBuf>, Vec<PathBuf>) {
    if paths.is_empty() {
        return Default::default();
    }

    let written = files_open_for_writing();
    paths
        .into_iter()
        .partition(|path| fs::metadata(path).is_ok_and(|file| written.contains(&(file.dev(), file.ino()))))
}

/// Converts a path to text. Bytes that are not UTF-8 are escaped like `\xfc`, so that different paths stay different.
pub(super) fn path_text(path: &Path) -> String {
    let chunks = path.as_os_str().as_bytes().utf8_chunks();
    chunks.map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect()
}

/// Returns whether `end` is the suffix of a rotated file: a period name, optionally followed by `.gz`.
fn is_period_suffix(end: &[u8]) -> bool {
    let period = end.strip_suffix(GZIP_SUFFIX.as_bytes()).unwrap_or(end);
    [8, 10].contains(&period.len()) && period.iter().all(u8::is_ascii_digit)
}

/// Locks a log against other runs on this machine until the returned file is closed. Without the lock, a run that was
/// suspended while copying would later resume and truncate the log. Returns `None` if the log cannot be opened or its
/// file system does not support locks.
fn lock_log(log: &Path) -> io::Result<Option<File>> {
    // Open without blocking, in case the path is a FIFO that has no writer.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let Ok(file) = OpenOptions::new().read(true).custom_flags(flags).open(log) else { return Ok(None) };
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => {
            let message = "another `sequor rotate` on this machine is working on it, or is suspended: wait for it, \
                or kill it";
            Err(io::Error::new(io::ErrorKind::WouldBlock, message))
        }
        Err(_) => Ok(None),
        Ok(()) => Ok(Some(file)),
    }
}

/// Resolves symlinks in the last component of a path, even if the target does not exist. Another user's symlink is
/// followed only to that user's files, because root may rotate logs in a directory that others can write to.
pub(super) fn resolve_symlinks(path: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    // Follow at most 40 symlinks, as Linux does.
    for _ in 0..40 {
        let Ok(target) = fs::read_link(&path) else { break };
        let owner = fs::symlink_metadata(&path)?.uid();
        let own = geteuid().as_raw();
        if ![0, own].contains(&owner) && !fs::metadata(&path).is_ok_and(|file| file.uid() == owner) {
            break;
        }
        path = path.parent().unwrap_or(Path::new("/")).join(target);
    }
    Ok(path)
}

pub(super) fn gz_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(GZIP_SUFFIX);
    name.into()
}

fn path_exists(path: &Path) -> io::Result<bool> {
    fs::exists(path)
}

/// Returns whether two paths refer to the same file.
fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
    let file = |path| match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(|found| Some((found.dev(), found.ino()))),
    };
    let one = file(one)?;
    let other = file(other)?;
    Ok(one.is_some() && one == other)
}

/// Returns whether `file` starts with the entire contents of `start`.
fn starts_with_file(file: &mut File, start: &mut File) -> io::Result<bool> {
    let mut found = vec![0; CHUNK_BYTES];
    let mut expected = vec![0; CHUNK_BYTES];
    file.rewind()?;
    start.rewind()?;

    loop {
        let count = start.read(&mut expected)?;
        if count == 0 {
            return Ok(true);
        }
        match file.read_exact(&mut found[..count]) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            read => read?,
        }
        if found[..count] != expected[..count] {
            return Ok(false);
        }
    }
}

/// Fsyncs the parent directory of `path`, so that its entries survive a power failure.
pub(super) fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::{
        ffi::OsStr, fs::Permissions, io::Write as _, os::unix::fs::PermissionsExt as _, time::Duration,
    };

    use super::*;

    const ROTATE_METHODS: [fn(LogFile<'_>, &str) -> io::Result<RotateOutcome>; 2] =
        [|log, period| log.rotate_by_rename(period, true), |log, period| log.rotate_by_copy_truncate(period)];

    /// Creates a temporary directory with a log that contains `text`.
    fn create_temp_log(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shop.log");
        fs::write(&path, text).unwrap();
        (dir, path)
    }

    #[test]
    fn rename_is_idempotent_within_a_period() {
        let (_dir, path) = create_temp_log("one\n");
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let mut program = OpenOptions::new().append(true).open(&path).unwrap();
        assert_eq!(LogFile(&path).rotate_by_rename("20261220", true).unwrap(), RotateOutcome::Rotated);
        program.write_all(b"two\n").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);

        fs::write(&path, "three\n").unwrap();
        assert_eq!(LogFile(&path).rotate_by_rename("20261220", true).unwrap(), RotateOutcome::Rotated);
        assert_eq!(fs::read_to_string(LogFile(&path).rotated_path("20261220")).unwrap(), "one\ntwo\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "three\n");

        fs::remove_file(&path).unwrap();
        LogFile(&path).rotate_by_rename("20261220", true).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"", "a run killed before creating the new log is completed");
    }

    #[test]
    fn no_create_leaves_no_empty_log_and_old_files_expire_by_age() {
        let (_dir, path) = create_temp_log("one\n");
        assert_eq!(LogFile(&path).rotate_by_rename("20261220", false).unwrap(), RotateOutcome::Rotated);
        assert!(!path.exists());
        assert_eq!(
            LogFile(&path).rotate_by_rename("20261220", false).unwrap(),
            RotateOutcome::Rotated,
            "a retry after a kill succeeds"
        );

        fs::write(LogFile(&path).rotated_path("2026121923"), "").unwrap();
        let prune = |period: &str, written| {
            LogFile(&path)
                .prune_rotated_files(
                    usize::MAX,
                    Some(&RetentionCutoff {
                        first_kept_period: period.to_owned(),
                        keep_modified_since: written,
                    }),
                )
                .unwrap();
        };
        prune("20261220", SystemTime::now() + Duration::from_secs(60));
        assert_eq!(LogFile(&path).rotated_files().unwrap(), [LogFile(&path).rotated_path("20261220")]);

        prune("2026122100", SystemTime::UNIX_EPOCH);
        assert_eq!(LogFile(&path).rotated_files().unwrap().len(), 1, "its program still writes to it");
        prune("2026122100", SystemTime::now() + Duration::from_secs(60));
        assert!(LogFile(&path).rotated_files().unwrap().is_empty());
    }

    #[test]
    fn rename_recovers_from_a_kill_between_link_and_unlink() {
        let (_dir, path) = create_temp_log("one\n");
        fs::hard_link(&path, LogFile(&path).rotated_path("20261220")).unwrap();
        assert_eq!(LogFile(&path).rotate_by_rename("20261220", true).unwrap(), RotateOutcome::Rotated);
        assert_eq!(fs::read(&path).unwrap(), b"");
        assert_eq!(fs::read_to_string(LogFile(&path).rotated_path("20261220")).unwrap(), "one\n");
    }

    #[test]
    fn empty_or_missing_log_is_skipped() {
        let (_dir, path) = create_temp_log("");
        let absent = path.with_extension("none");
        for rotate in ROTATE_METHODS {
            assert_eq!(rotate(LogFile(&path), "20261220").unwrap(), RotateOutcome::Empty);
            assert_eq!(rotate(LogFile(&absent), "20261220").unwrap(), RotateOutcome::Absent);
        }
        assert!(LogFile(&path).rotated_files().unwrap().is_empty());
    }

    #[test]
    fn directories_and_rotated_files_are_not_treated_as_logs() {
        let (dir, path) = create_temp_log("one\n");
        for rotate in ROTATE_METHODS {
            assert_eq!(rotate(LogFile(dir.path()), "20261220").unwrap(), RotateOutcome::NotAFile);
        }

        let logs = [path.clone()];
        assert!(
            LogFile(&LogFile(&path).rotated_path("20261220")).is_rotated_from(&logs)
                && !LogFile(&path).is_rotated_from(&logs)
        );
        assert!(LogFile(&gz_path(&LogFile(&path).rotated_path("20261220"))).is_rotated_from(&logs));
        assert!(!LogFile(&LogFile(&path).rotated_path("backup")).is_rotated_from(&logs));
    }

    #[test]
    fn symlink_resolves_to_its_log() {
        let (dir, path) = create_temp_log("one\n");
        let link = dir.path().join("link.log");
        std::os::unix::fs::symlink("shop.log", &link).unwrap();
        assert_eq!(resolve_symlinks(&link).unwrap(), path);
        fs::remove_file(&path).unwrap();
        assert_eq!(resolve_symlinks(&link).unwrap(), path, "the program has not recreated the log yet");
    }

    #[test]
    fn copy_does_not_write_through_a_planted_symlink() {
        let (dir, path) = create_temp_log("one\n");
        let elsewhere = dir.path().join("elsewhere");
        std::os::unix::fs::symlink(&elsewhere, LogFile(&path).rotated_path("20261220")).unwrap();
        LogFile(&path).rotate_by_copy_truncate("20261220").unwrap_err();
        assert!(!elsewhere.exists());
        assert_eq!(fs::read_to_string(&path).unwrap(), "one\n");
    }

    #[test]
    fn interrupted_copy_is_completed_from_any_point() {
        let text = "a line\n".repeat(20_000);
        for copied in [0, 1, 70_000, text.len()] {
            let (_dir, path) = create_temp_log(&text);
            fs::write(LogFile(&path).rotated_path("20261220"), &text[..copied]).unwrap();
            assert_eq!(LogFile(&path).rotate_by_copy_truncate("20261220").unwrap(), RotateOutcome::Rotated);
            assert_eq!(
                fs::read_to_string(LogFile(&path).rotated_path("20261220")).unwrap(),
                text,
                "{copied}"
            );
            assert_eq!(fs::read(&path).unwrap(), b"");
        }

        // The run was killed after truncating the log, and the program has written to it since.
        let (_dir, path) = create_temp_log("later\n");
        fs::write(LogFile(&path).rotated_path("20261220"), &text).unwrap();
        LogFile(&path).rotate_by_copy_truncate("20261220").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "later\n");
        assert_eq!(fs::read_to_string(LogFile(&path).rotated_path("20261220")).unwrap(), text);
    }

    #[test]
    fn log_locked_by_another_run_is_not_rotated() {
        let (_dir, path) = create_temp_log("one\n");
        let other = lock_log(&path).unwrap();
        for rotate in ROTATE_METHODS {
            assert_eq!(rotate(LogFile(&path), "20261220").unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
        drop(other);
        assert_eq!(LogFile(&path).rotate_by_copy_truncate("20261220").unwrap(), RotateOutcome::Rotated);
    }

    #[test]
    fn oldest_rotated_files_are_compressed_and_pruned() {
        let (dir, path) = create_temp_log("now\n");
        let of = |name: &str| dir.path().join(name);
        for day in 10..15 {
            fs::write(LogFile(&path).rotated_path(&format!("202612{day}")), format!("{day}\n")).unwrap();
        }

        for other in ["shop.log-backup", "shop.log-2026", "shop.log.1", "other.log-20261210"] {
            fs::write(of(other), "precious").unwrap();
        }

        let in_latin_1 = dir.path().join(OsStr::from_bytes(b"m\xfcller.log"));
        fs::write(LogFile(&in_latin_1).rotated_path("20261210"), "").unwrap();
        assert_eq!(LogFile(&in_latin_1).rotated_files().unwrap().len(), 1);

        for old in LogFile(&path).partition_uncompressed_in_use(1).unwrap().1 {
            fs::rename(&old, gz_path(&old)).unwrap();
        }
        assert_eq!(LogFile(&path).partition_uncompressed_in_use(1).unwrap(), Default::default());
        assert!(of("shop.log-20261213.gz").exists() && of("shop.log-20261214").exists());

        fs::write(of("shop.log-20261213"), "it is compressed already").unwrap();
        LogFile(&path).prune_rotated_files(3, None).unwrap();
        fs::remove_file(of("shop.log-20261213")).unwrap();
        let skip_newest: Vec<_> = LogFile(&path).rotated_files().unwrap();
        assert_eq!(
            skip_newest,
            [of("shop.log-20261212.gz"), of("shop.log-20261213.gz"), of("shop.log-20261214")]
        );
        assert!(
            of("shop.log-backup").exists() && of("shop.log.1").exists() && of("other.log-20261210").exists()
        );
    }
}
