//! The command line syntax for the scope of a fence.

use sequor_client::protocol::FenceScope;

/// Parses a scope: `log`, `producer:NAME`, `topic:NAME` or `keys:PREFIX`. Any other text is a key prefix.
///
/// # Errors
/// Returns a message for the user if `text` is empty.
pub(crate) fn parse_scope(text: &str) -> Result<FenceScope, String> {
    let prefix = |prefix: &str| FenceScope::Prefix(prefix.to_owned().into());
    if text.is_empty() {
        return Err("the scope is empty. Is a shell variable unset? Use `keys:` for all keys".to_owned());
    }

    Ok(match text.split_once(':') {
        _ if text == "log" => FenceScope::Log,
        Some(("producer", name)) => FenceScope::Producer(name.to_owned()),
        Some(("topic", name)) => FenceScope::Topic(name.to_owned()),
        Some(("keys", keys)) => prefix(keys),
        _ => prefix(text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_round_trips_through_its_text_form() {
        for text in ["log", "producer:import/1", "topic:orders", "keys:log", "keys:producer:x", "keys:"] {
            assert_eq!(parse_scope(text).unwrap().qualified_name(), text);
        }
        assert_eq!(parse_scope("deploy/"), parse_scope("keys:deploy/"));
        assert!(parse_scope("").unwrap_err().contains("variable"));
    }
}
