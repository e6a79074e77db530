//! The options behind the `?` of an address. A program and its migrations often share one, so some are for others.

use sequor_cli_common::program::print_progress;

/// An address without its options, and these, each with its value.
pub fn options(url: &str) -> (&str, Vec<(&str, &str)>) {
    let (base, options) = url.split_once('?').unwrap_or((url, ""));
    let options = options.split('&').filter(|option| !option.is_empty());
    (base, options.map(|option| option.split_once('=').unwrap_or((option, ""))).collect())
}

/// Whether an unknown option can be left out. Not if it may be about who can read what is sent.
pub fn is_for_others(option: &str) -> bool {
    let option = option.to_ascii_lowercase();
    !option.contains("ssl") && !option.contains("tls")
}

/// Prints which options of a URL are ignored.
pub fn tell_left_out(options: &[String]) {
    if !options.is_empty() {
        print_progress(&format!("leaves out what the address of the database says for others: {}", options.join(", ")));
    }
}

/// An address without what may be a password. Where one with wrong signs ends, nobody can tell, so the rest is hidden,
/// too.
pub fn hidden(text: &str) -> String {
    match (text.split_once("://"), text.rsplit_once('@')) {
        (Some((kind, _)), Some((_, place))) => format!("{kind}://…@{place}"),
        (Some((kind, rest)), None) if rest.contains(':') => format!("{kind}://…"),
        (None, Some((_, place))) => format!("…@{place}"),
        _ => text.to_owned(),
    }
}

/// Advice for a URL that cannot be parsed.
pub const ESCAPES: &str = "In a password, write a space as %20, / as %2F, # as %23, ? as %3F and @ as %40";

/// Rejects a URL with a `?` before its `@`. A part of its password would be taken for options, and printed.
///
/// # Errors
/// Returns the reason.
pub fn check_password(url: &str) -> Result<(), String> {
    match url.split_once('?') {
        Some((_, options)) if options.contains('@') => Err("it has a ? before the @".to_owned()),
        _ => Ok(()),
    }
}
