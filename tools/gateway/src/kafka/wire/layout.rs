//! Checks the structure of a message before it is decoded, so that decoding costs bounded memory: every array has the
//! elements that it announces, and the message has at most [`ELEMENTS_MAX`] of them.

use bytes::Buf as _;

/// Maximum number of array elements and tagged fields in one message.
const ELEMENTS_MAX: usize = 100_000;

/// The encoding of one field of a message, or of several adjacent fields of fixed size.
#[derive(Debug)]
pub(super) enum Field {
    /// This many bytes.
    Fixed(usize),
    /// A string, or null.
    Text,
    /// A byte array, or null.
    Blob,
    /// An array of values, or null.
    List(&'static Field),
    /// A structure. In a flexible version, it ends with tagged fields (KIP-482).
    Struct(&'static [Field]),
    /// A structure after a byte that is 1 if it is present.
    Nullable(&'static Field),
    /// A field that exists from this version on.
    Since(i16, &'static Field),
    /// A field that exists up to and including this version.
    Until(i16, &'static Field),
}

/// Steps over the fields of a message. Each method returns `None` if the message is truncated or has too many elements.
pub(super) struct LayoutChecker<'a> {
    unread_bytes: &'a [u8],
    version: i16,
    is_flexible_version: bool,
    elements_left: usize,
}

impl<'a> LayoutChecker<'a> {
    pub(super) fn new(message: &'a [u8], version: i16, is_flexible_version: bool) -> Self {
        Self { unread_bytes: message, version, is_flexible_version, elements_left: ELEMENTS_MAX }
    }

    /// Returns the number of bytes after the fields that were skipped.
    pub(super) fn remaining_bytes(&self) -> usize {
        self.unread_bytes.len()
    }

    pub(super) fn skip_field(&mut self, field: &Field) -> Option<()> {
        match field {
            Field::Fixed(bytes) => self.advance(*bytes),
            Field::Text if !self.is_flexible_version => {
                let length = self.unread_bytes.try_get_i16().ok()?;
                self.advance(usize::try_from(length).unwrap_or(0))
            }
            Field::Text | Field::Blob => self.read_array_length().and_then(|length| self.advance(length)),
            Field::List(element) => {
                let count = self.read_array_length()?;
                self.elements_left = self.elements_left.checked_sub(count)?;
                (0..count).try_for_each(|_| self.skip_field(element))
            }
            Field::Struct(fields) => {
                fields.iter().try_for_each(|field| self.skip_field(field))?;
                self.skip_tagged_fields()
            }
            Field::Nullable(field) => match self.unread_bytes.try_get_i8().ok()? {
                1 => self.skip_field(field),
                -1 => Some(()),
                _ => None,
            },
            Field::Since(first, field) if self.version >= *first => self.skip_field(field),
            Field::Until(last, field) if self.version <= *last => self.skip_field(field),
            Field::Since(..) | Field::Until(..) => Some(()),
        }
    }

    fn skip_tagged_fields(&mut self) -> Option<()> {
        let count = if self.is_flexible_version { self.read_varint()? } else { 0 };
        self.elements_left = self.elements_left.checked_sub(count)?;
        (0..count).try_for_each(|_| {
            let _tag = self.read_varint()?;
            let length = self.read_varint()?;
            self.advance(length)
        })
    }

    /// Reads the length of an array. Null counts as empty.
    fn read_array_length(&mut self) -> Option<usize> {
        Some(if self.is_flexible_version {
            self.read_varint()?.saturating_sub(1)
        } else {
            usize::try_from(self.unread_bytes.try_get_i32().ok()?).unwrap_or(0)
        })
    }

    fn read_varint(&mut self) -> Option<usize> {
        let before = self.unread_bytes.len();
        let value = prost::encoding::decode_varint(&mut self.unread_bytes).ok()?;
        u32::try_from(value)
            .ok()
            .filter(|_| before - self.unread_bytes.len() <= 5)
            .map(|value| value as usize)
    }

    fn advance(&mut self, bytes: usize) -> Option<()> {
        self.unread_bytes = self.unread_bytes.get(bytes..)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Field::*, *};

    fn matches_layout(layout: &Field, message: &[u8]) -> bool {
        LayoutChecker::new(message, 0, false).skip_field(layout).is_some()
    }

    #[test]
    fn an_array_must_have_the_elements_that_it_announces() {
        assert!(matches_layout(&List(&Fixed(1)), &[0, 0, 0, 2, 7, 7]));
        assert!(!matches_layout(&List(&Fixed(1)), &[0, 0, 0, 3, 7, 7]));
    }

    #[test]
    fn the_number_of_elements_is_limited() {
        let array = |count: usize| [&(count as u32).to_be_bytes()[..], &vec![0; count]].concat();
        assert!(matches_layout(&List(&Fixed(1)), &array(ELEMENTS_MAX)));
        assert!(!matches_layout(&List(&Fixed(1)), &array(ELEMENTS_MAX + 1)));
    }
}
