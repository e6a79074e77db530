//! What is kept of a command's output: its end. The rest is read all the same, or the command would wait for ever.

use rustix::io::{ioctl_fionread, read};
use tokio::{io::AsyncReadExt as _, process::ChildStdout};

use sequor_cli_common::exit::Failure;
use crate::supervisor::{End, Place};

/// See the file's header.
pub(super) struct Kept {
    pub(super) kept: Vec<u8>,
    /// How much stood before that. Bytes.
    pub(super) rest: u64,
    /// At least so much is kept, until [`Kept::cut`]. Bytes.
    most: usize,
}

impl Kept {
    pub(super) fn new(most: usize) -> Self {
        Self { kept: Vec::new(), rest: 0, most }
    }

    /// Keeps no more than so many bytes.
    pub(super) fn cut(&mut self, most: usize) {
        let before = self.kept.len().saturating_sub(most);
        self.kept.drain(..before);
        self.rest += before as u64;
    }

    /// Reads the next piece. None at the end. Cancel safe.
    pub(super) async fn read(&mut self, stdout: &mut ChildStdout) -> Option<&[u8]> {
        if self.kept.len() > 2 * self.most {
            self.cut(self.most);
        }
        self.kept.reserve(64 << 10);
        let count = stdout.read_buf(&mut self.kept).await.ok().filter(|count| *count > 0)?;
        Some(&self.kept[self.kept.len() - count..])
    }

    /// Reads what an ended command has left in the pipe. It does not wait, so no deadline can cut a result.
    pub(super) fn read_rest(&mut self, stdout: &ChildStdout) -> &[u8] {
        let before = self.kept.len();
        self.kept.resize(before + ioctl_fionread(stdout).unwrap_or(0) as usize, 0);
        let count = read(stdout, &mut self.kept[before..]).unwrap_or(0);
        self.kept.truncate(before + count);
        &self.kept[before..]
    }

    /// Reads until the command has ended, and returns how it has.
    pub(super) async fn read_to_end(
        &mut self,
        mut stdout: ChildStdout,
        place: &mut Place,
    ) -> Result<End, Failure> {
        let end = tokio::select! {
            () = async { while self.read(&mut stdout).await.is_some() {} } => place.ended().await,
            end = place.ended() => end,
        };
        self.read_rest(&stdout);
        self.cut(self.most);
        end
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Write as _, pipe};
    use std::os::fd::OwnedFd;

    use super::*;

    #[tokio::test]
    async fn the_rest_is_read_whole_while_another_process_still_has_the_pipe() -> std::io::Result<()> {
        let (reader, mut writer) = pipe()?;
        let stdout = ChildStdout::from_std(OwnedFd::from(reader).into())?;
        let mut kept = Kept::new(1 << 20);
        assert_eq!(kept.read_rest(&stdout), b"");
        (0..4).try_for_each(|_| writer.write_all(&[b'x'; 1000]))?;
        assert_eq!(kept.read_rest(&stdout), [b'x'; 4000]);
        assert_eq!(kept.kept.len(), 4000);
        Ok(())
    }
}
