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
    /// A field that exists from this version on.
    Since(i16, &'static Field),
    /// A field that exists up to and including this version.
    Until(i16, &'static Field),
}

/// Steps over the fields of a message. Each method returns `None` if the message is truncated or has too many elements.
pub(super) struct LayoutChecker<'a> {
    rest: &'a [u8],
    version: i16,
    is_flexible: bool,
    elements_left: usize,
}

impl<'a> LayoutChecker<'a> {
    pub(super) fn new(message: &'a [u8], version: i16, is_flexible: bool) -> Self {
        Self { rest: message, version, is_flexible, elements_left: ELEMENTS_MAX }
    }

    /// Returns the number of bytes after the fields that were skipped.
    pub(super) fn remaining(&self) -> usize {
        self.rest.len()
    }

    pub(super) fn skip(&mut self, field: &Field) -> Option<()> {
        match field {
            Field::Fixed(bytes) => self.advance(*bytes),
            Field::Text if !self.is_flexible => {
                let length = self.rest.try_get_i16().ok()?;
                self.advance(usize::try_from(length).unwrap_or(0))
            }
            Field::Text | Field::Blob => self.length().and_then(|length| self.advance(length)),
            Field::List(element) => {
                let count = self.length()?;
                self.elements_left = self.elements_left.checked_sub(count)?;
                (0..count).try_for_each(|_| self.skip(element))
            }
            Field::Struct(fields) => {
                fields.iter().try_for_each(|field| self.skip(field))?;
                self.skip_tagged_fields()
            }
            Field::Since(first, field) if self.version >= *first => self.skip(field),
            Field::Until(last, field) if self.version <= *last => self.skip(field),
            Field::Since(..) | Field::Until(..) => Some(()),
        }
    }

    fn skip_tagged_fields(&mut self) -> Option<()> {
        let count = if self.is_flexible { self.varint()? } else { 0 };
        self.elements_left = self.elements_left.checked_sub(count)?;
        (0..count).try_for_each(|_| {
            let (_tag, length) = (self.varint()?, self.varint()?);
            self.advance(length)
        })
    }

    /// Reads the length of an array. Null counts as empty.
    fn length(&mut self) -> Option<usize> {
        Some(match self.is_flexible {
            true => self.varint()?.saturating_sub(1),
            false => usize::try_from(self.rest.try_get_i32().ok()?).unwrap_or(0),
        })
    }

    fn varint(&mut self) -> Option<usize> {
        let before = self.rest.len();
        let value = prost::encoding::decode_varint(&mut self.rest).ok()?;
        u32::try_from(value).ok().filter(|_| before - self.rest.len() <= 5).map(|value| value as usize)
    }

    fn advance(&mut self, bytes: usize) -> Option<()> {
        self.rest = self.rest.get(bytes..)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Field::*, *};

    fn accepts(layout: &Field, message: &[u8]) -> bool {
        LayoutChecker::new(message, 0, false).skip(layout).is_some()
    }

    #[test]
    fn an_array_must_have_the_elements_that_it_announces() {
        assert!(accepts(&List(&Fixed(1)), &[0, 0, 0, 2, 7, 7]));
        assert!(!accepts(&List(&Fixed(1)), &[0, 0, 0, 3, 7, 7]));
    }

    #[test]
    fn the_number_of_elements_is_limited() {
        let array = |count: usize| [&(count as u32).to_be_bytes()[..], &vec![0; count]].concat();
        assert!(accepts(&List(&Fixed(1)), &array(ELEMENTS_MAX)));
        assert!(!accepts(&List(&Fixed(1)), &array(ELEMENTS_MAX + 1)));
    }
}
