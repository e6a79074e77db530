//! A test helper that pins the encoding of stored values.

use std::{any::type_name, env, fmt::Debug, fs, path::Path};

use bytes::Bytes;

use super::{DecodeErrorKind, StoredType, StoredValue};
use crate::protocol::{KeyValue, Revision};

/// Sample values for a golden test, which fails if a stored type changes its encoding.
#[derive(Debug, Default)]
pub struct GoldenSamples(Vec<Sample>);

#[derive(Debug)]
struct Sample {
    type_name: &'static str,
    description: String,
    encoded: Bytes,
}

impl GoldenSamples {
    /// Adds a sample. A type may have several, such as one for each variant.
    ///
    /// # Panics
    ///
    /// Panics if the value does not survive encoding and decoding.
    #[must_use]
    pub fn with<T: StoredValue + Debug>(self, value: &T) -> Self {
        self.with_description(&format!("{value:?}"), value)
    }

    /// Like [`with`](Self::with), for a value whose `Debug` output is not the same in each run.
    #[must_use]
    pub fn with_description<T: StoredValue>(mut self, description: &str, value: &T) -> Self {
        let encoded = value.encode();
        assert_eq!(
            T::from_bytes(&encoded).map(|decoded| decoded.encode()),
            Ok(encoded.clone()),
            "{description}"
        );

        self.0.push(Sample { type_name: type_name::<T>(), description: description.to_owned(), encoded });
        self
    }

    /// Compares the samples with a golden file. With `SEQUOR_GOLDEN=write` in the environment, writes the file first.
    ///
    /// # Panics
    ///
    /// Panics if the file differs, if one of `types` has no sample, or if a sample with an unknown format version does
    /// not give an error that names its key.
    pub fn assert_matches_file(&self, types: &[StoredType], golden_file: impl AsRef<Path>) {
        for stored_type in types {
            let name = stored_type.type_name();
            let sample = self.0.iter().find(|sample| sample.type_name == name);
            sample
                .unwrap_or_else(|| panic!("{name} has no sample"))
                .assert_rejects_unknown_format(stored_type);
        }

        let path = golden_file.as_ref();
        let actual = self.0.iter().map(Sample::to_text).collect::<Vec<_>>().join("\n");
        if env::var("SEQUOR_GOLDEN").is_ok_and(|mode| mode == "write") {
            fs::write(path, &actual).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        }

        let expected = fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        assert_eq!(actual, expected, "{}: a changed encoding needs a new format version", path.display());
    }
}

impl Sample {
    fn assert_rejects_unknown_format(&self, stored_type: &StoredType) {
        const UNKNOWN_FORMAT: u8 = 31;

        let key = stored_type.kind.key("sample");
        let item = KeyValue {
            key: key.clone(),
            value: Some([&[UNKNOWN_FORMAT], &self.encoded[1..]].concat().into()),
            created: Revision(1),
            modified: Revision(1),
            version: 1,
            lease: None,
        };

        let error = stored_type.check_decodable(&item).expect_err(self.type_name);
        assert_eq!(error.kind, DecodeErrorKind::UnknownFormat(UNKNOWN_FORMAT), "{}", self.type_name);
        assert!(error.to_string().contains(&key.escape_ascii().to_string()), "{error}");
    }

    fn to_text(&self) -> String {
        let hex: Vec<_> = self.encoded.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{}\n{}\n", self.description, hex.join(" "))
    }
}
