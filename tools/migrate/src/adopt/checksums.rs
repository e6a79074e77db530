//! Computes the checksums that other tools store in their histories.

use std::{collections::BTreeMap, fs, io, path::Path};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sequor_migrate_state::MigrationScript;
use sha2::{Digest as _, Sha256, Sha384};

use crate::{
    migration_files::{MigrationDirectory, normalize_name},
    placeholders::Placeholders,
    target_database::foreign_formats::ChecksumAlgorithm,
};

/// The checksums that the unchanged script can have, by its name.
pub(super) type Checksums = BTreeMap<String, Vec<String>>;

/// Converts the line endings of a file. Git may have checked it out with other ones for the tool.
type Conversion = fn(&str) -> String;

const CONVERSIONS: [Conversion; 3] = [
    str::to_owned,
    |text| text.replace("\r\n", "\n"),
    |text| text.replace("\r\n", "\n").replace('\n', "\r\n"),
];

/// Computes a tool's checksums of all scripts.
///
/// # Errors
/// Fails if a file cannot be read.
pub(super) fn compute_checksums(
    algorithm: ChecksumAlgorithm,
    directory: &MigrationDirectory,
    placeholders: &Placeholders,
) -> io::Result<Checksums> {
    let checksum: &dyn Fn(&MigrationScript, &str) -> String = match algorithm {
        ChecksumAlgorithm::CumulativeSha256 => return cumulative_checksums(&directory.root),
        ChecksumAlgorithm::Sha256 => &|_, text| hex::encode(Sha256::digest(text)),
        ChecksumAlgorithm::Sha384 => &|_, text| hex::encode(Sha384::digest(text)),
        ChecksumAlgorithm::ScriptDigest => &|script, _| placeholders.digest(script),
        // Flyway substitutes the placeholders first only for a repeatable script.
        ChecksumAlgorithm::Crc32OfLines => {
            &|script, text| match placeholders.substitute(&script.name, text) {
                Ok(substituted) if script.is_repeatable() => crc32_of_lines(&substituted),
                _ => crc32_of_lines(text),
            }
        }
    };
    let of_script = |script: &MigrationScript| {
        let text = fs::read_to_string(&directory.paths[&script.name])?;
        Ok((script.name.clone(), CONVERSIONS.map(|convert| checksum(script, &convert(&text))).into()))
    };
    directory.scripts.iter().map(of_script).collect()
}

fn crc32_of_lines(text: &str) -> String {
    let lines = text.trim_start_matches('\u{feff}').replace(['\r', '\n'], "");
    crc32fast::hash(lines.as_bytes()).cast_signed().to_string()
}

/// Computes the checksums of Atlas. Each covers the names and contents of all files up to that one, also of those that
/// sequor ignores.
fn cumulative_checksums(directory: &Path) -> io::Result<Checksums> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "sql") {
            files.insert(entry.file_name().to_string_lossy().into_owned(), fs::read_to_string(entry.path())?);
        }
    }

    let mut checksums = Checksums::new();
    for convert in CONVERSIONS {
        let mut hasher = Sha256::new();
        for (file, text) in &files {
            hasher.update(file);
            if !text.lines().next().is_some_and(|line| line.contains("atlas:sum ignore")) {
                hasher.update(convert(text));
            }
            let script = normalize_name(file.trim_end_matches(".sql"));
            checksums.entry(script).or_default().push(STANDARD.encode(hasher.clone().finalize()));
        }
    }
    Ok(checksums)
}
