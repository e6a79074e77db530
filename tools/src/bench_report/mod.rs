//! The parts of a benchmark report, which `sequor bench` and `sequor-lab bench` share.
//!
//! | file | contents |
//! |---|---|
//! | `host_info.rs` | describes the host, and warns about conditions that distort the results |
//! | `svg_line_chart.rs` | renders a chart as SVG |
//! | `html_page.rs` | renders a page with text, tables and charts |
//!
//! This file writes the files of a report into its directory.

pub mod host_info;
pub mod html_page;
pub mod svg_line_chart;

use std::{
    fs,
    path::{Path, PathBuf},
};

use sequor_cli_common::exit_codes::{CliError, wrap_action_error};

/// File name of a report's page.
pub const PAGE_FILE: &str = "index.html";

/// Creates the report's directory and checks that it is writable. Call this before measuring, to fail early.
///
/// # Errors
/// Fails if the directory cannot be created, or if the page cannot be written into it.
pub fn prepare_report_dir(dir: &Path) -> Result<(), CliError> {
    let path = dir.join(PAGE_FILE);
    let probe = || {
        fs::create_dir_all(dir)?;
        if fs::exists(&path)? {
            // Leave an existing report unchanged until the new one replaces it.
            fs::OpenOptions::new().append(true).open(&path).map(drop)
        } else {
            tempfile::tempfile_in(dir).map(drop)
        }
    };
    probe().map_err(wrap_action_error(format_args!("write the report {}", path.display())))
}

/// Writes one file of a report into a prepared directory, and returns its path.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_report_file(dir: &Path, name: &str, contents: &str) -> Result<PathBuf, CliError> {
    let path = dir.join(name);
    fs::write(&path, contents)
        .map_err(wrap_action_error(format_args!("write the report {}", path.display())))?;
    Ok(path)
}

/// Escapes text for HTML and SVG.
fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prepare_rejects_an_unwritable_location() {
        let dir = tempfile::tempdir().unwrap();
        prepare_report_dir(&dir.path().join("new/deep")).unwrap();
        assert_eq!(fs::read_dir(dir.path().join("new/deep")).unwrap().count(), 0, "nothing is left behind");

        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = prepare_report_dir(&file).unwrap_err().to_string();
        assert!(error.contains("cannot write the report") && error.contains("file/index.html"), "{error}");

        fs::create_dir_all(dir.path().join("taken").join(PAGE_FILE)).unwrap();
        assert!(
            prepare_report_dir(&dir.path().join("taken")).is_err(),
            "a directory has the report's file name"
        );
    }
}
