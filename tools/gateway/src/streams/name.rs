//! The name of a stream: the path behind `/v1/stream/`, decoded.

use std::fmt;

use percent_encoding::percent_decode_str;

use crate::server::refusal::Refusal;

/// Longest name. Bytes.
const NAME_BYTES_MAX: usize = 1024;
/// The first segment of paths that are no streams.
const RESERVED: &str = "__ds";
/// Stands for `/` in the name of a producer.
const SLASH: &str = "\u{1f}";

/// A name such as `orders` or `chats/42`. No segment is empty, `.` or `..`: so `//` can end a name within a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Name(String);

impl Name {
    /// Reads a name from the path of a URL.
    ///
    /// # Errors
    /// 400 or 414, with what is wrong.
    pub(crate) fn of_path(path: &str) -> Result<Self, Refusal> {
        let decoded = percent_decode_str(path).decode_utf8();
        Self::new(&decoded.map_err(|_| Refusal::malformed("the name of a stream has to be UTF-8"))?)
    }

    /// The name under which the numbers of those are kept who append to the log. Nobody else can use it.
    pub(crate) fn log() -> Self {
        Self(format!("{RESERVED}/log"))
    }

    /// The same for a producer with a name: `client/src/protocol/rule.rs` knows it, too.
    pub(crate) fn log_of(producer: &str) -> Self {
        Self(format!("{RESERVED}/log/{}", producer.replace('/', SLASH)))
    }

    /// Whether it is one of these.
    pub(crate) fn is_log(&self) -> bool {
        self.0.strip_prefix(RESERVED).is_some_and(|rest| rest == "/log" || rest.starts_with("/log/"))
    }

    /// Checks a name.
    ///
    /// # Errors
    /// 400 or 414, with what is wrong.
    pub(crate) fn new(name: &str) -> Result<Self, Refusal> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Refusal::new(
                414,
                format!(
                    "the name of a stream has at most {NAME_BYTES_MAX} bytes, and this one has {}",
                    name.len()
                ),
            ));
        }
        if name.chars().any(char::is_control) {
            return Err(Refusal::malformed("the name of a stream has no control characters"));
        }
        if name.split('/').any(|segment| matches!(segment, "" | "." | "..")) {
            return Err(Refusal::malformed(
                "the name of a stream has segments between its slashes, and none of them is `.` or `..`",
            ));
        }
        if name.split('/').next() == Some(RESERVED) {
            return Err(Refusal::malformed("names that begin with `__ds/` are reserved"));
        }
        Ok(Self(name.to_owned()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_path_without_tricks() {
        for good in ["orders", "chats/42", "a%20b", "%C3%A4", "a#b"] {
            assert!(Name::of_path(good).is_ok(), "{good}");
        }
        for bad in ["", "/a", "a/", "a//b", "../a", "a/%2e%2e/b", "a%00b", "%ff", "__ds/subscriptions"] {
            assert!(Name::of_path(bad).is_err(), "{bad}");
        }
        assert_eq!(Name::of_path("a%2Fb").unwrap(), Name::of_path("a/b").unwrap());
        assert_eq!(Name::new(&"a".repeat(1025)).unwrap_err().status(), 414);
    }
}
