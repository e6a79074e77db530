//! The options behind the `?` of an address. A program and its migrations often share one, so some are for others.

/// An address without its options, and these, each with its value.
pub(super) fn options(url: &str) -> (&str, Vec<(&str, &str)>) {
    let (base, options) = url.split_once('?').unwrap_or((url, ""));
    let options = options.split('&').filter(|option| !option.is_empty());
    (base, options.map(|option| option.split_once('=').unwrap_or((option, ""))).collect())
}

/// Whether an unknown option can be left out. Not if it may be about who can read what is sent.
pub(super) fn is_for_others(option: &str) -> bool {
    let option = option.to_ascii_lowercase();
    !option.contains("ssl") && !option.contains("tls")
}
