//! The name of a stream: the percent-decoded path after `/v1/stream/`.

use std::fmt;

use percent_encoding::percent_decode_str;

use crate::server::error_response::HttpError;

/// Maximum length of a stream name, in bytes.
const NAME_BYTES_MAX: usize = 1024;
/// The first segment of reserved paths, which are not streams.
const RESERVED: &str = "__ds";
/// The reserved name of the log.
const LOG: &str = "__ds/log";

/// A stream name such as `orders` or `chats/42`. No segment is empty, `.` or `..`, so `//` can terminate a name within
/// a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StreamName(String);

impl StreamName {
    /// Parses a name from a URL path.
    ///
    /// # Errors
    /// 400 if the name is invalid, and 414 if it is too long.
    pub(crate) fn from_path(path: &str) -> Result<Self, HttpError> {
        let decoded = percent_decode_str(path).decode_utf8();
        Self::new(&decoded.map_err(|_| HttpError::malformed("a stream name must be valid UTF-8"))?)
    }

    /// Returns the reserved name under which the log, or one of its topics, is read as a stream.
    pub(crate) fn log(topic: Option<&str>) -> Self {
        Self(topic.map_or_else(|| LOG.to_owned(), |topic| format!("{LOG}/{topic}")))
    }

    /// Returns whether this is the log, or one of its topics.
    pub(crate) fn is_log(&self) -> bool {
        self.0 == LOG || self.topic().is_some()
    }

    /// Returns the topic that this name stands for, if any.
    pub(crate) fn topic(&self) -> Option<&str> {
        self.0.strip_prefix(LOG)?.strip_prefix('/')
    }

    /// Validates a name.
    ///
    /// # Errors
    /// 400 if the name is invalid, and 414 if it is too long.
    pub(crate) fn new(name: &str) -> Result<Self, HttpError> {
        if name.len() > NAME_BYTES_MAX {
            return Err(HttpError::new(
                414,
                format!(
                    "a stream name is limited to {NAME_BYTES_MAX} bytes, but this one has {}",
                    name.len()
                ),
            ));
        }
        if name.chars().any(char::is_control) {
            return Err(HttpError::malformed("a stream name must not contain control characters"));
        }
        if name.split('/').any(|segment| matches!(segment, "" | "." | "..")) {
            return Err(HttpError::malformed(
                "a stream name must not have a segment that is empty, `.` or `..`",
            ));
        }
        if name.split('/').next() == Some(RESERVED) {
            return Err(HttpError::malformed("names that begin with `__ds/` are reserved"));
        }
        Ok(Self(name.to_owned()))
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_rejects_traversal_control_characters_and_reserved_paths() {
        for good in ["orders", "chats/42", "a%20b", "%C3%A4", "a#b"] {
            assert!(StreamName::from_path(good).is_ok(), "{good}");
        }
        for bad in ["", "/a", "a/", "a//b", "../a", "a/%2e%2e/b", "a%00b", "%ff", "__ds/subscriptions"] {
            assert!(StreamName::from_path(bad).is_err(), "{bad}");
        }
        assert_eq!(StreamName::from_path("a%2Fb").unwrap(), StreamName::from_path("a/b").unwrap());
        assert_eq!(StreamName::new(&"a".repeat(1025)).unwrap_err().status(), 414);
    }
}
