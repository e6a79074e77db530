//! The JSON encoding of etcd's messages.
//!
//! | | in a response | also accepted in a request |
//! |---|---|---|
//! | 64-bit integers | a string | a number |
//! | bytes | base64 | URL-safe base64, and no padding |
//! | an enum value | its name | its number |
//! | zero, false or empty | omitted | that value, or `null` |
//! | a field name | as in the `.proto` file | camel case; unknown fields are ignored |

use std::io::Write as _;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD},
};
use bytes::Bytes;
use serde_json::Value;

/// The names of an enum's values, indexed by number. Empty for fields of other types.
pub type EnumNames = &'static [&'static str];

/// A message or field that has a JSON encoding.
pub trait JsonCodec: Default + PartialEq {
    /// Decodes a JSON value. Returns `None` if the value has the wrong type.
    fn read(value: Value, names: EnumNames) -> Option<Self>;

    /// Appends the JSON encoding to `out`.
    fn write(&self, names: EnumNames, out: &mut Vec<u8>);
}

/// Returns whether the JSON key `given` refers to the field `name`, either verbatim or in camel case.
pub(super) fn key_matches_field_name(given: &str, name: &str) -> bool {
    let camel = name.bytes().scan(false, |is_next_upper, letter| {
        let is_upper = std::mem::replace(is_next_upper, letter == b'_');
        Some(if is_upper { letter.to_ascii_uppercase() } else { letter })
    });
    given == name || given.bytes().eq(camel.filter(|letter| *letter != b'_'))
}

/// Appends a field to an open JSON object, unless the field has its default value.
pub(super) fn write_field<T: JsonCodec>(name: &str, value: &T, names: EnumNames, out: &mut Vec<u8>) {
    if *value != T::default() {
        let comma = if out.ends_with(b"{") { "" } else { "," };
        write!(out, "{comma}\"{name}\":").expect("writing to a Vec cannot fail");
        value.write(names, out);
    }
}

macro_rules! numbers {
    ($($number:ty: $form:literal),*) => {$(
        impl JsonCodec for $number {
            fn read(value: Value, _: EnumNames) -> Option<Self> {
                match value {
                    Value::String(digits) => digits.parse().ok(),
                    // Lua and JavaScript write some integers with a fraction or an exponent.
                    Value::Number(number) if number.is_f64() => number.as_f64()?.to_string().parse().ok(),
                    other => serde_json::from_value(other).ok(),
                }
            }

            fn write(&self, _: EnumNames, out: &mut Vec<u8>) {
                write!(out, $form, self).expect("writing to a Vec cannot fail");
            }
        }
    )*};
}

numbers!(i64: "\"{}\"", u64: "\"{}\"", u32: "{}", bool: "{}");

impl JsonCodec for i32 {
    fn read(value: Value, names: EnumNames) -> Option<Self> {
        match value {
            Value::String(name) => {
                names.iter().position(|known| known.eq_ignore_ascii_case(&name))?.try_into().ok()
            }
            number => serde_json::from_value(number).ok(),
        }
    }

    fn write(&self, names: EnumNames, out: &mut Vec<u8>) {
        let name = usize::try_from(*self).ok().and_then(|at| names.get(at));
        write!(out, "\"{}\"", name.expect("responses contain only named enum values"))
            .expect("writing to a Vec cannot fail");
    }
}

impl JsonCodec for String {
    fn read(value: Value, _: EnumNames) -> Option<Self> {
        serde_json::from_value(value).ok()
    }

    fn write(&self, _: EnumNames, out: &mut Vec<u8>) {
        serde_json::to_writer(out, self).expect("writing to a Vec cannot fail");
    }
}

impl JsonCodec for Bytes {
    fn read(value: Value, _: EnumNames) -> Option<Self> {
        // Some base64 encoders insert line breaks.
        let text = value.as_str()?.replace('-', "+").replace('_', "/").replace(['\r', '\n'], "");
        STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok().map(Self::from)
    }

    fn write(&self, _: EnumNames, out: &mut Vec<u8>) {
        write!(out, "\"{}\"", STANDARD.encode(self)).expect("writing to a Vec cannot fail");
    }
}

impl<T: JsonCodec> JsonCodec for Option<T> {
    fn read(value: Value, names: EnumNames) -> Option<Self> {
        T::read(value, names).map(Some)
    }

    fn write(&self, names: EnumNames, out: &mut Vec<u8>) {
        self.iter().for_each(|value| value.write(names, out));
    }
}

impl<T: JsonCodec> JsonCodec for Vec<T> {
    fn read(value: Value, names: EnumNames) -> Option<Self> {
        let Value::Array(values) = value else { return None };
        values.into_iter().map(|value| T::read(value, names)).collect()
    }

    fn write(&self, names: EnumNames, out: &mut Vec<u8>) {
        out.push(b'[');
        for (at, value) in self.iter().enumerate() {
            out.extend((at > 0).then_some(b','));
            value.write(names, out);
        }
        out.push(b']');
    }
}
