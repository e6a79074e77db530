//! A virtual subdirectory: the files of a disk whose names start with a prefix.

use std::{io, sync::Arc};

use bytes::Bytes;

use super::{Disk, FixedSizeFile};
use crate::IoPriority;

/// A [`Disk`] view of the files of another disk that have a given prefix. Names are passed and listed without the
/// prefix.
#[derive(Clone, Debug)]
pub struct VirtualSubdirectory {
    disk: Arc<dyn Disk>,
    prefix: &'static str,
}

impl VirtualSubdirectory {
    /// Creates a view of the files of `disk` that start with `prefix`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, prefix: &'static str) -> Self {
        Self { disk, prefix }
    }

    fn prefixed_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl Disk for VirtualSubdirectory {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = self.disk.list()?.into_iter();
        Ok(names.filter_map(|name| Some(name.strip_prefix(self.prefix)?.to_owned())).collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn FixedSizeFile>> {
        self.disk.create(&self.prefixed_name(name), bytes)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FixedSizeFile>> {
        self.disk.open(&self.prefixed_name(name))
    }

    fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        self.disk.read(&self.prefixed_name(name))
    }

    fn read_mapped(&self, name: &str) -> io::Result<Option<Bytes>> {
        self.disk.read_mapped(&self.prefixed_name(name))
    }

    fn replace_with(&self, name: &str, chunks: &[&[u8]], priority: &IoPriority) -> io::Result<()> {
        self.disk.replace_with(&self.prefixed_name(name), chunks, priority)
    }

    fn sector_bytes(&self) -> u32 {
        self.disk.sector_bytes()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(&self.prefixed_name(from), &self.prefixed_name(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(&self.prefixed_name(name))
    }
}
