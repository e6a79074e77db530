//! A stub of the parts of the `protobuf` crate that the `raft` crate uses: message sizes, and the encoding of
//! membership changes. Sequor encodes membership changes itself and never calls the `raft` functions that need
//! protobuf, so the encoding is not implemented.

/// A message of the `raft` crate.
pub trait Message {
    /// Returns the size in bytes of the message's protobuf encoding. Raft applies its size limits to this value.
    fn compute_size(&self) -> u32;

    /// Not implemented: this stub cannot decode messages.
    ///
    /// # Errors
    ///
    /// Always returns [`ProtobufError`].
    fn merge_from_bytes(&mut self, _bytes: &[u8]) -> ProtobufResult<()> {
        Err(ProtobufError)
    }

    /// Not implemented: this stub cannot encode messages.
    ///
    /// # Errors
    ///
    /// Always returns [`ProtobufError`].
    fn write_to_bytes(&self) -> ProtobufResult<Vec<u8>> {
        Err(ProtobufError)
    }
}

/// The error for any attempt to encode or decode a message as protobuf.
#[derive(Debug)]
pub struct ProtobufError;

/// The result of encoding or decoding a message.
pub type ProtobufResult<T> = Result<T, ProtobufError>;

impl std::fmt::Display for ProtobufError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("protobuf encoding is not supported in this build")
    }
}

impl std::error::Error for ProtobufError {}
