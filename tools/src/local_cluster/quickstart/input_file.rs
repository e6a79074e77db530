//! The input file of a quickstart: its bytes, and its lines as `append` would split them.

use std::{fs::File, io::Read as _, path::Path};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    terminal::humanize::format_ungrouped_count,
};
use sequor_client::Record;
use tokio::io::BufReader;

use crate::records::{framing::RecordFraming, input_reader::InputReader};

/// Maximum size of the input in bytes. It is kept in memory to be compared with what is read back.
const INPUT_BYTES_MAX: u64 = 1 << 30;

/// The default input, which is bundled with sequor.
const UNICODE_DATA: &[u8] = include_bytes!("../../../data/UnicodeData.txt");

/// An input file, fully read into memory.
#[derive(Debug)]
pub(crate) struct InputFile {
    /// Name to display.
    pub(crate) display_name: String,
    /// The contents of the file.
    pub(crate) bytes: Vec<u8>,
    /// The records parsed from the file, one per line.
    pub(crate) lines: Vec<Record>,
}

impl InputFile {
    /// Reads `path`, or uses the bundled file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is too large, or has fewer than `min_lines` lines.
    pub(crate) async fn read(path: Option<&Path>, min_lines: usize) -> Result<Self, CliError> {
        let (display_name, bytes) = match path {
            Some(path) => (path.display().to_string(), read(path)?),
            None => ("UnicodeData.txt (comes with sequor)".to_owned(), UNICODE_DATA.to_vec()),
        };
        let lines = split_into_records(&bytes).await?;
        if lines.len() < min_lines {
            return Err(CliExitCode::Error.with_message(format!(
                "{display_name} has {}, but a quickstart needs at least {min_lines}, so that writes are in flight when the \
                 leader is killed",
                format_ungrouped_count(lines.len() as u64, "line")
            )));
        }
        Ok(Self { display_name, bytes, lines })
    }
}

async fn split_into_records(bytes: &[u8]) -> Result<Vec<Record>, CliError> {
    let mut lines = InputReader::new(BufReader::new(bytes), RecordFraming::plain_lines());
    let mut all = Vec::new();
    while let Some(line) = lines.next().await? {
        all.push(line);
    }
    Ok(all)
}

fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    let error_context = || format!("cannot read {}", path.display());
    let mut bytes = Vec::new();
    let file = File::open(path).context(error_context)?;
    let found = file.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes).context(error_context)?;
    if found as u64 > INPUT_BYTES_MAX {
        return Err(CliExitCode::Error.with_message(format!(
            "{} exceeds the quickstart limit of {INPUT_BYTES_MAX} bytes: use `append` and `tail` instead",
            path.display()
        )));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    const README: &str = include_str!("../../../data/README.md");
    const LICENCE: &str = include_str!("../../../data/LICENSE-UNICODE");

    #[test]
    fn bundled_data_readme_contains_the_licence_copyright() {
        let notice = LICENCE.lines().find(|line| line.starts_with("Copyright ©")).expect("it has a notice");
        assert!(README.contains(notice), "the README does not say: {notice}");
    }
}
