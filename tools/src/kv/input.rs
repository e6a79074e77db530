//! Keys, values and transactions, as the user gives them: on the command line, in a file or on standard input.

use std::{
    ffi::OsString,
    fs::File,
    io::{Read as _, stdin},
    os::unix::ffi::OsStringExt as _,
    path::Path,
};

use bytes::Bytes;
use sequor_client::protocol::limits::KV_BYTES_MAX;

use sequor_cli_common::{exit::{Context as _, Exit, Failure}, terminal::visible::visible_path};

/// Longest text of a transaction, with its remarks: far more than any transaction needs. Bytes.
pub(super) const SCRIPT_BYTES_MAX: usize = 16 << 20;

pub(super) fn bytes(word: OsString) -> Bytes {
    word.into_vec().into()
}

/// What a word says, or stdin if it is `-`.
pub(super) fn value(word: OsString) -> Result<Bytes, Failure> {
    if word == "-" { input(None, KV_BYTES_MAX) } else { Ok(bytes(word)) }
}

/// What a file holds, or stdin: all of it, or an error if that is more than so many bytes.
pub(super) fn input(file: Option<&Path>, bytes_max: usize) -> Result<Bytes, Failure> {
    let mut read = Vec::new();
    let most = bytes_max as u64 + 1;
    let done = match file {
        None => stdin().lock().take(most).read_to_end(&mut read),
        Some(path) => File::open(path).and_then(|file| file.take(most).read_to_end(&mut read)),
    };
    done.context(|| format!("cannot read {}", name_of(file)))?;
    if read.len() > bytes_max {
        let from = name_of(file);
        let text = format!("nothing was written: {from} has more than {bytes_max} bytes");
        return Err(Exit::Usage.because(text));
    }
    Ok(read.into())
}

pub(super) fn name_of(file: Option<&Path>) -> String {
    file.map_or_else(|| "standard input".to_owned(), visible_path)
}
