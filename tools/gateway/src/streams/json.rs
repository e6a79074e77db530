//! Parses request bodies for JSON streams.

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::server::error_response::HttpError;

/// Returns the messages of a body, joined by commas, and their number. A top-level array is flattened by one level into
/// several messages.
///
/// # Errors
/// 400 if the body is not valid JSON.
pub(crate) fn messages(body: &Bytes) -> Result<(Bytes, u64), HttpError> {
    let invalid =
        |error: serde_json::Error| HttpError::malformed(format!("the body is not valid JSON: {error}"));
    if !body.trim_ascii_start().starts_with(b"[") {
        let message: &RawValue = serde_json::from_slice(body).map_err(invalid)?;
        return Ok((body.slice_ref(message.get().as_bytes()), 1));
    }
    let messages: Vec<&RawValue> = serde_json::from_slice(body).map_err(invalid)?;
    if let [only] = messages[..] {
        return Ok((body.slice_ref(only.get().as_bytes()), 1));
    }
    let joined = messages.iter().map(|message| message.get()).collect::<Vec<_>>().join(",");
    Ok((joined.into(), messages.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_array_is_flattened_by_one_level() {
        let of =
            |body: &'static str| messages(&Bytes::from(body)).map(|(data, count)| (data.to_vec(), count));
        assert_eq!(of(r#" {"a": 1} "#).unwrap(), (br#"{"a": 1}"#.to_vec(), 1));
        assert_eq!(of("[ 1 , [2, 3] ]").unwrap(), (b"1,[2, 3]".to_vec(), 2));
        assert_eq!(of("[[1,2]]").unwrap(), (b"[1,2]".to_vec(), 1));
        assert_eq!(of("[]").unwrap(), (Vec::new(), 0));
        for bad in ["", "{", "1 2", "[1,]", "\u{1}"] {
            assert_eq!(of(bad).unwrap_err().status(), 400, "{bad}");
        }
    }
}
