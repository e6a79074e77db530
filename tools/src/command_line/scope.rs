//! What a lock guards, as a word of the command line.

use sequor_client::protocol::Scope;

/// Reads what is to be guarded.
///
/// # Errors
/// If there is none. Whatever is no other word is the beginning of keys.
pub(crate) fn scope(text: &str) -> Result<Scope, String> {
    let prefix = |prefix: &str| Scope::Prefix(prefix.to_owned().into());
    if text.is_empty() {
        return Err("it is empty. Is a variable not set? Write `keys:` for all keys".to_owned());
    }
    Ok(match text.split_once(':') {
        _ if text == "log" => Scope::Log,
        Some(("producer", name)) => Scope::Producer(name.to_owned()),
        Some(("keys", keys)) => prefix(keys),
        _ => prefix(text),
    })
}

/// The same scope as it is written on the command line.
pub(crate) fn scope_word(scope: &Scope) -> String {
    match scope {
        Scope::Log => "log".to_owned(),
        Scope::Producer(name) => format!("producer:{name}"),
        Scope::Prefix(prefix) => format!("keys:{}", String::from_utf8_lossy(prefix)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_is_read_as_it_is_written() {
        for text in ["log", "producer:import/1", "keys:log", "keys:producer:x", "keys:"] {
            assert_eq!(scope_word(&scope(text).unwrap()), text);
        }
        assert_eq!(scope("deploy/"), scope("keys:deploy/"));
        assert!(scope("").unwrap_err().contains("variable"));
    }
}
