//! Reads keys, values and transactions from arguments, files and stdin.

use std::{
    ffi::OsString,
    fs::File,
    io::{Read as _, stdin},
    os::unix::ffi::OsStringExt as _,
    path::Path,
};

use bytes::Bytes;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, ErrorContext as _},
    terminal::sanitize::sanitize_path,
};
use sequor_client::protocol::limits::KV_BYTES_MAX;

/// Maximum size of a transaction's text in bytes, including comments. Far more than any transaction needs.
pub(super) const SCRIPT_BYTES_MAX: usize = 16 << 20;

pub(super) fn arg_to_bytes(arg: OsString) -> Bytes {
    arg.into_vec().into()
}

/// Returns the bytes of the argument, or reads stdin if the argument is `-`.
pub(super) fn read_arg_or_stdin(arg: OsString) -> Result<Bytes, CliError> {
    if arg == "-" { read_file_or_stdin(None, KV_BYTES_MAX) } else { Ok(arg_to_bytes(arg)) }
}

/// Reads a whole file, or stdin if `file` is `None`. Fails if it is larger than `bytes_max`.
pub(super) fn read_file_or_stdin(file: Option<&Path>, bytes_max: usize) -> Result<Bytes, CliError> {
    let mut read = Vec::new();
    let limit = bytes_max as u64 + 1;
    let done = match file {
        None => stdin().lock().take(limit).read_to_end(&mut read),
        Some(path) => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut read)),
    };
    done.context(|| format!("cannot read {}", input_display_name(file)))?;
    if read.len() > bytes_max {
        let from = input_display_name(file);
        let text = format!("nothing was written: {from} has more than {bytes_max} bytes");
        return Err(CliExitCode::Usage.with_message(text));
    }
    Ok(read.into())
}

pub(super) fn input_display_name(file: Option<&Path>) -> String {
    file.map_or_else(|| "standard input".to_owned(), sanitize_path)
}
