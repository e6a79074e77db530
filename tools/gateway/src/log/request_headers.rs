//! Parses the headers of a request to the log.

use axum::http::{HeaderMap, Method};
use sequor_client::protocol::{
    Token,
    limits::{NAME_BYTES_MAX, TOKENS_MAX},
};

use super::{JSON, producer::ProducerSeq};
use crate::server::error_response::HttpError;

/// Maximum producer epoch and sequence number: JavaScript's `Number.MAX_SAFE_INTEGER`.
const INTEGER_MAX: u64 = (1 << 53) - 1;

/// The headers of a request. Each method returns 400 if its headers are invalid.
pub(super) struct RequestHeaders<'a>(pub(super) &'a HeaderMap);

impl RequestHeaders<'_> {
    /// Rejects the headers that request a feature which the log does not have.
    pub(super) fn reject_unsupported(&self, method: &Method) -> Result<(), HttpError> {
        for name in self.0.keys() {
            let advice = match name.as_str() {
                "stream-seq" => "use Producer-Seq",
                "if-match" | "if-none-match" if method == Method::POST => "use Producer-Seq",
                "stream-ttl" | "stream-expires-at" => "set a retention with `sequor topic`",
                other if other.starts_with("stream-") => "the log and its topics cannot be closed or forked",
                _ => continue,
            };
            return Err(HttpError::malformed(format!("the header {name} is not supported: {advice}")));
        }
        Ok(())
    }

    /// Checks that the content type is JSON. The protocol prescribes 409 for another type.
    pub(super) fn require_json(&self) -> Result<(), HttpError> {
        match self.get_str("content-type")?.and_then(|text| text.split(';').next()) {
            Some(given) if given.trim().eq_ignore_ascii_case(JSON) => Ok(()),
            Some(given) => Err(HttpError::conflict(format!("Content-Type must be {JSON}, not {given}"))),
            None => Err(HttpError::malformed(format!("Content-Type is required, and must be {JSON}"))),
        }
    }

    /// Parses the fencing tokens. As in `SEQUOR_FENCING_TOKEN`, nested locks give a comma-separated list.
    pub(super) fn fencing_tokens(&self) -> Result<Vec<Token>, HttpError> {
        let Some(text) = self.get_str("fencing-token")? else { return Ok(Vec::new()) };
        let tokens = text.split(',').map(|token| token.trim().parse().map(Token)).collect();
        let tokens: Result<Vec<_>, _> = tokens;
        let tokens = tokens.ok().filter(|tokens| tokens.len() <= TOKENS_MAX);
        tokens.ok_or_else(|| {
            HttpError::malformed(format!(
                "Fencing-Token must be a number, or a comma-separated list of up to {TOKENS_MAX} numbers"
            ))
        })
    }

    /// Parses the headers of an idempotent producer.
    pub(super) fn parse_producer_seq(&self) -> Result<Option<ProducerSeq>, HttpError> {
        match (self.get_str("producer-id")?, self.get_u64("producer-epoch")?, self.get_u64("producer-seq")?) {
            (None, None, None) => Ok(None),
            (Some(id), ..) if id.is_empty() || id.len() > NAME_BYTES_MAX => {
                Err(HttpError::malformed(format!("Producer-Id must have 1 to {NAME_BYTES_MAX} bytes")))
            }
            (Some(id), Some(epoch), Some(sequence)) => {
                Ok(Some(ProducerSeq { producer: id.to_owned(), epoch, sequence }))
            }
            _ => Err(HttpError::malformed(
                "Producer-Id, Producer-Epoch and Producer-Seq must be sent together",
            )),
        }
    }

    fn get_str(&self, name: &str) -> Result<Option<&str>, HttpError> {
        let text = self.0.get(name).map(|value| value.to_str()).transpose();
        text.map_err(|_| HttpError::malformed(format!("{name} must be visible ASCII")))
    }

    /// Parses a header that has only digits: `7`, but not `+7` or `7.0`.
    fn get_u64(&self, name: &str) -> Result<Option<u64>, HttpError> {
        let Some(text) = self.get_str(name)? else { return Ok(None) };
        match text.parse() {
            Ok(number @ ..=INTEGER_MAX) if !text.starts_with('+') => Ok(Some(number)),
            _ => Err(HttpError::malformed(format!("{name} must be an integer from 0 to {INTEGER_MAX}"))),
        }
    }
}
