//! The blocks of the packed tables, which clones of the state share.
//!
//! A state that only verifies a checkpoint borrows its blocks from the mapped file, so that a broker never holds two
//! copies of its keys. A running state owns all its blocks, because the event loop must not wait for a page fault.

use std::{ops::Deref, sync::Arc};

use bytes::Bytes;

/// A reference-counted block of bytes. `T` is the buffer of an owned block.
#[derive(Debug)]
pub(crate) enum SharedBlock<T: ?Sized> {
    Owned(Arc<T>),
    /// A part of a checkpoint. The indirection keeps the enum small.
    Borrowed(Arc<Bytes>),
}

impl<T: ?Sized> SharedBlock<T> {
    /// Returns the buffer, unless it is borrowed or shared.
    pub(crate) fn unique_buffer(&mut self) -> Option<&mut T> {
        match self {
            Self::Owned(buffer) => Arc::get_mut(buffer),
            Self::Borrowed(_) => None,
        }
    }
}

impl SharedBlock<Vec<u8>> {
    /// Returns the buffer, after copying it if it is borrowed or shared.
    pub(crate) fn make_mut(&mut self) -> &mut Vec<u8> {
        if self.unique_buffer().is_none() {
            *self = self.to_vec().into();
        }
        self.unique_buffer().expect("nothing shares a new copy")
    }
}

impl<T: ?Sized> Clone for SharedBlock<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Owned(buffer) => Self::Owned(Arc::clone(buffer)),
            Self::Borrowed(bytes) => Self::Borrowed(Arc::clone(bytes)),
        }
    }
}

impl<T: AsRef<[u8]> + ?Sized> Deref for SharedBlock<T> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(buffer) => T::as_ref(buffer),
            Self::Borrowed(bytes) => bytes,
        }
    }
}

impl<T: AsRef<[u8]> + ?Sized> AsRef<[u8]> for SharedBlock<T> {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl<T: ?Sized> From<Vec<u8>> for SharedBlock<T>
where
    Arc<T>: From<Vec<u8>>,
{
    fn from(bytes: Vec<u8>) -> Self {
        Self::Owned(bytes.into())
    }
}

/// The concatenated blocks of a checkpoint section that are not decoded yet.
#[derive(Debug)]
pub(crate) struct CheckpointBlocks {
    pub(crate) bytes: Bytes,
    /// Whether the decoded state borrows the blocks instead of copying them.
    pub(crate) are_borrowed: bool,
}

impl CheckpointBlocks {
    /// Removes the next block, which has `length` bytes. Returns `None` if fewer are left.
    pub(crate) fn next_block<T: ?Sized>(&mut self, length: usize) -> Option<SharedBlock<T>>
    where
        SharedBlock<T>: From<Vec<u8>>,
    {
        let bytes = (length <= self.bytes.len()).then(|| self.bytes.split_to(length))?;
        Some(if self.are_borrowed { SharedBlock::Borrowed(Arc::new(bytes)) } else { bytes.to_vec().into() })
    }
}

impl Deref for CheckpointBlocks {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
impl From<Vec<u8>> for CheckpointBlocks {
    fn from(bytes: Vec<u8>) -> Self {
        Self { bytes: bytes.into(), are_borrowed: true }
    }
}

#[cfg(test)]
impl PartialEq for SharedBlock<[u8]> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}
