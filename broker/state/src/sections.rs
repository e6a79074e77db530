//! The versioned sections of a checkpoint.
//!
//! ```text
//!   section 15      | version: u8 = 1 | the cluster's feature level, and the first release that supports it |
//!   other sections  | version: u8     | content (postcard) | blocks, if the section has any |
//! ```
//!
//! The feature level determines the version of each section. An upgraded broker therefore keeps writing checkpoints
//! that the previous release reads, until an operator raises the level. A reader rejects a section that it does not
//! know, because it would ignore a part of the state.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_wal::FileSection;
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

use crate::{
    feature_level::{FEATURE_LEVEL_MIN, RequiredLevel, UnsupportedLevel, supported_feature_level},
    shared_block::CheckpointBlocks,
};

const LEVEL: Section = Section::new(15, &[]);

/// The id of a section, and the history of its format.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    /// The id in the checkpoint file.
    pub id: u32,
    changed_at_levels: &'static [u16],
}

impl Section {
    /// Declares a section. It starts with version 1, and has the next version from each of `changed_at_levels` on.
    #[must_use]
    pub const fn new(id: u32, changed_at_levels: &'static [u16]) -> Self {
        Self { id, changed_at_levels }
    }

    /// Returns the version of the section in a cluster with this feature level.
    #[must_use]
    pub fn version_at(self, level: u16) -> u8 {
        self.changed_at_levels.iter().fold(1, |version, changed| version + u8::from(*changed <= level))
    }

    /// Encodes `content`, which must have the type of the section's version at this feature level.
    pub fn encode(self, level: u16, content: &impl Serialize) -> FileSection {
        let bytes = postcard::to_extend(content, vec![self.version_at(level)]);
        FileSection::new(self.id, bytes.expect("the content has a known length"))
    }

    /// Like [`Section::encode`], followed by blocks that are shared and not copied.
    pub(crate) fn encode_with_blocks(
        self,
        level: u16,
        (content, blocks): (impl Serialize, Vec<Bytes>),
    ) -> FileSection {
        let mut section = self.encode(level, &content);
        section.chunks.extend(blocks);
        section
    }
}

/// Returns the section that every checkpoint has, whatever its feature level.
#[must_use]
pub fn encode_level_section(level: u16) -> FileSection {
    LEVEL.encode(level, &RequiredLevel::new(level))
}

/// An error from reading the sections of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SectionError {
    /// The checkpoint needs a newer release.
    #[error(transparent)]
    UnsupportedLevel(#[from] UnsupportedLevel),
    /// The checkpoint has no feature level, or one below [`FEATURE_LEVEL_MIN`].
    #[error(
        "the data is from a build before sequor 0.1.0, whose format this version does not read: use the build that \
         wrote it, or create a new cluster"
    )]
    Unreleased,
    /// The section with this id is required.
    #[error("section {0} of the checkpoint is missing")]
    Missing(u32),
    /// The section with this id does not exist at the checkpoint's feature level.
    #[error("section {0} of the checkpoint is unknown")]
    Unknown(u32),
    /// The section with this id cannot be decoded, or has the wrong version for the checkpoint's feature level.
    #[error("section {0} of the checkpoint is malformed")]
    Malformed(u32),
}

/// Decodes each section of a checkpoint once.
#[derive(Debug)]
pub struct SectionReader {
    level: u16,
    unread: BTreeMap<u32, Bytes>,
    borrows_blocks: bool,
}

impl SectionReader {
    /// Reads the feature level of these sections, which are pairs of id and content.
    ///
    /// # Errors
    /// Returns [`SectionError::UnsupportedLevel`] or [`SectionError::Unreleased`] if another version is needed.
    pub fn new(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, SectionError> {
        let mut reader = Self { level: 0, unread: sections.into_iter().collect(), borrows_blocks: false };
        let required: RequiredLevel = reader.take_optional(LEVEL)?.ok_or(SectionError::Unreleased)?;
        if required.level < FEATURE_LEVEL_MIN {
            return Err(SectionError::Unreleased);
        }
        required.check(supported_feature_level())?;
        Ok(Self { level: required.level, ..reader })
    }

    /// Makes the decoded state refer to the blocks in the sections, instead of copying them.
    #[must_use]
    pub fn borrowing_blocks(self) -> Self {
        Self { borrows_blocks: true, ..self }
    }

    /// Returns the feature level of the cluster that wrote the sections.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.level
    }

    /// Decodes a section.
    ///
    /// # Errors
    /// Returns [`SectionError::Missing`] if it is absent, and [`SectionError::Malformed`] unless it is exactly a `T`.
    pub fn take<T: DeserializeOwned>(&mut self, section: Section) -> Result<T, SectionError> {
        self.take_with_blocks(section, |content, blocks| blocks.is_empty().then_some(content))
    }

    /// Decodes a section, if it is present.
    ///
    /// # Errors
    /// Returns [`SectionError::Malformed`] unless it is exactly a `T`.
    pub fn take_optional<T: DeserializeOwned>(
        &mut self,
        section: Section,
    ) -> Result<Option<T>, SectionError> {
        self.unread.contains_key(&section.id).then(|| self.take(section)).transpose()
    }

    /// Decodes a section with blocks. `assemble` returns `None` if they do not match the content.
    pub(crate) fn take_with_blocks<C: DeserializeOwned, T>(
        &mut self,
        section: Section,
        assemble: impl FnOnce(C, CheckpointBlocks) -> Option<T>,
    ) -> Result<T, SectionError> {
        let bytes = self.unread.remove(&section.id).ok_or(SectionError::Missing(section.id))?;
        bytes
            .strip_prefix(&[section.version_at(self.level)])
            .and_then(|body| postcard::take_from_bytes(body).ok())
            .and_then(|(content, blocks)| {
                assemble(
                    content,
                    CheckpointBlocks { bytes: bytes.slice_ref(blocks), are_borrowed: self.borrows_blocks },
                )
            })
            .ok_or(SectionError::Malformed(section.id))
    }

    /// Checks that every section was decoded.
    ///
    /// # Errors
    /// Returns [`SectionError::Unknown`] with the first one that was not.
    pub fn finish(self) -> Result<(), SectionError> {
        self.unread.into_keys().next().map_or(Ok(()), |id| Err(SectionError::Unknown(id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feature_level::FEATURE_LEVEL;

    const OLD: Section = Section::new(1, &[]);
    const CHANGED: Section = Section::new(1, &[FEATURE_LEVEL + 1]);

    fn open(level: u16, section: FileSection) -> Result<SectionReader, SectionError> {
        SectionReader::new([encode_level_section(level), section].map(|it| (it.id, it.content())))
    }

    #[test]
    fn changed_section_keeps_its_old_version_until_the_level_is_raised() {
        let read_as_old = |level| open(FEATURE_LEVEL, CHANGED.encode(level, &7_u64))?.take::<u64>(OLD);
        assert_eq!(read_as_old(FEATURE_LEVEL), Ok(7));
        assert_eq!(read_as_old(FEATURE_LEVEL + 1), Err(SectionError::Malformed(1)));
    }

    #[test]
    fn higher_level_names_the_release_that_supports_it() {
        let section = LEVEL.encode(9, &RequiredLevel { level: 9, release: "2.3.0".into() });
        let error = SectionReader::new([(section.id, section.content())]).unwrap_err();
        assert!(error.to_string().ends_with("use sequor 2.3.0 or later"), "{error}");
    }

    #[test]
    fn unread_missing_short_and_long_sections_are_rejected() {
        let reader = || open(FEATURE_LEVEL, OLD.encode(FEATURE_LEVEL, &[7_u8; 2])).unwrap();
        assert_eq!(reader().finish(), Err(SectionError::Unknown(1)));
        assert_eq!(reader().take::<u8>(Section::new(2, &[])), Err(SectionError::Missing(2)));
        assert_eq!(reader().take::<[u8; 3]>(OLD), Err(SectionError::Malformed(1)));
        assert_eq!(reader().take::<[u8; 1]>(OLD), Err(SectionError::Malformed(1)));
    }
}
